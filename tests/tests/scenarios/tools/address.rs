//! An address that the leader always has: by keepalived, and by callback.

use std::fs::{self, Permissions};
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::json;
use store_servers::Network;
use tests::process::{Account, Program};
use tests::settings::Times;
use tests::{Cluster, Loss, Node, StoreKind, namespaces, settings, skip};

use super::{Way, eventually_lead_there, example, exchange, installed, login, unless_installed, write};

/// The host numbers of two nodes and a server of etcd.
const HOSTS: [u8; 3] = [1, 2, store_servers::network::SERVERS];

/// Where programs are that act as root for whoever calls them. Only this test can see it.
const AS_ROOT: &str = "/run/as-root";

/// Must hold: D3
#[scenario(extended)]
fn an_address_follows_the_leader_by_keepalived_and_by_callback() -> Result<()> {
    let programs = [("keepalived", "keepalived"), ("curl", "curl"), ("arping", "iputils-arping"), ("nft", "nftables")];
    if skip::unless_there(StoreKind::Etcd)? || unless_installed(&programs) {
        return Ok(());
    }
    if !nix::unistd::Uid::effective().is_root() {
        skip::report("addresses of network interfaces, which only root can change");
        return Ok(());
    }
    if !namespaces::is_test_inside()? {
        return Ok(());
    }
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?.block_on(follow())
}

async fn follow() -> Result<()> {
    let network = Network::private();
    namespaces::connect(&network, &HOSTS, &[])?;
    let subnet = format!("{}/24", network.address(0));
    let everywhere = json!({
        "restapi": {"listen": "0.0.0.0:8008"},
        "postgresql": {"listen": "0.0.0.0:5432", "pg_hba": [
            "local all all trust",
            "host all all 127.0.0.1/32 scram-sha-256",
            format!("host all all {subnet} scram-sha-256"),
            format!("host replication replicator {subnet} scram-sha-256"),
        ]},
    });
    let mut cluster = Cluster::builder().members(2).times(Times::steady()).in_namespaces().local(&everywhere).assemble().await?;
    let [by_keepalived, by_callback] = [100, 200].map(|host| network.address(host));
    call_back(&cluster, by_callback)?;
    for node in cluster.nodes() {
        start_keepalived(&cluster, node, by_keepalived)?;
    }
    let way = |name, address: Ipv4Addr| Way { name, connection: format!("host={address} {}", login()), to_leader: true };
    let ways = [way("keepalived's address", by_keepalived), way("the callback's address", by_callback)];
    cluster.start_all()?;
    cluster.eventually_settled().await?;
    cluster.begin_checking().await?;
    let first = cluster.leader().await?;
    eventually_lead_there(&cluster, &ways, first).await?;

    let second = cluster.another(first)?;
    let answer = cluster.switchover(first, &first.name, Some(&second.name)).await?;
    ensure!(answer.status == 200, "{answer:?}");
    eventually_lead_there(&cluster, &ways, second).await?;
    cluster.eventually_follows(first, second).await?;

    // Nobody takes the callback's address from a node whose agent is dead. keepalived does.
    second.kill().await?;
    cluster.eventually_leads(first).await?;
    eventually_lead_there(&cluster, &ways[..1], first).await?;
    second.start()?;
    cluster.eventually_follows(second, first).await?;
    cluster.finish(Loss::SUDDEN_DEATH).await
}

fn start_keepalived(cluster: &Cluster, node: &Node, address: Ipv4Addr) -> Result<()> {
    let directory = cluster.sandbox().make(&format!("keepalived-{}", node.name))?;
    let text = exchange(example("virtual-ip.md", "global_defs")?, &[("10.0.0.100", &address.to_string())])?;
    let file = directory.join("keepalived.conf");
    fs::write(&file, text)?;
    let namespace = Some(namespaces::path(node.postgres.address.ip()));
    let keepalived = Program { namespace, ..Program::new(&installed("keepalived")?, &directory, &Account::root()?) };
    let mut arguments = vec!["--dont-fork".into(), "--log-console".into(), "--use-file".into(), file.into_os_string()];
    for option in ["--pid", "--vrrp_pid", "--checkers_pid"] {
        arguments.extend([option.into(), directory.join(&option[2..]).into_os_string()]);
    }
    keepalived.arguments(arguments).spawn(&directory.join("log"))?;
    Ok(())
}

/// Lets the agents move an address. What `sudo` does elsewhere, programs that belong to root do here.
fn call_back(cluster: &Cluster, address: Ipv4Addr) -> Result<()> {
    fs::create_dir(AS_ROOT)?;
    for name in ["ip", "arping"] {
        let copy = Path::new(AS_ROOT).join(name);
        fs::copy(installed(name)?, &copy)?;
        fs::set_permissions(&copy, Permissions::from_mode(0o4755))?;
    }
    let documented = example("virtual-ip.md", "#!/bin/sh")?;
    let text = exchange(documented, &[("sudo ", &format!("{AS_ROOT}/")), ("10.0.0.100", &address.to_string())])?;
    let script = cluster.sandbox().directory().join("address");
    write(cluster, &script, &text)?;
    fs::set_permissions(&script, Permissions::from_mode(0o755))?;
    let callbacks = json!({"postgresql": {"callbacks": {"on_start": script, "on_stop": script, "on_role_change": script}}});
    cluster.nodes().iter().try_for_each(|node| node.change_file(|settings| settings::merge(settings, &callbacks)))
}
