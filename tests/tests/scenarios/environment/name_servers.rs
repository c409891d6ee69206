//! Members that know each other by DNS names, while the first of two name servers is silent.

use std::net::UdpSocket;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tests::settings::Times;
use tests::{Cluster, Loss, StoreKind, namespaces, skip};

const NAME_SERVERS: [&str; 2] = ["127.0.53.1", "127.0.53.2"];

/// The response to a query for `ip-A-B-C-D.test`, which has that IPv4 address and no other record.
fn response(query: &[u8]) -> Option<Vec<u8>> {
    let label = std::str::from_utf8(query.get(13..13 + usize::from(*query.get(12)?))?).ok()?;
    let address: Vec<u8> = label.split('-').filter_map(|part| part.parse().ok()).collect();
    let question = query.get(12..12 + query[12..].iter().position(|byte| *byte == 0)? + 5)?;
    let has_record = address.len() == 4 && question.ends_with(&[0, 1, 0, 1]);
    let mut response = [&query[..2], &[0x81, 0x80, 0, 1, 0, u8::from(has_record), 0, 0, 0, 0], question].concat();
    if has_record {
        response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 1, 44, 0, 4].into_iter().chain(address));
    }
    Some(response)
}

/// Starts a name server. Returns the switch that silences it.
fn serve(address: &str) -> Result<Arc<AtomicBool>> {
    let (socket, is_silent) = (UdpSocket::bind((address, 53))?, Arc::new(AtomicBool::new(false)));
    let switch = Arc::clone(&is_silent);
    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut query) {
            if let Some(response) = response(&query[..length]).filter(|_| !is_silent.load(Ordering::Relaxed)) {
                let _ = socket.send_to(&response, client);
            }
        }
    });
    Ok(switch)
}

/// Replaces the address in `host:port` with its name.
fn by_name(address: &mut Value) {
    let named =
        address.as_str().and_then(|text| text.split_once(':')).map(|(host, port)| format!("ip-{}.test:{port}", host.replace('.', "-")));
    *address = named.into();
}

/// Covered in CI by `silent_or_failing_resolver_leaves_the_last_addresses_until_it_responds`.
#[scenario(extended(raft))]
async fn cluster_works_while_the_first_name_server_is_silent(store: StoreKind) -> Result<()> {
    if !nix::unistd::Uid::effective().is_root() {
        skip::report("a private /etc/resolv.conf, which only root can mount");
        return Ok(());
    }
    if !namespaces::is_test_inside()? {
        return Ok(());
    }
    ensure!(Command::new("ip").args(["link", "set", "lo", "up"]).status()?.success());
    let [first, _second] = NAME_SERVERS.map(serve);
    let mut cluster = Cluster::builder().store(store).times(Times::long_ttl()).assemble().await?;
    let resolver: String = NAME_SERVERS.map(|address| format!("nameserver {address}\n")).concat();
    for (name, text) in [("resolv.conf", resolver.as_str()), ("nsswitch.conf", "passwd: files\ngroup: files\nhosts: files dns\n")] {
        let file = cluster.nodes().first().context("no node")?.directory.join(name);
        std::fs::write(&file, text)?;
        ensure!(Command::new("mount").arg("--bind").arg(file).arg(format!("/etc/{name}")).status()?.success());
    }
    for node in cluster.nodes() {
        node.change_file(|file| {
            for pointer in ["/restapi/connect_address", "/postgresql/connect_address", "/raft/self_addr"] {
                file.pointer_mut(pointer).into_iter().for_each(by_name);
            }
            file["raft"]["partner_addrs"].as_array_mut().into_iter().flatten().for_each(by_name);
        })?;
    }
    cluster.start_all()?;
    cluster.eventually_settled().await?;
    cluster.begin_checking().await?;
    let old = cluster.leader().await?;
    let new = cluster.another(old)?;

    first?.store(true, Ordering::Relaxed);

    // The tool is a new process, which knows no address.
    let switched = cluster.ctl(&["switchover", "--leader", &old.name, "--candidate", &new.name, "--force"]).await?;
    ensure!(switched.stdout.contains("Successfully switched over"), "{}{}", switched.stdout, switched.stderr);
    cluster.eventually_returns(old).await?;
    old.stop().await?;
    old.start()?;
    cluster.eventually_returns(old).await?;
    ensure!(!old.read_log().contains("terminating the WAL receiver"), "a receiver that waited for the resolver was terminated");
    cluster.finish(Loss::None).await
}
