//! `--generate-sample-config`: generates a configuration for a new cluster, with placeholders to fill in.

use std::path::Path;

use ha_engine::settings::values;
use serde_json::{Value, json};

use super::{Host, PLACEHOLDER, default_parameters, render, template};
use crate::config::env::Environment;
use crate::config::validate;

/// Returns the major version of the PostgreSQL programs that the environment points to.
///
/// # Errors
///
/// The version cannot be determined.
pub(in crate::config) fn installed_major(environment: &Environment) -> Result<u32, String> {
    let tree = Value::Object(environment.tree().to_map());
    let text = |pointer: &str| tree.pointer(pointer).map(values::text).filter(|text| !text.is_empty());
    let program = text("/postgresql/bin_name/postgres").unwrap_or_else(|| "postgres".to_owned());
    let path = text("/postgresql/bin_dir").map_or_else(|| program.clone().into(), |directory| Path::new(&directory).join(&program));
    validate::major_version_of(&path).map_err(|error| format!("Failed to get postgres version: {error}"))
}

/// Renders the sample for `host` and the `major` version, with environment overrides and without a final newline.
pub(in crate::config) fn sample(host: Option<&Host>, major: u32, environment: &Environment) -> String {
    let mut config = template(host, environment);
    let replication = config["postgresql"]["authentication"]["replication"]["username"].clone();
    let postgresql = &mut config["postgresql"];
    postgresql["parameters"] = json!({"password_encryption": "scram-sha-256"});
    postgresql["pg_hba"] =
        json!(["host all all all scram-sha-256", format!("host replication {} all scram-sha-256", values::text(&replication))]);
    let rewind = &mut postgresql["authentication"]["rewind"];
    if !rewind.is_object() {
        *rewind = json!({"username": "rewind_user"});
    }
    if rewind.get("password").is_none() {
        rewind["password"] = PLACEHOLDER.into();
    }
    render(&config, &dynamic(major))
}

/// Returns the `postgresql` section of the new cluster's dynamic configuration.
fn dynamic(major: u32) -> Value {
    let mut parameters = default_parameters();
    parameters.insert("wal_level".to_owned(), "replica".into());
    match major {
        12 => parameters.insert("wal_keep_segments".to_owned(), 8.into()),
        _ => parameters.insert("wal_keep_size".to_owned(), "128MB".into()),
    };
    json!({"parameters": parameters, "use_pg_rewind": true, "use_slots": true})
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::with_effective_overrides;
    use super::*;
    use crate::config::tree::Source;
    use crate::config::yaml;

    fn host() -> Host {
        Host { name: "node1".to_owned(), address: "192.0.2.1".to_owned() }
    }

    fn read(text: &str) -> Value {
        yaml::parse(text, &Arc::new(Source::Variable("TEST".to_owned()))).expect("valid YAML").root.to_value()
    }

    /// Must hold: C15-1
    #[test]
    fn default_sample_matches_snapshot() {
        insta::assert_snapshot!(sample(Some(&host()), 15, &Environment::empty()));
    }

    /// Must hold: C15-2
    #[test]
    fn environment_overrides_sample() {
        let environment = Environment::read([
            ("PATRONI_SCOPE", "x"),
            ("PATRONI_REPLICATION_USERNAME", "rep"),
            ("PATRONI_ETCD3_HOSTS", "a:1,b:2"),
            ("PATRONI_REWIND_PASSWORD", "p"),
        ]);
        let config = read(&sample(Some(&host()), 15, &environment));
        assert_eq!(config["scope"], "x");
        assert_eq!(config["etcd3"], json!({"hosts": ["a:1", "b:2"]}));
        assert_eq!(config["postgresql"]["pg_hba"][1], "host replication rep all scram-sha-256");
        assert_eq!(config["postgresql"]["authentication"]["rewind"], json!({"password": "p"}));
    }

    #[test]
    fn configuration_variable_replaces_individual_variables() {
        let generate = |configuration: &str| {
            let environment = Environment::read([("PATRONI_NAME", "single"), ("PATRONI_CONFIGURATION", configuration)]);
            with_effective_overrides(&environment).map(|environment| read(&sample(Some(&host()), 15, &environment)))
        };
        let config = generate("{scope: x, postgresql: {bin_dir: /bin}}").expect("valid YAML");
        assert_eq!((&config["scope"], &config["name"]), (&json!("x"), &json!("node1")));
        assert_eq!((&config["postgresql"]["bin_dir"], &config["postgresql"]["listen"]), (&json!("/bin"), &json!("192.0.2.1:5432")));
        assert_eq!(generate("{}").expect("an empty mapping is valid")["name"], "single");
        for malformed in ["postgresql: x", "postgresql: ''", "postgresql: {authentication: [x]}", "postgresql: {authentication: null}"] {
            let config = generate(malformed).expect("valid YAML");
            assert_eq!(config["postgresql"]["authentication"]["rewind"]["username"], "rewind_user", "{malformed}");
        }
        assert!(generate("[x]").is_err());
    }

    #[test]
    fn postgres_12_sample_uses_wal_keep_segments() {
        let config = read(&sample(Some(&host()), 12, &Environment::empty()));
        let parameters = &config["bootstrap"]["dcs"]["postgresql"]["parameters"];
        assert_eq!((&parameters["wal_keep_segments"], parameters.get("wal_keep_size")), (&json!(8), None));
    }

    #[test]
    fn unknown_host_becomes_placeholder() {
        let config = read(&sample(None, 15, &Environment::empty()));
        assert_eq!((&config["name"], &config["restapi"]["listen"]), (&json!("#FIXME"), &json!("#FIXME:8008")));
    }
}
