//! How an agent applies its configuration file, at startup and on reload.

mod changes;

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tests::agents::{self, Agent};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::settings::{self, Times};
use tests::{Cluster, Loss, Node, StoreKind, skip};

/// If set together with `QUORATE_TEST_AGENT=patroni`, the test records Patroni's setup instead of comparing with the recording.
const RECORD: &str = "QUORATE_TEST_RECORD";

/// Selects the settings made by the agent. The others depend on the machine, and cannot be recorded.
const SET_BY_AGENT: &str = "source = 'command line' OR sourcefile LIKE '%/postgresql.conf'";

/// Settings of every kind, in the current and the legacy spellings found in real configuration files.
fn realistic_config() -> Value {
    json!({
        "restapi": {"authentication": {"username": "admin", "password": "api-secret"}},
        "tags": {"nofailover": false, "clonefrom": true, "noloadbalance": true, "rack": 7},
        "bootstrap": {"dcs": {
            "maximum_lag_on_failover": "1048576",
            "master_start_timeout": 120,
            "permanent_slots": {"reports": {"type": "physical"}},
            "postgresql": {
                "use_pg_rewind": "on",
                "pg_ident": ["workers worker1 worker"],
                "parameters": {
                    "max_connections": "0x32", "wal_level": "hot_standby", "track_commit_timestamp": true, "work_mem": "8MB", "log_statement": "DDL",
                },
            },
        }},
        "postgresql": {
            "proxy_address": "127.0.0.1:6432",
            "parameters": {
                "work_mem": "16MB", "max_connections": 500, "archive_mode": true, "archive_command": "test 'a b' != '%p'", "my.setting": "it's",
                "checkpoint_completion_target": 1.5, "log_rotation_age": "bad", "no_such_parameter": 1, "jit": "off", "statement_timeout": "1h",
            },
        },
    })
}

/// Captures what the agent has set up from its file, with run-specific values masked. `settings` is a condition on `pg_settings`.
pub(crate) async fn capture_setup(cluster: &Cluster, node: &Node, settings: &str) -> Result<Value> {
    let member = cluster.store.get(&cluster.key(&format!("members/{}", node.name))).await?.context("a member key")?;
    let read = |name: &str| fs::read_to_string(node.data_dir.join(name)).unwrap_or_default().lines().map(str::to_owned).collect::<Vec<_>>();
    let postmaster = read("postmaster.pid").first().cloned().unwrap_or_default();
    let arguments = fs::read_to_string(format!("/proc/{postmaster}/cmdline")).context("the arguments of the postmaster")?;
    let settings =
        node.ask(&format!("SELECT json_object_agg(name, current_setting(name) ORDER BY name) FROM pg_settings WHERE {settings}")).await?;
    let mut status = node.status().await?;
    if let Some(status) = status.as_object_mut() {
        // Only Quorate's status has this section.
        status.remove("quorate");
    }
    let mut member: Value = serde_json::from_str(&member)?;
    if let Some(member) = member.as_object_mut() {
        // A documented addition, which Patroni ignores.
        member.remove("archive");
    }
    for changing in [
        "postmaster_start_time",
        "database_system_identifier",
        "dcs_last_seen",
        "server_version",
        "xlog",
        "xlog_location",
        "patroni",
        "version",
        "replication",
    ] {
        for object in [&mut status, &mut member] {
            if let Some(value) = object.get_mut(changing) {
                *value = json!("*");
            }
        }
    }
    let seen = json!({
        "config": node.get("/config").await?.json()?,
        "status": status,
        "member": member,
        "arguments": arguments.split('\0').skip(1).filter(|argument| !argument.is_empty()).collect::<Vec<_>>(),
        "settings": serde_json::from_str::<Value>(&settings)?,
        "postgresql.conf": read("postgresql.conf"),
        "pg_hba.conf": read("pg_hba.conf"),
        "pg_ident.conf": read("pg_ident.conf"),
    });
    let mut text = seen.to_string();
    let address = |text: &str| text.rsplit_once(':').map(|(host, port)| (host.to_owned(), port.to_owned())).unwrap_or_default();
    let (host, port) = address(&node.postgres.address.to_string());
    for (found, word) in [
        (node.directory.display().to_string(), "{DIR}"),
        (node.rest.to_string(), "{REST}"),
        (node.postgres.address.to_string(), "{POSTGRES}"),
        (format!("port={port}"), "port={PORT}"),
        (format!("\"{port}\""), "\"{PORT}\""),
        (format!("'{port}'"), "'{PORT}'"),
        (host, "{HOST}"),
    ] {
        text = text.replace(&found, word);
    }
    Ok(serde_json::from_str(&text)?)
}

/// Parses Patroni's setup, and normalizes the text that differs on purpose: see tests/ledger/parity-configuration.md.
pub(crate) fn normalize_patroni_setup(theirs: &str) -> Result<Value> {
    let theirs = theirs.replace("overwritten by Patroni", "overwritten by Quorate");
    Ok(serde_json::from_str(&theirs.replace("= 'True'", "= 'on'").replace("=True", "=on").replace("= 'False'", "= 'off'"))?)
}

/// Appends a line to `found` for each difference between `ours` and `theirs`.
pub(crate) fn differences(path: &str, ours: &Value, theirs: &Value, found: &mut Vec<String>) {
    match (ours, theirs) {
        (Value::Object(mine), Value::Object(other)) => {
            let keys: std::collections::BTreeSet<&String> = mine.keys().chain(other.keys()).collect();
            for key in keys {
                differences(&format!("{path}/{key}"), &ours[key], &theirs[key], found);
            }
        }
        (ours, theirs) if ours == theirs => {}
        (ours, theirs) => found.push(format!("{path}: {ours} instead of {theirs}")),
    }
}

/// Must hold: C1-6, C11-1, C13-10, P3-1, P3-3, P3-4
#[scenario(extended)]
async fn server_setup_matches_patroni_for_the_same_file() -> Result<()> {
    if skip::unless_store_available(StoreKind::Etcd)? {
        return Ok(());
    }
    let builder = Cluster::builder().members(1).times(Times::patroni_defaults()).local(&realistic_config());
    let cluster = builder.start().await?;
    let node = cluster.leader().await?;
    // The member key is updated some time after the promotion.
    let seen = poll::until("the primary is published", WAIT_TIMEOUT, async || {
        let seen = capture_setup(&cluster, node, SET_BY_AGENT).await?;
        ensure!(seen["member"]["role"] == "primary" && seen["member"]["state"] == "running", "{}", seen["member"]);
        Ok(seen)
    })
    .await?;

    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scenarios/configuration/patroni.json");
    if std::env::var_os(RECORD).is_some() {
        ensure!(cluster.agent == Agent::Patroni, "only Patroni's settings are recorded");
        fs::write(&path, format!("{seen:#}\n"))?;
        return cluster.finish(Loss::None).await;
    }
    let theirs = normalize_patroni_setup(&fs::read_to_string(&path)?)?;
    // The changes that follow a promotion do not all happen at once.
    poll::until("everything is as with Patroni", WAIT_TIMEOUT, async || {
        let mut found = Vec::new();
        differences("", &capture_setup(&cluster, node, SET_BY_AGENT).await?, &theirs, &mut found);
        ensure!(found.is_empty(), "{found:#?}");
        Ok(())
    })
    .await?;
    cluster.finish(Loss::None).await
}

/// Must hold: C1-12, C3-2, C11-4
#[scenario(extended)]
async fn reload_applies_changes_and_survives_a_broken_file() -> Result<()> {
    if skip::unless_store_available(StoreKind::Etcd)? {
        return Ok(());
    }
    let cluster = Cluster::builder().members(1).start().await?;
    let node = cluster.leader().await?;
    let reload = |change: Value| -> Result<()> {
        node.change_file(|settings| settings::merge(settings, &change))?;
        node.signal_agent(Signal::SIGHUP)
    };
    let tier = async || -> Result<Value> {
        let member = cluster.store.get(&cluster.key(&format!("members/{}", node.name))).await?.context("a member key")?;
        Ok(serde_json::from_str::<Value>(&member)?["tags"]["tier"].clone())
    };

    reload(json!({"tags": {"tier": "gold"}, "log": {"dir": "."}}))?;
    poll::until("the new tag is published", WAIT_TIMEOUT, async || {
        let tier = tier().await?;
        ensure!(tier == "gold", "it is {tier}");
        Ok(())
    })
    .await?;
    let file = node.directory.join("patroni.log");
    let in_file = || fs::read_to_string(&file).unwrap_or_default();
    poll::until("the log goes to its file", WAIT_TIMEOUT, async || {
        ensure!(in_file().contains("no action. I am (pg1), the leader with the lock"), "{}", in_file());
        Ok(())
    })
    .await?;

    // A reload rewrites manually edited PostgreSQL files, even if the agent's configuration file is invalid.
    fs::write(node.file(), "scope: [")?;
    let hba = node.data_dir.join("pg_hba.conf");
    let mine = fs::read_to_string(&hba)?;
    fs::write(&hba, format!("{mine}# mine\n"))?;
    node.signal_agent(Signal::SIGHUP)?;
    poll::until("pg_hba.conf is as configured", WAIT_TIMEOUT, async || {
        ensure!(fs::read_to_string(&hba)? == mine && in_file().contains("Exception when reloading local configuration"), "{}", in_file());
        Ok(())
    })
    .await?;
    ensure!(tier().await? == "gold", "the former configuration is gone");
    reload(json!({"restapi": {"certfile": "missing.pem"}}))?;
    poll::until("the missing certificate is reported", WAIT_TIMEOUT, async || {
        ensure!(in_file().contains("Failed to reload config_file="), "{}", in_file());
        Ok(())
    })
    .await?;

    let log_offset = node.read_log().len();
    reload(json!({"restapi": {"certfile": null}, "tags": {"tier": null}, "log": null}))?;
    poll::until("the log is back where it was", WAIT_TIMEOUT, async || {
        let log = node.read_log();
        ensure!(log.get(log_offset..).is_some_and(|new| new.contains("no action. I am (pg1)")), "the agent says nothing there");
        Ok(())
    })
    .await?;
    cluster.finish(Loss::None).await
}

/// Must hold: C15-3, C15-4
#[scenario(extended)]
async fn generate_config_reads_a_running_server() -> Result<()> {
    if skip::unless_store_available(StoreKind::Etcd)? {
        return Ok(());
    }
    let settings =
        json!({"postgresql": {"parameters": {"log_line_prefix": "here: ", "archive_mode": "on", "archive_command": "/bin/true"}}});
    let cluster = Cluster::builder().members(1).local(&settings).start().await?;
    let node = cluster.leader().await?;

    let quorate = agents::runnable_by_all(&agents::workspace_binary("quorate")?, cluster.sandbox().directory())?;
    let dsn = format!("host={} port={} dbname=postgres", node.directory.display(), node.postgres.address.port());
    let mut program = node.program(&quorate).arguments(["--generate-config", "--dsn", dsn.as_str()]);
    program.environment.extend(
        [("PGUSER", tests::postgres::SUPERUSER.0), ("PGPASSWORD", tests::postgres::SUPERUSER.1)]
            .map(|(name, value)| (name.to_owned(), value.to_owned())),
    );
    let made = program.run().await?.success()?;
    let data_dir = format!("data_dir: {}", node.data_dir.display());
    let expected =
        ["scope: demo", "log_line_prefix: 'here: '", "max_connections: '50'", "archive_command: /bin/true", "- local all all trust"];
    for line in expected.into_iter().chain([data_dir.as_str()]) {
        ensure!(made.lines().any(|found| found.trim_start() == line), "no line `{line}` in\n{made}");
    }

    program.arguments = vec!["--generate-config".into(), "--validate-config".into()];
    let both = program.run().await?;
    ensure!(both.code == Some(2), "{both:?}");
    cluster.finish(Loss::None).await
}
