//! The files that people have, started with either agent: what comes of them is the same.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tests::poll::{self, PATIENCE};
use tests::{Agent, Cluster, StoreKind, settings, skip};

use crate::configuration::{differences, in_our_words, made_of_it};

#[scenario(extended)]
async fn the_file_of_the_tutorial_gives_the_same_server() -> Result<()> {
    compare(include_str!("../../../../agent/tests/fixtures/config/tutorial.yml"), StoreKind::EtcdV2).await
}

#[scenario(extended)]
async fn the_file_of_a_production_guide_gives_the_same_server() -> Result<()> {
    compare(include_str!("../../../../agent/tests/fixtures/config/guide.yml"), StoreKind::Etcd).await
}

#[scenario(extended)]
async fn the_file_of_an_old_slide_deck_gives_the_same_server() -> Result<()> {
    compare(include_str!("../../../../agent/tests/fixtures/config/slides.yml"), StoreKind::EtcdV2).await
}

#[scenario(extended)]
async fn the_files_that_patroni_ships_give_the_same_servers() -> Result<()> {
    let examples = store_servers::directory().join("patroni-examples/usr/share/doc/patroni/examples");
    if !examples.is_dir() {
        skip::report("the files that Patroni ships are not there (hint: `scripts/install-servers patroni-examples`)");
        return Ok(());
    }
    for name in ["postgres0.yml", "postgres1.yml", "postgres2.yml"] {
        // Debian compresses the longer ones.
        let file = Command::new("zcat").arg("--force").arg(examples.join(name)).output()?;
        ensure!(file.status.success(), "{file:?}");
        compare(&String::from_utf8(file.stdout)?, StoreKind::EtcdV2).await.context(name)?;
    }
    Ok(())
}

async fn compare(file: &str, store: StoreKind) -> Result<()> {
    if super::is_impossible()? {
        return Ok(());
    }
    // Its placeholders stand where paths are replaced anyway.
    let file: Value = serde_saphyr::from_str(&file.replace(['{', '}'], ""))?;
    let theirs = in_our_words(&started(Agent::Patroni, &file, store).await?.to_string())?;
    let mut found = Vec::new();
    differences("", &started(Agent::Quorate, &file, store).await?, &theirs, &mut found);
    ensure!(found.is_empty(), "{found:#?}");
    Ok(())
}

/// What `agent` makes of `file`.
async fn started(agent: Agent, file: &Value, store: StoreKind) -> Result<Value> {
    let cluster = Cluster::builder().agent(agent).store(store).members(1).assemble().await?;
    let node = cluster.node("pg1")?;
    node.change_file(|usual| *usual = moved_here(file, usual))?;
    node.start()?;
    let seen = poll::until("the primary is published", PATIENCE, async || {
        let seen = made_of_it(&cluster, node, "true").await?;
        let member = &seen["member"];
        ensure!(member["role"] == "primary" && member["timeline"] == 1 && member.get("checkpoint_after_promote").is_none(), "{member}");
        ensure!(seen["status"].get("cluster_unlocked").is_none(), "{}", seen["status"]);
        Ok(seen)
    })
    .await?;
    cluster.finish_unchecked();
    Ok(seen)
}

/// `file` with the names, addresses and paths of `usual`, and the superuser and the socket by which tests ask.
fn moved_here(file: &Value, usual: &Value) -> Value {
    let mut moved = file.clone();
    for key in ["scope", "namespace", "name", "etcd", "etcd3"] {
        settings::merge(&mut moved, &json!({key: null}));
        settings::merge(&mut moved, &json!({key: usual[key]}));
    }
    for key in ["listen", "connect_address"] {
        moved["restapi"][key] = usual["restapi"][key].clone();
    }
    let (server, usual) = (&mut moved["postgresql"], &usual["postgresql"]);
    for key in ["listen", "connect_address", "data_dir", "bin_dir", "pgpass"] {
        server[key] = usual[key].clone();
    }
    server["authentication"]["superuser"] = usual["authentication"]["superuser"].clone();
    settings::merge(&mut server["parameters"], &usual["parameters"]);
    if let Some(Value::Array(rules)) = moved.pointer_mut("/bootstrap/dcs/postgresql/pg_hba") {
        rules.push(json!("local all all trust"));
    }
    moved
}
