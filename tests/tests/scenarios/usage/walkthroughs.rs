//! A user's first cluster and its typical mistakes, as shown in tutorials and courses.

use std::net::TcpListener;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::{Cluster, Loss, Node, StoreKind, settings};

use crate::tools::{installed, unless_installed};

/// The credentials that `curl` sends with write requests.
const LOGIN: &str = "admin:api-secret";

/// Must hold: A1, A2, A3, A4, C1, C2, C3, C5, C6, D1, E1, E2
#[scenario(extended(etcd))]
async fn first_cluster_behaves_as_tutorials_show(store: StoreKind) -> Result<()> {
    if unless_installed(&[("etcdctl", "etcd-client"), ("curl", "curl")]) {
        return Ok(());
    }
    let protected = json!({"restapi": {"authentication": {"username": "admin", "password": "api-secret"}}});
    let builder = Cluster::builder().store(store).members(2).long_ttl().named("demo", "postgresql").local(&protected);
    let mut cluster = builder.bootstrapped().start_with_first_as_leader().await?;
    cluster.begin_checking().await?;
    let [first, second] = cluster.nodes() else { bail!("two nodes were asked for") };

    let log = first.read_log();
    for line in [
        "initdb: The files belonging to this database system will be owned by user",
        "no action. I am (postgresql1), the leader with the lock",
    ] {
        ensure!(log.contains(line), "no line {line:?} in\n{log}");
    }
    ensure!(!(log + &second.read_log()).contains("does not exist"), "the slot was not there when the replica asked for it");
    let listed = cluster.ctl(&["list"]).await?.success()?;
    let identifier = first.ask("SELECT system_identifier FROM pg_control_system()").await?;
    ensure!(listed.starts_with(&format!("+ Cluster: demo ({identifier}) ")), "{listed}");

    health_checks(first, second).await?;
    change_settings(&cluster).await?;
    schedule_and_cancel_restart(&cluster, second).await?;
    hand_over(&cluster).await?;
    // As in Patroni, a cycle without any action does not log this line.
    ensure!(first.read_log().contains("Lock owner: postgresql1; I am postgresql1"), "the leader has never said who has the lock");
    keys(&cluster).await?;
    cluster.finish(Loss::None).await
}

/// Checks the status code of each health check path on the leader and on a replica.
async fn health_checks(leader: &Node, replica: &Node) -> Result<()> {
    let of_leader = ["/", "/master", "/leader", "/primary", "/read-write"].map(|path| (path, 200, 503));
    let of_replica = ["/replica", "/replica?lag=1048576", "/async"].map(|path| (path, 503, 200));
    let of_neither = ["/sync", "/standby-leader"].map(|path| (path, 503, 503));
    let of_both = ["/read-only", "/health", "/liveness", "/readiness", "/patroni", "/cluster", "/history", "/config", "/metrics"];
    let of_both = of_both.map(|path| (path, 200, 200));
    for (path, on_leader, on_replica) in of_leader.into_iter().chain(of_replica).chain(of_neither).chain(of_both) {
        for (node, expected) in [(leader, on_leader), (replica, on_replica)] {
            poll::until(&format!("{path} on {} answers {expected}", node.name), WAIT_TIMEOUT, async || {
                let response = node.get(path).await?;
                ensure!(response.status == expected, "{response:?}");
                Ok(())
            })
            .await?;
        }
    }
    Ok(())
}

/// Changes settings with the control tool and with `curl`. One setting needs a restart, and one is in a section that has no effect.
async fn change_settings(cluster: &Cluster) -> Result<()> {
    let [first, second] = cluster.nodes() else { bail!("two nodes were asked for") };
    let shown = cluster.ctl_with(&first.file(), &["edit-config", "-p", "maintenance_work_mem=128MB"], &["y"]).await?.success()?;
    ensure!(shown.contains("+    maintenance_work_mem: 128MB") && shown.contains("Configuration changed"), "{shown}");
    eventually_set(cluster, "maintenance_work_mem", "128MB").await?;

    let url = format!("http://{}/config", second.rest);
    let curl = async |method: &str, body: &str, more: &[&str]| {
        let request = ["-s", "-w", "%{http_code}", "-o", "/dev/null", "-X", method, "-d", body, url.as_str()];
        first.program(&installed("curl")?).arguments(request).arguments(more).run().await?.success()
    };
    // A node that has applied a change must show it, or a client that edits the whole document would undo it.
    for size in (20..30).map(|megabytes| format!("{megabytes}MB")) {
        let patch = format!(r#"{{"postgresql":{{"parameters":{{"work_mem":"{size}"}}}}}}"#);
        ensure!(curl("PATCH", &patch, &["-u", LOGIN]).await? == "200");
        poll::every(std::time::Duration::from_millis(1), "the value is written", WAIT_TIMEOUT, async || {
            ensure!(std::fs::read_to_string(second.data_dir.join("postgresql.conf"))?.contains(&format!("\nwork_mem = '{size}'")));
            Ok(())
        })
        .await?;
        let shown = second.get("/config").await?.body;
        ensure!(shown.contains(&format!("\"{size}\"")), "{shown}");
    }
    let patch = r#"{"postgresql":{"parameters":{"work_mem":"9MB"}}}"#;
    ensure!(curl("PATCH", patch, &[]).await? == "401", "somebody without a password has changed the configuration");
    ensure!(curl("PATCH", patch, &["-u", LOGIN]).await? == "200", "the password is not taken");
    eventually_set(cluster, "work_mem", "9MB").await?;
    let whole = second.get("/config").await?.body.replace("9MB", "10MB");
    ensure!(curl("PUT", &whole, &["-u", LOGIN]).await? == "200", "{whole} is not taken");
    eventually_set(cluster, "work_mem", "10MB").await?;

    // `ALTER SYSTEM` overrides the store, and the store overrides `postgresql.base.conf`.
    for node in cluster.nodes() {
        let base = node.data_dir.join("postgresql.base.conf");
        std::fs::write(&base, std::fs::read_to_string(&base)? + "temp_buffers = '9MB'\nmaintenance_work_mem = '9MB'\n")?;
        node.execute("ALTER SYSTEM SET work_mem = '11MB'").await?;
        node.execute("SELECT pg_reload_conf()").await?;
    }
    for (setting, value) in [("work_mem", "11MB"), ("temp_buffers", "9MB"), ("maintenance_work_mem", "128MB")] {
        eventually_set(cluster, setting, value).await?;
    }

    cluster.ctl(&["edit-config", "-p", "max_connections=101", "--force"]).await?.success()?;
    poll::until("both nodes wait for a restart", WAIT_TIMEOUT, async || {
        let listed = cluster.ctl(&["list"]).await?.success()?;
        ensure!(listed.matches("max_connections: 50->101").count() == 2, "{listed}");
        Ok(())
    })
    .await?;
    ensure!(first.ask("SHOW max_connections").await? == "50", "it has restarted by itself");
    cluster.ctl(&["restart", "demo", "--force"]).await?.success()?;
    eventually_set(cluster, "max_connections", "101").await?;
    ensure!(cluster.eventually_settled().await?.name == first.name, "the restart cost the leader its place");

    // An agent whose `bootstrap.dcs` differs from the existing cluster logs that the section no longer applies.
    ensure!(second.stop().await? == Some(0), "the agent did not end well");
    second.change_file(|settings| settings::merge(settings, &json!({"bootstrap": {"dcs": {"loop_wait": 7}}})))?;
    second.start()?;
    cluster.eventually_follows(second, first).await?;
    let log = second.read_log();
    ensure!(
        log.contains("`bootstrap.dcs` is read only when the cluster is created. The cluster has different values for loop_wait"),
        "{log}"
    );
    Ok(())
}

async fn eventually_set(cluster: &Cluster, setting: &str, value: &str) -> Result<()> {
    for node in cluster.nodes() {
        poll::until(&format!("{} has {setting} = {value}", node.name), WAIT_TIMEOUT, async || {
            let found = node.ask(&format!("SHOW {setting}")).await?;
            ensure!(found == value, "it is {found}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

async fn schedule_and_cancel_restart(cluster: &Cluster, node: &Node) -> Result<()> {
    let time = "2040-01-02T00:00:00+00:00";
    let plan = ["restart", "demo", &node.name, "--scheduled", time, "--force"];
    for (command, is_listed) in [(&plan[..], true), (&["flush", "demo", &node.name, "restart", "--force"], false)] {
        cluster.ctl(command).await?.success()?;
        poll::until(&format!("the list follows {command:?}"), WAIT_TIMEOUT, async || {
            let listed = cluster.ctl(&["list"]).await?.success()?;
            ensure!(listed.contains(time) == is_listed, "{listed}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Schedules and cancels a switchover, and then runs an interactive one.
async fn hand_over(cluster: &Cluster) -> Result<()> {
    let [first, second] = cluster.nodes() else { bail!("two nodes were asked for") };
    let planned = ["switchover", "--candidate", &second.name, "--scheduled", "2040-01-01T00:00:00+00:00", "--force"];
    cluster.ctl(&planned).await?.success()?;
    let listed = cluster.ctl(&["list"]).await?.success()?;
    ensure!(listed.contains("Switchover scheduled at: 2040-01-01T00:00:00+00:00"), "{listed}");
    cluster.ctl(&["flush", "demo", "switchover"]).await?.success()?;
    let listed = cluster.ctl(&["list"]).await?.success()?;
    ensure!(!listed.contains("scheduled"), "{listed}");

    let output = cluster.ctl_with(&first.file(), &["switchover"], &["", &second.name, "", "y"]).await?.success()?;
    ensure!(output.contains(&format!("Successfully switched over to \"{}\"", second.name)), "{output}");
    cluster.eventually_leads(second).await?;
    cluster.eventually_follows(first, second).await?;
    ensure!(!first.read_log().contains("running pg_rewind"), "a leader that has handed over was rewound");
    Ok(())
}

/// Checks the cluster's keys with `etcdctl`.
async fn keys(cluster: &Cluster) -> Result<()> {
    let node = cluster.nodes().first().context("a node")?;
    let endpoints = format!("--endpoints={}", cluster.store.endpoints().first().context("a server")?);
    let etcdctl = node.program(&installed("etcdctl")?).arguments([&endpoints, "get", "--prefix"]);
    // The cluster has just changed its leader.
    poll::until("every key is there with what belongs to it", WAIT_TIMEOUT, async || {
        let found = etcdctl.clone().arguments(["--keys-only", "/service/demo/"]).run().await?.success()?;
        for key in ["config", "history", "initialize", "leader", "members/postgresql1", "members/postgresql2", "status"] {
            ensure!(found.lines().any(|line| line == cluster.key(key)), "no key {key} in\n{found}");
        }
        let member = etcdctl.clone().arguments(["--print-value-only", &cluster.key("members/postgresql1")]).run().await?.success()?;
        let member: Value = serde_json::from_str(&member)?;
        for field in ["conn_url", "api_url", "state", "role", "xlog_location", "timeline"] {
            ensure!(member.get(field).is_some(), "no {field} in {member}");
        }
        Ok(())
    })
    .await
}

/// Must hold: H2, H3, H4, H7
#[scenario(extended(etcd))]
async fn configuration_mistakes_are_reported_with_a_remedy(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).members(1).assemble().await?;
    let [node] = cluster.nodes() else { bail!("one node was asked for") };
    let right = std::fs::read_to_string(node.file())?;
    let bin_dir = tests::postgres::bin_dir()?;
    let bin_dir = format!("bin_dir: {}", bin_dir.display());
    for (what, theirs, mistake, message) in [
        (
            "PostgreSQL is elsewhere",
            bin_dir.as_str(),
            "bin_dir: /nowhere",
            "set `postgresql.bin_dir` to the directory of PostgreSQL's programs",
        ),
        (
            "an option that takes no value has one",
            "- data-checksums",
            "- data-checksums: true",
            "An option without a value is written `- data-checksums`",
        ),
        ("a blank is missing", "scope: demo", "scope:demo", "patroni.yml:"),
    ] {
        ensure!(right.contains(theirs), "{theirs:?} does not stand in\n{right}");
        std::fs::write(node.file(), right.replace(theirs, mistake))?;
        expect_startup_error(node, what, message).await?;
    }
    std::fs::write(node.file(), &right)?;

    let taken = TcpListener::bind(node.rest)?;
    expect_startup_error(node, "somebody has the port of the REST API", &node.rest.to_string()).await?;
    drop(taken);
    let taken = TcpListener::bind(node.postgres.address)?;
    expect_startup_error(node, "somebody has the port of PostgreSQL", "Is another postmaster already running on port").await?;
    drop(taken);
    cluster.finish_unchecked();
    Ok(())
}

/// Starts the agent, waits until it logs `message`, and then stops it and removes its data directory.
async fn expect_startup_error(node: &Node, what: &str, message: &str) -> Result<()> {
    let before = node.read_log().len();
    node.start()?;
    poll::until(&format!("the agent says that {what}"), WAIT_TIMEOUT, async || {
        let log = node.read_log().split_off(before);
        ensure!(log.contains(message), "it says\n{log}");
        Ok(())
    })
    .await?;
    if node.is_agent_running() {
        node.stop().await?;
    }
    node.kill().await?;
    remove(&node.data_dir)
}

fn remove(directory: &Path) -> Result<()> {
    if directory.exists() {
        std::fs::remove_dir_all(directory)?;
    }
    Ok(())
}
