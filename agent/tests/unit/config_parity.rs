//! Checks that the same files yield the same settings as in Patroni.
//!
//! `scripts/record-patroni-settings` records the fixtures and describes their format. Three differences are intended: our name in the
//! header of generated files, `on` and `off` for YAML booleans, and additional warnings.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use dcs_core::{BootClock, Deadline};
use ha_engine::ports::postgres::{PostgresConfig as _, PostgresProcess as _, PostgresStatus as _};
use ha_engine::postgres::LocalPostgres;
use ha_engine::settings::{EffectiveSettings, SettingsSource as _};
use serde_json::Value;
use tracing::field::{Field, Visit};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};

use super::{AgentSettings, Environment, LocalConfig, deep_equal, merge};

/// One configuration, with a temporary directory for its files and the results that were recorded from Patroni.
struct Case {
    name: String,
    dir: tempfile::TempDir,
    recorded: Value,
}

fn fixtures_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/config")
}

fn cases() -> Vec<Case> {
    let entries = fs::read_dir(fixtures_dir()).expect("the fixture directory should exist").flatten().map(|entry| entry.path());
    let mut recorded: Vec<PathBuf> = entries.filter(|path| path.extension().is_some_and(|extension| extension == "json")).collect();
    recorded.sort();
    assert!(!recorded.is_empty());
    let case = |path: &PathBuf| Case {
        name: path.file_stem().expect("a fixture should have a file name").to_string_lossy().into_owned(),
        dir: tempfile::tempdir().expect("cannot create a temporary directory"),
        recorded: serde_json::from_str(&fs::read_to_string(path).expect("cannot read the fixture")).expect("invalid JSON"),
    };
    recorded.iter().map(case).collect()
}

impl Case {
    /// Replaces the directory placeholders in `text` with the paths of this case.
    fn fill_in(&self, text: &str) -> String {
        let dir = self.dir.path().display().to_string();
        text.replace("{DATA}", &format!("{dir}/data")).replace("{BIN}", &format!("{dir}/bin")).replace("{DIR}", &dir)
    }

    /// Returns the value recorded under `key`, with the placeholders replaced.
    fn recorded(&self, key: &str) -> Value {
        serde_json::from_str(&self.fill_in(&self.recorded[key].to_string())).expect("invalid JSON")
    }

    fn load(&self) -> LocalConfig {
        let source = fixtures_dir().join(&self.name);
        let copy = |from: &Path, to: &Path| {
            fs::write(to, self.fill_in(&fs::read_to_string(from).expect("cannot read the fixture"))).expect("cannot write the copy");
        };
        let (file, directory) = (source.with_extension("yml"), source.with_extension("d"));
        let mut path = None;
        if file.is_file() {
            path = Some(self.dir.path().join("node.yml"));
            copy(&file, &self.dir.path().join("node.yml"));
        } else if directory.is_dir() {
            let target = self.dir.path().join("conf.d");
            fs::create_dir_all(&target).expect("cannot create the directory");
            for entry in fs::read_dir(directory).expect("cannot list the fixture directory").flatten() {
                copy(&entry.path(), &target.join(entry.file_name()));
            }
            path = Some(target);
        }
        let variables = fs::read_to_string(source.with_extension("env")).unwrap_or_default();
        let variables = self.fill_in(&variables);
        let environment = Environment::read(variables.lines().filter_map(|line| line.split_once('=')));
        LocalConfig::load(path.as_deref(), environment).unwrap_or_else(|error| panic!("{}: {error}", self.name))
    }

    /// Creates the minimum of a stopped server of `version` that is needed to write its configuration files.
    fn create_fake_server(&self, version: &str) {
        for directory in ["data/global", "bin", "etc"] {
            fs::create_dir_all(self.dir.path().join(directory)).expect("cannot create the directory");
        }
        let write = |path: &str, text: &str| fs::write(self.dir.path().join(path), text).expect("cannot write the file");
        write("data/postgresql.conf", "");
        write("etc/postgresql.conf", "");
        write("data/global/pg_control", "");
        write("data/PG_VERSION", version.split('.').next().expect("missing major version"));
        write(
            "bin/postgres",
            &format!("#!/bin/sh\n[ \"$1\" != -C ] || exit 1\n[ \"$1\" = --describe-config ] || echo 'postgres (PostgreSQL) {version}'\n"),
        );
        fs::set_permissions(self.dir.path().join("bin/postgres"), fs::Permissions::from_mode(0o755)).expect("cannot set the mode");
    }

    /// Returns the lines of the server's configuration files, keyed by file name.
    fn files(&self, settings: &EffectiveSettings) -> Value {
        let read = |name: String| Some((name.clone(), fs::read_to_string(settings.postgresql.config_dir.join(name)).ok()?));
        let main = format!("{}.conf", settings.postgresql.config_base_name);
        let files = [main, "pg_hba.conf".to_owned(), "pg_ident.conf".to_owned()].into_iter().filter_map(read);
        Value::Object(files.map(|(name, text)| (name, text.lines().collect())).collect())
    }
}

/// A `tracing` layer that collects the messages of all warnings and errors.
#[derive(Clone, Default)]
struct CapturedLogs(Arc<Mutex<Vec<String>>>);

impl<S: tracing::Subscriber> Layer<S> for CapturedLogs {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        struct Message(String);
        impl Visit for Message {
            fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
                if field.name() == "message" {
                    self.0 = format!("{value:?}");
                }
            }
        }
        if *event.metadata().level() <= tracing::Level::WARN {
            let mut message = Message(String::new());
            event.record(&mut message);
            self.0.lock().expect("poisoned lock").push(message.0);
        }
    }
}

/// Must hold: C1-1, C1-3
#[test]
fn merged_files_and_variables_match_patroni() {
    for case in cases() {
        let local = case.load();
        let ours = Value::Object(local.tree().clone());
        assert_eq!(ours, case.recorded("local"), "{}", case.name);
    }
}

/// Must hold: C1-5, C1-6, C1-7, C1-8, C1-10, C13-1, C13-2
#[test]
fn effective_settings_match_patroni() {
    for case in cases() {
        let local = case.load();
        let settings = AgentSettings::new(case.load()).unwrap_or_else(|error| panic!("{}: {error}", case.name));
        let dynamic = settings.initial_dynamic();
        assert_eq!(Value::Object(dynamic.clone()), case.recorded("dynamic"), "{}: the dynamic configuration of a new cluster", case.name);
        let ours = Value::Object(merge::effective(&dynamic, local.tree()).expect("the settings should merge").tree);
        let theirs = case.recorded("effective");
        assert!(deep_equal(&ours, &theirs), "{}\n ours: {ours}\ntheirs: {theirs}", case.name);
    }
}

/// Must hold: P3-1, P3-3, P3-4, C13-5, C13-6, C13-8
#[tokio::test]
async fn generated_server_files_match_patroni() {
    for version in ["13.16", "15.13", "18.1"] {
        for case in cases() {
            case.create_fake_server(version);
            let logs = CapturedLogs::default();
            let _subscriber = tracing::subscriber::set_default(tracing_subscriber::registry().with(logs.clone()));
            let settings = AgentSettings::new(case.load()).expect("the configuration should be valid");
            let settings = settings.effective(&settings.initial_dynamic()).expect("the effective settings should be valid");
            let server = LocalPostgres::new(Arc::clone(&settings), Arc::new(BootClock));
            server.adopt(Deadline::after(Duration::from_secs(10))).await;
            server.apply_settings(Arc::clone(&settings), true).await;

            let context = format!("{} with PostgreSQL {version}", case.name);
            let published = server.local();
            assert_eq!(Value::from(published.conn_url), case.recorded("conn_url"), "{context}");
            assert_eq!(Value::from(published.proxy_url), case.recorded("proxy_url"), "{context}");
            let recorded = &case.recorded("versions")[version];
            for (name, lines) in recorded["files"].as_object().expect("`files` should be an object") {
                let wanted = |line: &Value| match line.as_str().expect("expected a string") {
                    "# It will be overwritten by Patroni!" => "# It will be overwritten by Quorate!".to_owned(),
                    line => line.replace("= 'True'", "= 'on'").replace("= 'False'", "= 'off'"),
                };
                let theirs: Vec<String> = lines.as_array().expect("expected an array").iter().map(wanted).collect();
                assert_eq!(case.files(&settings)[name], Value::from(theirs), "{context}: {name}");
            }
            let logs = logs.0.lock().expect("poisoned lock").clone();
            for line in recorded["said"].as_array().expect("expected an array").iter().map(|line| line.as_str().expect("expected a string"))
            {
                let line = line.replace("value=True", "value=on");
                // A null counts as unset, so no value is dropped and Patroni's warning about it is not expected.
                let expected = line.starts_with("Error when calling pg_controldata") || line.contains("value=None") || logs.contains(&line);
                assert!(expected, "{context}: `{line}` was not logged; the log has {logs:#?}");
            }
        }
    }
}
