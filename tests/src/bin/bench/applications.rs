//! Pooled applications on real drivers: how long a power loss and a switchover stop them, under Quorate and under Patroni.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;
use tests::applications::{self, Application, Impact, Route, Site};
use tests::hosts::Hosts;
use tests::{Agent, postgres};
use tokio::time::sleep;

use crate::table;

const ETCD: u8 = 101;
/// The default of `quorate init`, and Patroni's.
const TTL: Duration = Duration::from_secs(10);
const PATRONI_TTL: Duration = Duration::from_secs(30);
/// How much longer than `ttl` a power loss may stop a worker.
const ALLOWANCE: Duration = Duration::from_secs(5);

/// The impact of each round's event on each application.
type Rounds = Vec<Vec<(Application, Impact)>>;

pub(crate) async fn run(rounds: usize, ttl: Option<Duration>, silence: Duration, patroni: &str) -> Result<()> {
    applications::ensure_installed()?;
    let ttl = ttl.unwrap_or(TTL);
    let hosts = Hosts::start(&[&Site::HOSTS[..], &[ETCD]].concat()).await?;
    let mut site = Site::create(hosts, &format!("--ttl {}", ttl.as_secs())).await?;
    let mut all = Application::recommended();
    println!("The longest time in which any worker commits nothing, in seconds. Replication is synchronous, and fsync is on.\n");
    println!("Quorate on embedded Raft, ttl {}", ttl.as_secs());
    let switchovers = measure(&mut site, &all, rounds, Some(ttl + ALLOWANCE)).await?;
    let through_router = switchovers.iter().flatten().filter(|(application, _)| application.route == Route::Router);
    let failures = Vec::from_iter(through_router.flat_map(|(_, impact)| &impact.failures));
    ensure!(failures.is_empty(), "transactions failed in a switchover through the router: {failures:#?}");

    site.eventually_healthy().await?;
    site.ensure_silence_is_tolerated(&all, silence).await?;
    println!("Every application completed a statement that was silent for {} s.\n", silence.as_secs());

    println!("{patroni} on etcd, ttl {}, with the same client settings", PATRONI_TTL.as_secs());
    replace_by_patroni(&site).await?;
    all.retain(|application| application.route != Route::Router);
    measure(&mut site, &all, rounds, None).await?;
    site.hosts.finish().await
}

/// Prints one table, and returns the switchovers.
async fn measure(site: &mut Site, all: &[Application], rounds: usize, target: Option<Duration>) -> Result<Rounds> {
    site.start(all).await?;
    let (mut losses, mut switchovers) = (Rounds::new(), Rounds::new());
    for _ in 0..rounds {
        // The fault may come at any point of the HA loop's cycle.
        sleep(Duration::from_millis(fastrand::u64(..10_000))).await;
        losses.push(site.lose_primary().await?);
        switchovers.push(site.switch_over().await?);
    }
    let rows = site.stop().await?;
    let width = 6 * rounds.max(2);
    println!("{:<24} {:<width$} {:<width$} failed in switchovers", "", "power loss", "switchover");
    for (position, application) in all.iter().enumerate() {
        let stalls = |rounds: &Rounds| Vec::from_iter(rounds.iter().map(|round| round[position].1.stall));
        let seconds = |rounds: &Rounds| String::from_iter(stalls(rounds).iter().map(|stall| format!("{:<6.1}", stall.as_secs_f64())));
        let failed: usize = switchovers.iter().map(|round| round[position].1.failures.len()).sum();
        let verdict =
            target.map(|target| table::verdict(stalls(&losses).iter().all(|stall| *stall <= target), &format!("≤ {} s", target.as_secs())));
        println!(
            "{application:<24} {:<width$} {:<width$} {failed:<6} {}",
            seconds(&losses),
            seconds(&switchovers),
            verdict.unwrap_or_default()
        );
    }
    println!("None of {rows} acknowledged rows is lost.\n");
    Ok(switchovers)
}

/// Starts a new cluster under Patroni on the nodes. It has their certificates and passwords, so the clients and HAProxy stay as they are.
async fn replace_by_patroni(site: &Site) -> Result<()> {
    let hosts = &site.hosts;
    hosts.run("quoratectl -c main/quoratectl.yml stop main --force").await?;
    hosts.start_etcd(&[ETCD]).await?;
    let unit = format!(
        "[Service]\nUser=postgres\nExecStart={} /etc/quorate/bench.yml\nKillMode=process\nRuntimeDirectory=patroni\n\
         [Install]\nWantedBy=multi-user.target\n",
        Agent::Patroni.daemon()?.display()
    );
    for host in Site::NODES {
        let configuration = patroni_configuration(hosts, host)?;
        let script = format!(
            "systemctl disable --now quorate\ncat > /etc/quorate/bench.yml <<'END'\n{configuration}\nEND\nchmod 644 /etc/quorate/bench.yml\n\
             cat > /etc/systemd/system/patroni.service <<'END'\n{unit}END\nsystemctl enable --now patroni"
        );
        hosts.run_on(host, &script).await?;
    }
    let control = json!({"scope": "main", "etcd3": {"host": format!("{}:2379", hosts.address(ETCD))}, "ctl": {"cacert": "main/ca.crt"}});
    hosts.run(&format!("echo '{control}' > main/quoratectl.yml")).await?;
    let primary = hosts.address(site.eventually_healthy().await?);
    hosts.run(&format!("PGPASSWORD=bench psql -Xw 'host={primary} user=postgres' -f main/create-shop.sql")).await?;
    site.create_table().await
}

fn patroni_configuration(hosts: &Hosts, host: u8) -> Result<serde_json::Value> {
    let address = hosts.address(host);
    let (certificate, key) = ("/etc/quorate/node.crt", "/etc/quorate/node.key");
    let (rest, server) = (format!("{address}:8008"), format!("{address}:5432"));
    let rules = ["local all all peer", "hostssl all all all scram-sha-256", "hostssl replication all all scram-sha-256"];
    Ok(json!({
        "scope": "main",
        "name": format!("n{host}"),
        "etcd3": {"host": format!("{}:2379", hosts.address(ETCD))},
        "restapi": {"listen": rest, "connect_address": rest, "certfile": certificate, "keyfile": key},
        "ctl": {"cacert": "/etc/quorate/ca.crt"},
        "bootstrap": {
            "dcs": {"ttl": PATRONI_TTL.as_secs(), "synchronous_mode": "quorum", "postgresql": {"use_pg_rewind": true, "pg_hba": rules}},
            "initdb": ["data-checksums"],
        },
        "postgresql": {
            "listen": server,
            "connect_address": server,
            "bin_dir": postgres::bin_dir()?,
            "data_dir": "/var/lib/postgresql/patroni",
            "authentication": {
                "superuser": {"username": "postgres", "password": "bench"},
                "replication": {"username": "replicator", "password": "bench"},
            },
            "parameters": {"ssl": "on", "ssl_cert_file": certificate, "ssl_key_file": key, "unix_socket_directories": "/run/patroni"},
        },
    }))
}
