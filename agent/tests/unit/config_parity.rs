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
use ha_engine::ports::Postgres as _;
use ha_engine::postgres::LocalPostgres;
use ha_engine::settings::{EffectiveSettings, SettingsSource as _};
use serde_json::Value;
use tracing::field::{Field, Visit};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};

use super::{AgentSettings, Environment, LocalConfig, deep_equal, merge};

/// One configuration, with its files in a directory of their own, and what was recorded of it.
struct Case {
    name: String,
    dir: tempfile::TempDir,
    recorded: Value,
}

fn home() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/config")
}

fn cases() -> Vec<Case> {
    let entries = fs::read_dir(home()).expect("the configurations").flatten().map(|entry| entry.path());
    let mut recorded: Vec<PathBuf> = entries.filter(|path| path.extension().is_some_and(|extension| extension == "json")).collect();
    recorded.sort();
    assert!(!recorded.is_empty());
    let case = |path: &PathBuf| Case {
        name: path.file_stem().expect("a name").to_string_lossy().into_owned(),
        dir: tempfile::tempdir().expect("a directory"),
        recorded: serde_json::from_str(&fs::read_to_string(path).expect("readable")).expect("JSON"),
    };
    recorded.iter().map(case).collect()
}

impl Case {
    /// `text` with the places of this case filled in.
    fn fill_in(&self, text: &str) -> String {
        let dir = self.dir.path().display().to_string();
        text.replace("{DATA}", &format!("{dir}/data")).replace("{BIN}", &format!("{dir}/bin")).replace("{DIR}", &dir)
    }

    /// What was recorded under `key`, with the places of this case.
    fn recorded(&self, key: &str) -> Value {
        serde_json::from_str(&self.fill_in(&self.recorded[key].to_string())).expect("JSON")
    }

    fn load(&self) -> LocalConfig {
        let source = home().join(&self.name);
        let copy = |from: &Path, to: &Path| {
            fs::write(to, self.fill_in(&fs::read_to_string(from).expect("readable"))).expect("writable");
        };
        let (file, directory) = (source.with_extension("yml"), source.with_extension("d"));
        let mut path = None;
        if file.is_file() {
            path = Some(self.dir.path().join("node.yml"));
            copy(&file, &self.dir.path().join("node.yml"));
        } else if directory.is_dir() {
            let target = self.dir.path().join("conf.d");
            fs::create_dir_all(&target).expect("writable");
            for entry in fs::read_dir(directory).expect("readable").flatten() {
                copy(&entry.path(), &target.join(entry.file_name()));
            }
            path = Some(target);
        }
        let variables = fs::read_to_string(source.with_extension("env")).unwrap_or_default();
        let variables = self.fill_in(&variables);
        let environment = Environment::read(variables.lines().filter_map(|line| line.split_once('=')));
        LocalConfig::load(path.as_deref(), environment).unwrap_or_else(|error| panic!("{}: {error}", self.name))
    }

    /// A stopped server of `version`, as far as writing its files needs one.
    fn pretend_server(&self, version: &str) {
        for directory in ["data/global", "bin", "etc"] {
            fs::create_dir_all(self.dir.path().join(directory)).expect("writable");
        }
        let write = |path: &str, text: &str| fs::write(self.dir.path().join(path), text).expect("writable");
        write("data/postgresql.conf", "");
        write("etc/postgresql.conf", "");
        write("data/global/pg_control", "");
        write("data/PG_VERSION", version.split('.').next().expect("a major"));
        write(
            "bin/postgres",
            &format!("#!/bin/sh\n[ \"$1\" != -C ] || exit 1\n[ \"$1\" = --describe-config ] || echo 'postgres (PostgreSQL) {version}'\n"),
        );
        fs::set_permissions(self.dir.path().join("bin/postgres"), fs::Permissions::from_mode(0o755)).expect("ours");
    }

    /// The files of the server, lines by name.
    fn files(&self, settings: &EffectiveSettings) -> Value {
        let read = |name: String| Some((name.clone(), fs::read_to_string(settings.postgresql.config_dir.join(name)).ok()?));
        let main = format!("{}.conf", settings.postgresql.config_base_name);
        let files = [main, "pg_hba.conf".to_owned(), "pg_ident.conf".to_owned()].into_iter().filter_map(read);
        Value::Object(files.map(|(name, text)| (name, text.lines().collect())).collect())
    }
}

/// Every warning and error that is logged while it is in force.
#[derive(Clone, Default)]
struct Heard(Arc<Mutex<Vec<String>>>);

impl<S: tracing::Subscriber> Layer<S> for Heard {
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
            self.0.lock().expect("no panic").push(message.0);
        }
    }
}

/// Must hold: C1-1, C1-3
#[test]
fn files_and_variables_are_merged_as_patroni_merges_them() {
    for case in cases() {
        let local = case.load();
        let ours = Value::Object(local.tree().clone());
        assert_eq!(ours, case.recorded("local"), "{}", case.name);
    }
}

/// Must hold: C1-5, C1-6, C1-7, C1-8, C1-10, C13-1, C13-2
#[test]
fn the_effective_settings_are_those_of_patroni() {
    for case in cases() {
        let local = case.load();
        let settings = AgentSettings::new(case.load()).unwrap_or_else(|error| panic!("{}: {error}", case.name));
        let dynamic = settings.initial_dynamic();
        assert_eq!(Value::Object(dynamic.clone()), case.recorded("dynamic"), "{}: the dynamic configuration of a new cluster", case.name);
        let ours = Value::Object(merge::effective(&dynamic, local.tree()).expect("mergeable").tree);
        let theirs = case.recorded("effective");
        assert!(deep_equal(&ours, &theirs), "{}\n ours: {ours}\ntheirs: {theirs}", case.name);
    }
}

/// Must hold: P3-1, P3-3, P3-4, C13-5, C13-6, C13-8
#[tokio::test]
async fn the_files_of_the_server_are_those_that_patroni_writes() {
    for version in ["13.16", "15.13", "18.1"] {
        for case in cases() {
            case.pretend_server(version);
            let heard = Heard::default();
            let _listening = tracing::subscriber::set_default(tracing_subscriber::registry().with(heard.clone()));
            let settings = AgentSettings::new(case.load()).expect("usable");
            let settings = settings.effective(&settings.initial_dynamic()).expect("usable");
            let server = LocalPostgres::new(Arc::clone(&settings), Arc::new(BootClock));
            server.adopt(Deadline::after(Duration::from_secs(10))).await;
            server.apply_settings(Arc::clone(&settings), true).await;

            let place = format!("{} with PostgreSQL {version}", case.name);
            let published = server.local();
            assert_eq!(Value::from(published.conn_url), case.recorded("conn_url"), "{place}");
            assert_eq!(Value::from(published.proxy_url), case.recorded("proxy_url"), "{place}");
            let recorded = &case.recorded("versions")[version];
            for (name, lines) in recorded["files"].as_object().expect("files") {
                let wanted = |line: &Value| match line.as_str().expect("a line") {
                    "# It will be overwritten by Patroni!" => "# It will be overwritten by Quorate!".to_owned(),
                    line => line.replace("= 'True'", "= 'on'").replace("= 'False'", "= 'off'"),
                };
                let theirs: Vec<String> = lines.as_array().expect("lines").iter().map(wanted).collect();
                assert_eq!(case.files(&settings)[name], Value::from(theirs), "{place}: {name}");
            }
            let heard = heard.0.lock().expect("no panic").clone();
            for line in recorded["said"].as_array().expect("lines").iter().map(|line| line.as_str().expect("a line")) {
                let line = line.replace("value=True", "value=on");
                // A null is no value: nothing is left out because of it.
                let expected =
                    line.starts_with("Error when calling pg_controldata") || line.contains("value=None") || heard.contains(&line);
                assert!(expected, "{place}: nobody said `{line}` but {heard:#?}");
            }
        }
    }
}
