//! Secrets must not leak, TLS peers are verified, and REST API overload must not affect the leader.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use store_servers::Servers;
use store_servers::certificates::{CertificateDir, Files};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::postgres::SUPERUSER;
use tests::settings::{self, Times};
use tests::{Cluster, Loss, Node, StoreKind, process};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::task::JoinHandle;

use crate::rejoin::{UNREPLICATED, diverge};

/// Unique passwords that a search can find. The superuser's password comes from the harness.
const REPLICATION: &str = "pass-of-replication-7d1f";
const REWIND: &str = "pass-of-rewind-7d1f";
const API: &str = "pass-of-the-api-7d1f";
const STORE: &str = "pass-of-the-store-7d1f";
const KEY: &str = "pass-of-the-key-7d1f";
/// `operator:` and the API password in Base64, as sent in the `Authorization` header.
const API_ENCODED: &str = "b3BlcmF0b3I6cGFzcy1vZi10aGUtYXBpLTdkMWY=";
/// The shared secret that the harness configures on all nodes of the embedded store.
const RAFT: &str = "raft-secret";

const SECRETS: [&str; 7] = [SUPERUSER.1, REPLICATION, REWIND, API, API_ENCODED, STORE, RAFT];

fn secret_in(text: &str) -> Option<&'static str> {
    SECRETS.into_iter().find(|secret| text.contains(secret))
}

/// Collects the command lines of the cluster's processes in the background.
struct CommandLines {
    stop: Arc<AtomicBool>,
    seen: JoinHandle<BTreeSet<String>>,
}

impl CommandLines {
    fn watch(directory: PathBuf) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let end = Arc::clone(&stop);
        let seen = tokio::spawn(async move {
            let mut seen = BTreeSet::new();
            while !end.load(Ordering::Relaxed) {
                seen.extend(process::working_in(&directory).into_iter().map(|pid| process::command_line(pid).join(" ")));
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            seen
        });
        Self { stop, seen }
    }

    async fn end(self) -> Result<BTreeSet<String>> {
        self.stop.store(true, Ordering::Relaxed);
        Ok(self.seen.await?)
    }
}

/// Returns the files below `directory` that contain a secret.
fn files_with_secrets(directory: &Path) -> Result<Vec<PathBuf>> {
    let words = SECRETS.iter().flat_map(|secret| ["-e", secret]);
    let output = Command::new("grep")
        .args(["--recursive", "--files-with-matches", "--text", "--fixed-strings"])
        .args(words)
        .arg(directory)
        .output()?;
    // Ignores the exit status, because `grep` fails if a file vanishes during the search.
    Ok(String::from_utf8_lossy(&output.stdout).lines().map(PathBuf::from).collect())
}

/// Searches API responses, the control tool's output, command lines, logs and files.
#[scenario(extended(etcd, raft))]
async fn passwords_never_leak(store: StoreKind) -> Result<()> {
    let mut local = json!({
        "log": {"level": "DEBUG", "loggers": {"tokio_postgres": "DEBUG", "urllib3": "DEBUG", "h2": "DEBUG", "rustls": "DEBUG"}},
        "restapi": {"authentication": {"username": "operator", "password": API}},
        "postgresql": {"authentication": {"replication": {"password": REPLICATION}, "rewind": {"password": REWIND}}},
    });
    if store == StoreKind::Etcd {
        local["etcd3"] = json!({"username": "quorate", "password": STORE});
    }
    // Makes PostgreSQL log every statement and connection.
    let dynamic = json!({"postgresql": {"parameters": {"log_statement": "all", "log_min_duration_statement": 0, "log_connections": "on"}}});
    let mut cluster = Cluster::builder().store(store).times(Times::steady()).local(&local).dynamic(&dynamic).assemble().await?;
    if let Ok(etcd) = cluster.store.etcd() {
        etcd.enable_auth("quorate", STORE).await?;
    }
    let lines = CommandLines::watch(cluster.sandbox().directory().to_owned());
    cluster.start_all()?;
    cluster.eventually_settled().await?;
    cluster.begin_checking().await?;

    // Runs the operations that need a password: a clone, a switchover and a failover. The next test covers a rewind.
    let old = cluster.leader().await?;
    let new = cluster.another(old)?;
    let third = cluster.others(old).find(|node| node.name != new.name).context("three nodes")?;
    cluster.ctl(&["reinit", &cluster.scope, &third.name, "--force", "--wait"]).await?.success()?;
    let mut output = cluster.ctl(&["switchover", "--leader", &old.name, "--candidate", &new.name, "--force"]).await?.success()?;
    cluster.eventually_leads(new).await?;
    cluster.eventually_settled().await?;
    new.kill().await?;
    let last = cluster.eventually_leader_other_than(new).await?;
    cluster.eventually_writes().await?;
    new.start()?;
    cluster.eventually_follows(new, last).await?;

    // Collects the unauthenticated responses, including the rejection of a write request.
    for node in cluster.nodes() {
        for path in ["patroni", "cluster", "config", "history", "failsafe", "journal?limit=500", "metrics", "raft", "replica", "readiness"]
        {
            output += &node.get(&format!("/{path}")).await?.body;
        }
        let refused = node.send("PATCH", "/config", &json!({"ttl": 5})).await?;
        ensure!(refused.status == 401, "{refused:?}");
        output += &refused.body;
    }
    for command in ["list", "show-config", "history", "why"] {
        output += &cluster.ctl(&[command, &cluster.scope]).await?.success()?;
    }
    ensure!(secret_in(&output).is_none(), "{:?} in an answer", secret_in(&output));

    let lines = lines.end().await?;
    for program in ["pg_basebackup", "postgres", "lease-guard"] {
        ensure!(lines.iter().any(|line| line.contains(program)), "{program} was never seen among {lines:#?}");
    }
    let found: Vec<_> = lines.iter().filter(|line| secret_in(line).is_some()).collect();
    ensure!(found.is_empty(), "passwords as arguments: {found:#?}");

    for node in cluster.nodes() {
        let log = node.read_log();
        ensure!(log.contains(" DEBUG: ") && log.contains("statement: "), "the log of {} is not talkative", node.name);
        let line = log.lines().find(|line| secret_in(line).is_some());
        ensure!(line.is_none(), "in the log of {}: {line:?}", node.name);
        // The harness wrote the configuration file. The agent may write secrets only to private `pgpass` files for libpq.
        let files = files_with_secrets(&node.directory)?;
        let files: Vec<&PathBuf> = files.iter().filter(|file| **file != node.file()).collect();
        for file in &files {
            let mode = std::fs::metadata(file)?.mode();
            ensure!(mode & 0o077 == 0, "others may read {}: {mode:o}", file.display());
            ensure!(file.file_name().is_some_and(|name| name.to_string_lossy().starts_with("pgpass")), "{files:?}");
        }
    }
    cluster.finish(Loss::PRIMARY_CRASH).await
}

/// Nodes are cloned and rewound with an encrypted client key.
#[scenario(extended)]
async fn ssl_key_password_stays_off_command_lines() -> Result<()> {
    let workshop = CertificateDir::open().context("there is no `openssl`")?;
    let server = workshop.self_signed("server", "DNS:localhost");
    let client = workshop.signed_by(&server, "client", "DNS:client", "1").encrypted(KEY);
    let user =
        json!({"sslmode": "require", "sslcert": client.cert, "sslkey": client.key, "sslpassword": KEY, "channel_binding": "require"});
    let mut rewind = user.clone();
    rewind["password"] = REWIND.into();
    let local = json!({"log": {"level": "DEBUG"}, "postgresql": {
        "authentication": {"replication": user, "rewind": rewind},
        "parameters": {"ssl": "on", "ssl_cert_file": server.cert, "ssl_key_file": server.key, "ssl_ca_file": server.cert},
        "pg_hba": [
            "local all all trust",
            "host all postgres 127.0.0.0/8 scram-sha-256",
            "hostssl all,replication all 127.0.0.0/8 scram-sha-256 clientcert=verify-ca",
        ],
    }});
    let mut cluster = Cluster::builder().with_links().local(&local).assemble().await?;
    for path in [workshop.path(), &server.key, &client.key] {
        cluster.sandbox().account().own(path)?;
    }
    let lines = CommandLines::watch(cluster.sandbox().directory().to_owned());
    cluster.start_all()?;
    cluster.eventually_settled().await?;
    cluster.begin_checking().await?;
    let old = diverge(&cluster).await?;
    let created = old.data_created_at()?;

    old.start()?;

    cluster.eventually_returns(old).await?;
    ensure!(old.data_created_at()? == created, "{} was copied anew instead of rewound", old.name);
    let lines = lines.end().await?;
    ensure!(lines.iter().any(|line| line.contains("sslkey=")), "no program with the key was seen among {lines:#?}");
    ensure!(!lines.iter().any(|line| line.contains(KEY) || secret_in(line).is_some()), "{lines:#?}");
    let log = old.read_log();
    ensure!(log.contains("running pg_rewind") && secret_in(&log).is_none(), "{log}");
    ensure!(!log.lines().any(|line| line.contains("pg_rewind") && line.contains(KEY)), "{log}");
    cluster.finish(UNREPLICATED).await
}

/// Returns the example configuration of `docs/how-to/secure.md`, with this node's addresses and files.
fn documented_example(node: &Node, own: &Files, ca: &Files, etcd: &Servers) -> Result<Value> {
    let page = include_str!("../../../docs/how-to/secure.md");
    let block = page.split_once("```yaml\n").and_then(|(_, rest)| rest.split_once("```")).context("an example")?.0;
    let mut text = block.to_owned();
    for (documented, actual) in [
        ("10.0.0.1:8008", node.rest.to_string()),
        ("10.0.0.1:2379, 10.0.0.2:2379, 10.0.0.3:2379", etcd.hosts().join(", ")),
        ("10.0.0.0/24", "127.0.0.0/8".to_owned()),
        ("/etc/quorate/node1.crt", own.cert.display().to_string()),
        ("/etc/quorate/node1.key", own.key.display().to_string()),
        ("/etc/quorate/ca.crt", ca.cert.display().to_string()),
        ("'...'", API.to_owned()),
    ] {
        ensure!(text.contains(documented), "the example no longer has {documented}");
        text = text.replace(documented, &actual);
    }
    ensure!(!text.contains("10.0.0.") && !text.contains("/etc/"), "the example has a new address or file:\n{text}");
    Ok(serde_saphyr::from_str(&text)?)
}

/// Waits until the log of `node` has a line with all of `words`.
async fn eventually_logs(node: &Node, words: &[&str]) -> Result<()> {
    poll::until(&format!("{} logs {words:?}", node.name), WAIT_TIMEOUT, async || {
        ensure!(node.read_log().lines().any(|line| words.iter().all(|word| line.contains(word))));
        Ok(())
    })
    .await
}

/// Waits until `quoratectl list` shows a running leader and a streaming replica, and returns them in that order.
async fn eventually_listed(cluster: &Cluster) -> Result<(&Node, &Node)> {
    poll::until("one node leads and the other streams", WAIT_TIMEOUT, async || {
        let members: Vec<Value> = serde_json::from_str(&cluster.ctl(&["list", "-f", "json"]).await?.success()?)?;
        let find = |role: &str, state: &str| {
            let member = members.iter().find(|member| member["Role"] == role && member["State"] == state);
            cluster.node(member.and_then(|member| member["Member"].as_str()).with_context(|| format!("{members:?}"))?)
        };
        Ok((find("Leader", "running")?, find("Replica", "streaming")?))
    })
    .await
}

/// Must hold: C9-1, C9-2
#[scenario(extended)]
async fn documented_tls_setup_rejects_another_hosts_certificate() -> Result<()> {
    let workshop = CertificateDir::open().context("there is no `openssl`")?;
    let ca = workshop.self_signed("ca", "DNS:ca");
    // The example names its own store, so the harness's embedded one never starts.
    let builder = Cluster::builder().members(2).store(StoreKind::Raft).times(Times::steady());
    let cluster = builder.dynamic(&crate::failsafe::failsafe()).assemble().await?;
    let account = cluster.sandbox().account();
    account.own(workshop.path())?;
    let etcd = Servers::start(|network, directory| {
        let files = workshop.signed_by(&ca, "etcd", &format!("IP:{}", network.address(store_servers::network::SERVERS)), "1");
        store_servers::etcd::Options::with_tls(&files).plan(network, directory)
    })?;
    store_servers::etcd::serves(&etcd, 0).await;
    for node in cluster.nodes() {
        let own = workshop.signed_by(&ca, &node.name, &format!("IP:{}", node.rest.ip()), "1");
        account.own(&own.key)?;
        let example = documented_example(node, &own, &ca, &etcd)?;
        node.change_file(|file| {
            settings::replace_store_section(file, "etcd3", json!({}));
            settings::merge(file, &example);
        })?;
    }
    cluster.start_all()?;
    let (old, new) = eventually_listed(&cluster).await?;
    ensure!(!old.read_log().contains("patroni.yml:"), "the example causes a warning");

    let printed = cluster.ctl(&["switchover", "--leader", &old.name, "--candidate", &new.name, "--force"]).await?.success()?;
    ensure!(printed.contains("Successfully switched over"), "{printed}");
    ensure!(eventually_listed(&cluster).await?.0.name == new.name);

    etcd.freeze(0).await;
    eventually_logs(new, &["Got response from", "/failsafe: Accepted"]).await?;

    let foreign = workshop.signed_by(&ca, "foreign", "DNS:another-host", "1");
    account.own(&foreign.key)?;
    // Renewed files are served without a reload. PostgreSQL keeps the certificate that it has loaded.
    std::fs::rename(&foreign.key, workshop.path().join(format!("{}.key", old.name)))?;
    std::fs::rename(&foreign.cert, workshop.path().join(format!("{}.crt", old.name)))?;
    eventually_logs(new, &["Request failed to", "/failsafe", "invalid peer certificate"]).await?;
    cluster.finish_unchecked();
    Ok(())
}

/// Must hold: R1-5, R6-6
#[scenario(extended)]
async fn rest_api_overload_does_not_affect_the_leader() -> Result<()> {
    let cluster = Cluster::builder().members(1).store(StoreKind::Raft).times(Times::steady()).start().await?;
    let leader = cluster.leader().await?;
    let postmaster = leader.postmaster();
    let schedule = json!({"schedule": "2040-01-01T00:00:00+00:00"});
    ensure!(leader.send("POST", "/restart", &schedule).await?.status == 202);
    eventually_scheduled(&cluster, leader, true).await?;
    ensure!(leader.send("DELETE", "/restart", &json!({})).await?.status == 200);
    eventually_scheduled(&cluster, leader, false).await?;

    let counts = async || -> Result<[Option<u64>; 2]> {
        let metrics = leader.get("/metrics").await?.body;
        let of = |name: &str| metrics.lines().find_map(|line| line.strip_prefix(name)?.rsplit(' ').next()?.parse().ok());
        Ok([of("quorate_lock_renewal_seconds_count{"), of("quorate_cycle_seconds_count{")])
    };
    let before = counts().await?;

    // Repeatedly opens more connections than the API accepts at once, each with an incomplete request.
    let end = tokio::time::Instant::now() + cluster.times.ttl * 2;
    while tokio::time::Instant::now() < end {
        let mut open = Vec::new();
        for _ in 0..600 {
            let Ok(mut stream) = TcpStream::connect(leader.rest).await else { continue };
            // Connections beyond the limit are closed immediately, so the write may fail.
            let _ = stream.write_all(b"POST /restart HTTP/1.1\r\nContent-Length: 10\r\n\r\n{").await;
            open.push(stream);
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    ensure!(cluster.eventually_settled().await?.name == leader.name);
    ensure!(leader.postmaster() == postmaster && leader.timeline().await? == 1, "PostgreSQL was restarted");
    let after = counts().await?;
    ensure!(before[0].is_some() && after[0] > before[0] && after[1] > before[1], "{before:?}, {after:?}");
    cluster.finish(Loss::None).await
}

/// Waits until both the node's status and its member key show a scheduled restart, or both show none, as `expected`.
async fn eventually_scheduled(cluster: &Cluster, node: &Node, expected: bool) -> Result<()> {
    poll::until(&format!("a restart is scheduled: {expected}"), WAIT_TIMEOUT, async || {
        let member = cluster.store.get(&cluster.key(&format!("members/{}", node.name))).await?.context("a member key")?;
        let status = node.status().await?;
        let is_scheduled = [&status, &serde_json::from_str(&member)?].map(|object| object.get("scheduled_restart").is_some());
        ensure!(is_scheduled == [expected; 2], "{status} {member}");
        Ok(())
    })
    .await
}
