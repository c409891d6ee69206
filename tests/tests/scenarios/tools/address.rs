//! A virtual IP that follows the leader, managed by keepalived or by a callback.

use std::fs::{self, Permissions};
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::json;
use store_servers::Network;
use tests::manual::Page;
use tests::process::{Account, Program};
use tests::settings::Times;
use tests::{Cluster, Loss, Node, StoreKind, namespaces, settings, skip};

use super::{Route, eventually_routes_follow, installed, login, project_file, substitute, unless_installed, write};

/// The host numbers of two nodes and an etcd server.
const HOSTS: [u8; 3] = [1, 2, store_servers::network::SERVERS];

/// The directory for setuid-root copies of programs. It is visible only to this test.
const AS_ROOT: &str = "/run/as-root";

/// Must hold: D3
#[scenario(extended)]
fn virtual_ip_follows_leader_via_keepalived_and_callback() -> Result<()> {
    let programs = [("keepalived", "keepalived"), ("curl", "curl"), ("arping", "iputils-arping"), ("nft", "nftables")];
    if skip::unless_store_available(StoreKind::Etcd)? || unless_installed(&programs) {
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
    install_callback(&cluster, by_callback)?;
    for node in cluster.nodes() {
        start_keepalived(&cluster, node, by_keepalived)?;
    }
    let route = |name, address: Ipv4Addr| Route { name, connection: format!("host={address} {}", login()), to_leader: true };
    let routes = [route("keepalived's address", by_keepalived), route("the callback's address", by_callback)];
    cluster.start_all()?;
    cluster.eventually_settled().await?;
    cluster.begin_checking().await?;
    let first = cluster.leader().await?;
    eventually_routes_follow(&cluster, &routes, first).await?;

    let second = cluster.another(first)?;
    let response = cluster.switchover(first, &first.name, Some(&second.name)).await?;
    ensure!(response.status == 200, "{response:?}");
    eventually_routes_follow(&cluster, &routes, second).await?;
    cluster.eventually_follows(first, second).await?;

    // No callback runs on a node whose agent is dead, so only keepalived's address is removed from that node.
    second.kill().await?;
    cluster.eventually_leads(first).await?;
    eventually_routes_follow(&cluster, &routes[..1], first).await?;
    second.start()?;
    cluster.eventually_follows(second, first).await?;
    cluster.finish(Loss::PRIMARY_CRASH).await
}

fn start_keepalived(cluster: &Cluster, node: &Node, address: Ipv4Addr) -> Result<()> {
    let directory = cluster.sandbox().make(&format!("keepalived-{}", node.name))?;
    let documented = Page::open("how-to/connect.md")?.take_example("global_defs")?;
    let without_tls = ("--cacert /etc/quorate/ca.crt https://10.0.0.1:", "http://127.0.0.1:");
    let text = substitute(documented, &[("10.0.0.100", &address.to_string()), without_tls])?;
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

/// Configures the callback that moves `address`. Setuid-root copies of `ip` and `arping` replace the documented `sudo`.
fn install_callback(cluster: &Cluster, address: Ipv4Addr) -> Result<()> {
    fs::create_dir(AS_ROOT)?;
    for name in ["ip", "arping"] {
        let copy = Path::new(AS_ROOT).join(name);
        fs::copy(installed(name)?, &copy)?;
        fs::set_permissions(&copy, Permissions::from_mode(0o4755))?;
    }
    let documented = project_file("examples/routing/virtual-ip.sh")?;
    let text = substitute(documented, &[("sudo ", &format!("{AS_ROOT}/")), ("10.0.0.100", &address.to_string())])?;
    let script = cluster.sandbox().directory().join("address");
    write(cluster, &script, &text)?;
    fs::set_permissions(&script, Permissions::from_mode(0o755))?;
    let callbacks = json!({"postgresql": {"callbacks": {"on_start": script, "on_stop": script, "on_role_change": script}}});
    cluster.nodes().iter().try_for_each(|node| node.change_file(|settings| settings::merge(settings, &callbacks)))
}
