//! The PostgreSQL settings that `quorate.backup` implies. They count as local settings, so that a copy of the cluster does not inherit
//! them.

use std::path::Path;

use ha_engine::settings::Repository;
use ha_engine::settings::shell_words::quote;
use serde_json::{Map, Value, json};

/// The subcommand of this program that runs pgBackRest for PostgreSQL. pgBackRest requires its name in `archive_command`.
pub(crate) const WRAPPER: &str = "pgbackrest";

/// The default `archive_timeout`. If every host is lost, the archive lacks the commits of about this period.
const ARCHIVE_TIMEOUT: &str = "60s";

/// Adds the archiving settings that the `local` configuration does not set itself. `program` is the path of this executable, if it has the
/// [`WRAPPER`] subcommand.
pub(in crate::config) fn add(
    local: &mut Map<String, Value>,
    dynamic: &Map<String, Value>,
    repository: &Repository,
    program: Option<&Path>,
) {
    let Some(Value::Object(postgresql)) = local.get_mut("postgresql") else { return };
    let Some(data_dir) = postgresql.get("data_dir").and_then(Value::as_str).and_then(|path| std::path::absolute(path).ok()) else { return };
    // PostgreSQL expands percent signs.
    let escape = |word: &str| quote(word).replace('%', "%%");
    let options = Vec::from_iter(repository.arguments(&repository.file(&data_dir)).iter().map(|argument| escape(argument))).join(" ");
    let command = |action: &str| match program {
        Some(program) => format!("{} {WRAPPER} {action} {options}", escape(&program.to_string_lossy())),
        None => format!("pgbackrest {options} {action}"),
    };

    set_default(postgresql, "parameters", "archive_mode", "on");
    set_default(postgresql, "parameters", "archive_command", &command("archive-push \"%p\""));
    set_default(postgresql, "recovery_conf", "restore_command", &command("archive-get %f \"%p\""));
    let dynamic_parameters = dynamic.get("postgresql").and_then(|section| section.get("parameters")?.as_object());
    if !dynamic_parameters.is_some_and(|parameters| has(parameters, "archive_timeout")) {
        set_default(postgresql, "parameters", "archive_timeout", ARCHIVE_TIMEOUT);
    }
}

fn set_default(postgresql: &mut Map<String, Value>, section: &str, name: &str, value: &str) {
    let section = postgresql.entry(section).or_insert(Value::Null);
    if section.is_null() {
        *section = json!({});
    }
    if let Some(settings) = section.as_object_mut().filter(|settings| !has(settings, name)) {
        settings.insert(name.to_owned(), value.into());
    }
}

fn has(settings: &Map<String, Value>, name: &str) -> bool {
    settings.iter().any(|(key, value)| key.eq_ignore_ascii_case(name) && !value.is_null())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn postgresql(local: &Value, dynamic: &Value, program: Option<&str>) -> Value {
        let mut tree = Map::from_iter([("postgresql".to_owned(), local.clone())]);
        add(&mut tree, dynamic.as_object().unwrap(), &Repository::new("main"), program.map(Path::new));
        tree["postgresql"].clone()
    }

    #[test]
    fn archive_commands_escape_paths() {
        let local = json!({"data_dir": "/100% pg/data"});
        let options = "'--config=/100%% pg/data.pgbackrest/pgbackrest.conf' --stanza=main";
        let wrapped = postgresql(&local, &json!({}), Some("/usr/bin/quorate"));
        assert_eq!(wrapped["parameters"]["archive_command"], format!("/usr/bin/quorate pgbackrest archive-push \"%p\" {options}"));
        let embedded = postgresql(&local, &json!({}), None);
        assert_eq!(embedded["recovery_conf"]["restore_command"], format!("pgbackrest {options} archive-get %f \"%p\""));
    }

    #[test]
    fn configured_settings_override_archiving_defaults() {
        let local = json!({"data_dir": "/pg/data", "parameters": {"Archive_Command": "own"}});
        let dynamic = json!({"postgresql": {"parameters": {"archive_timeout": "5min", "archive_mode": "off"}}});
        assert_eq!(postgresql(&local, &dynamic, None)["parameters"], json!({"Archive_Command": "own", "archive_mode": "on"}));
        assert_eq!(postgresql(&local, &json!({}), None)["parameters"]["archive_timeout"], ARCHIVE_TIMEOUT);
    }
}
