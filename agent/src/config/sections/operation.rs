//! The keys of `quorate` that name the programs of a major upgrade and of a restore.

use ha_engine::settings::{CommandLine, OperationSettings};

use crate::config::error::KeyError;
use crate::config::section::Section;

/// The dynamic configuration cannot set these, because the REST API writes it.
pub(crate) const KEYS: [&str; 3] = ["bin_dirs", "upgrade_hook", "restore_method"];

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
    (settings.upgrade_hook, settings.restore_method) = (section.command("upgrade_hook")?, section.command("restore_method")?);
    match settings.restore_method.as_ref().and_then(mistake) {
        Some((problem, hint)) => Err(section.error("restore_method", format!("`quorate.restore_method` {problem}"), Some(hint.to_owned()))),
        None => Ok(settings),
    }
}

fn mistake(method: &CommandLine) -> Option<(&'static str, &'static str)> {
    let with = |placeholder: &'static str| method.arguments.iter().filter(move |argument| argument.contains(placeholder));
    if with("{datadir}").next().is_none() {
        return Some(("lacks `{datadir}`, and would restore over the live data", "add an option such as `--pg1-path={datadir}`"));
    }
    let is_in_script = with("{target}").any(|argument| argument.contains(char::is_whitespace));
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
        for (key, value, refusal) in [
            ("bin_dirs", json!({"18": "/opt/18/bin"}), None),
            ("bin_dirs", json!({"18.1": "/opt/18/bin"}), Some("major versions")),
            ("bin_dirs", json!({"18": "bin"}), Some("absolute paths")),
            ("restore_method", json!("sh -c 'tool \"$1\" {datadir}' sh {target}"), None),
            ("restore_method", json!("pgbackrest --delta restore"), Some("over the live data")),
            ("restore_method", json!("sh -c 'tool {target} {datadir}'"), Some("as code")),
        ] {
            match (LocalConfig::empty().with_setting(&["quorate", key], value.clone()).operations(), refusal) {
                (Err(error), Some(text)) => assert!(error.to_string().contains(text), "{error}"),
                (outcome, _) => assert_eq!(outcome.is_ok(), refusal.is_none(), "{value}"),
            }
        }
    }
}
