//! Real-world configuration files produce the same server setup under both agents.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::{Agent, Cluster, StoreKind, settings, skip};

use crate::configuration::{capture_setup, differences, normalize_patroni_setup};

#[scenario(extended)]
async fn tutorial_config_produces_the_same_server() -> Result<()> {
    compare(include_str!("../../../../agent/tests/fixtures/config/tutorial.yml"), StoreKind::EtcdV2).await
}

#[scenario(extended)]
async fn production_guide_config_produces_the_same_server() -> Result<()> {
    compare(include_str!("../../../../agent/tests/fixtures/config/guide.yml"), StoreKind::Etcd).await
}

#[scenario(extended)]
async fn old_slide_deck_config_produces_the_same_server() -> Result<()> {
    compare(include_str!("../../../../agent/tests/fixtures/config/slides.yml"), StoreKind::EtcdV2).await
}

#[scenario(extended)]
async fn patroni_example_configs_produce_the_same_servers() -> Result<()> {
    let examples = store_servers::directory().join("patroni-examples/usr/share/doc/patroni/examples");
    if !examples.is_dir() {
        skip::report("the files that Patroni ships are not there (hint: `scripts/install-servers patroni-examples`)");
        return Ok(());
    }
    for name in ["postgres0.yml", "postgres1.yml", "postgres2.yml"] {
        // Debian compresses the longer files.
        let file = Command::new("zcat").arg("--force").arg(examples.join(name)).output()?;
        ensure!(file.status.success(), "{file:?}");
        compare(&String::from_utf8(file.stdout)?, StoreKind::EtcdV2).await.context(name)?;
    }
    Ok(())
}

async fn compare(file: &str, store: StoreKind) -> Result<()> {
    if super::skip_unless_both_agents()? {
        return Ok(());
    }
    // Strips the braces of placeholders, which occur only in paths that are replaced anyway.
    let file: Value = serde_saphyr::from_str(&file.replace(['{', '}'], ""))?;
    let theirs = normalize_patroni_setup(&setup_by(Agent::Patroni, &file, store).await?.to_string())?;
    let mut found = Vec::new();
    differences("", &setup_by(Agent::Quorate, &file, store).await?, &theirs, &mut found);
    ensure!(found.is_empty(), "{found:#?}");
    Ok(())
}

/// Starts `agent` with `file`, and returns the resulting setup.
async fn setup_by(agent: Agent, file: &Value, store: StoreKind) -> Result<Value> {
    let cluster = Cluster::builder().agent(agent).store(store).members(1).assemble().await?;
    let node = cluster.node("pg1")?;
    node.change_file(|defaults| *defaults = localize(file, defaults))?;
    node.start()?;
    let seen = poll::until("the primary is published", WAIT_TIMEOUT, async || {
        let seen = capture_setup(&cluster, node, "true").await?;
        let member = &seen["member"];
        ensure!(member["role"] == "primary" && member["timeline"] == 1 && member.get("checkpoint_after_promote").is_none(), "{member}");
        ensure!(seen["status"].get("cluster_unlocked").is_none(), "{}", seen["status"]);
        Ok(seen)
    })
    .await?;
    cluster.finish_unchecked();
    Ok(seen)
}

/// Returns `file` with the names, addresses and paths of `defaults`, and with the superuser and the socket that tests connect with.
fn localize(file: &Value, defaults: &Value) -> Value {
    let mut localized = file.clone();
    for key in ["scope", "namespace", "name", "etcd", "etcd3"] {
        settings::merge(&mut localized, &json!({key: null}));
        settings::merge(&mut localized, &json!({key: defaults[key]}));
    }
    for key in ["listen", "connect_address"] {
        localized["restapi"][key] = defaults["restapi"][key].clone();
    }
    let (server, defaults) = (&mut localized["postgresql"], &defaults["postgresql"]);
    for key in ["listen", "connect_address", "data_dir", "bin_dir", "pgpass"] {
        server[key] = defaults[key].clone();
    }
    server["authentication"]["superuser"] = defaults["authentication"]["superuser"].clone();
    settings::merge(&mut server["parameters"], &defaults["parameters"]);
    if let Some(Value::Array(rules)) = localized.pointer_mut("/bootstrap/dcs/postgresql/pg_hba") {
        rules.push(json!("local all all trust"));
    }
    localized
}
