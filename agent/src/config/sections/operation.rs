//! The `quorate` keys that configure the backup repository and the programs for major upgrades, backups and restores.

use dcs_core::model::Timeline;
use ha_engine::admin::{RecoveryTarget, Request};
use ha_engine::settings::{CommandLine, OperationSettings, RecoverySettings};

use super::repository::{self, Variables};
use crate::config::error::KeyError;
use crate::config::section::Section;

/// The keys that only the local configuration can set, because the dynamic configuration is writable through the REST API.
pub(crate) const KEYS: [&str; 6] = ["bin_dirs", "upgrade_hook", "restore_method", "backup_command", "backup", "recovery"];

pub(crate) fn read(root: &Section<'_>) -> Result<OperationSettings, KeyError> {
    let mut settings = OperationSettings::default();
    let Some(section) = root.section("quorate")? else { return Ok(settings) };
    if let Some(directories) = section.section("bin_dirs")? {
        for key in directories.map().keys() {
            let entry = key.parse().ok().zip(directories.path(key)?.filter(|path| path.is_absolute()));
            let problem = "`quorate.bin_dirs` must map major versions to absolute paths".to_owned();
            settings
                .bin_dirs
                .extend([entry.ok_or_else(|| directories.error(key, problem, Some("for example `18: /opt/pg18/bin`".to_owned())))?]);
        }
    }
    settings.upgrade_hook = section.command("upgrade_hook")?;
    settings.backup_command = section.command("backup_command")?;
    settings.restore_method = restore_method(&section, "restore_method", "quorate.restore_method")?;
    let scope = root.text("scope")?;
    if let Some(backup) = section.section("backup")? {
        settings.repository = Some(repository::read(&backup, "quorate.backup", scope.as_deref(), Variables::of_this_process())?);
    }
    settings.recovery = section.section("recovery")?.map(|section| recovery(&section, scope.as_deref())).transpose()?;
    if settings.recovery.is_some() && root.map().contains_key("bootstrap") {
        let problem = "`quorate.recovery` and `bootstrap` both create the cluster".to_owned();
        return Err(section.error(
            "recovery",
            problem,
            Some("remove `bootstrap` on every node: it would start an empty database".to_owned()),
        ));
    }
    Ok(settings)
}

fn recovery(section: &Section<'_>, scope: Option<&str>) -> Result<RecoverySettings, KeyError> {
    let mut settings = match (restore_method(section, "method", "quorate.recovery.method")?, section.section("source")?) {
        (Some(method), None) => RecoverySettings::new(method),
        (None, Some(source)) => {
            RecoverySettings::from_repository(repository::read(&source, "quorate.recovery.source", scope, Variables::of_this_process())?)
        }
        (Some(_), Some(_)) => {
            let problem = "`quorate.recovery.method` and `quorate.recovery.source` both name the backup".to_owned();
            return Err(section.error("method", problem, Some("remove one of the two".to_owned())));
        }
        (None, None) => {
            let hint = "add `source` for a pgBackRest repository, or `method` for another tool".to_owned();
            return Err(KeyError { hint: Some(hint), ..section.missing("method") });
        }
    };
    settings.may_reuse_repository = section.switch("reuse_repository");
    if let Some(time) = section.text("target_time")? {
        let refuse = |problem| section.error("target_time", format!("`quorate.recovery.target_time`: {problem}"), None);
        settings.target_time = Some(time_target(time).map_err(refuse)?);
    }
    if settings.target_time.is_none() && settings.method.arguments.iter().any(|argument| argument.contains("{target}")) {
        let problem = "`quorate.recovery.method` has `{target}`, but `target_time` is not set".to_owned();
        return Err(section.error("method", problem, Some("set the time, or remove the method's options for a target".to_owned())));
    }
    if let Some(number) = section.integer("target_timeline")? {
        let timeline = u32::try_from(number).ok().filter(|number| *number > 0).map(Timeline);
        settings.timeline = Some(timeline.ok_or_else(|| section.wrong_type("target_timeline", "a positive number"))?);
    }
    settings.precondition = section.command("precondition")?;
    settings.defaults = section.section("dcs")?.map(|dcs| dcs.map().clone()).unwrap_or_default();
    settings.access_rules = section.texts("pg_hba")?.unwrap_or_default();
    Ok(settings)
}

/// Converts `time` to UTC. The error is the message for an invalid time.
pub(crate) fn time_target(time: String) -> Result<String, String> {
    match Request::restore(RecoveryTarget::Time(time)).normalized()? {
        Request::Restore { target: RecoveryTarget::Time(time), .. } => Ok(time),
        _ => Err("it is not a time".to_owned()),
    }
}

/// Reads and validates the restore command at `key`. `name` is the key's full path, for errors.
fn restore_method(section: &Section<'_>, key: &str, name: &str) -> Result<Option<CommandLine>, KeyError> {
    let method = section.command(key)?;
    match method.as_ref().and_then(restore_method_problem) {
        Some((problem, hint)) => Err(section.error(key, format!("`{name}` {problem}"), Some(hint.to_owned()))),
        None => Ok(method),
    }
}

fn restore_method_problem(method: &CommandLine) -> Option<(&'static str, &'static str)> {
    let arguments_with = |placeholder: &'static str| method.arguments.iter().filter(move |argument| argument.contains(placeholder));
    if arguments_with("{datadir}").next().is_none() {
        return Some(("lacks `{datadir}`, and would restore over the live data", "add an option such as `--pg1-path={datadir}`"));
    }
    let is_in_script = arguments_with("{target}").any(|argument| argument.contains(char::is_whitespace));
    is_in_script.then_some((
        "has `{target}` inside a script, which could run it as code",
        "pass it as an argument: `sh -c '... \"$1\"' sh {target}`",
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::config::LocalConfig;

    #[test]
    fn unsafe_or_malformed_settings_are_refused() {
        for (key, value, expected_error) in [
            ("bin_dirs", json!({"18": "/opt/18/bin"}), None),
            ("bin_dirs", json!({"18.1": "/opt/18/bin"}), Some("major versions")),
            ("bin_dirs", json!({"18": "bin"}), Some("absolute paths")),
            ("restore_method", json!("sh -c 'tool \"$1\" {datadir}' sh {target}"), None),
            ("restore_method", json!("pgbackrest --delta restore"), Some("over the live data")),
            ("restore_method", json!("sh -c 'tool {target} {datadir}'"), Some("as code")),
            ("backup_command", json!("tool 'open"), Some("is not a command")),
            ("recovery", json!({"method": "tool {datadir}", "target_time": "2026-12-18 15:04:05+01"}), None),
            ("recovery", json!({"method": "tool {datadir}", "target_time": "2026-12-18 15:04:05"}), Some("no time zone")),
            ("recovery", json!({"method": "tool {datadir} {target}"}), Some("`target_time` is not set")),
            ("recovery", json!({"method": "tool {datadir}", "target_timeline": 0}), Some("a positive number")),
            ("recovery", json!({"source": {"repository": "/srv/backup", "stanza": "main"}}), None),
            ("recovery", json!({"source": {"repository": "/srv/backup"}, "method": "tool {datadir}"}), Some("both name the backup")),
            ("recovery", json!({"method": "tool"}), Some("lacks `{datadir}`")),
            ("recovery", json!({"target_time": "2026-12-18 15:04:05+01"}), Some("quorate.recovery.method")),
        ] {
            match (LocalConfig::empty().with_setting(&["quorate", key], value.clone()).operations(), expected_error) {
                (Err(error), Some(text)) => assert!(error.to_string().contains(text), "{error}"),
                (outcome, _) => assert_eq!(outcome.is_ok(), expected_error.is_none(), "{value}"),
            }
        }
    }
}
