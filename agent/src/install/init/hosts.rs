//! Determines which hosts refer to this machine.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Result, bail};

use super::Options;
use crate::install::cluster::{NamedHost, is_address};

/// The timeout for resolving one host name.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether every host is a loopback address, or a name that resolves to one.
pub(super) async fn are_all_loopback(options: &Options) -> bool {
    for (_, member) in options.members() {
        // Debian resolves a machine's own name to a loopback address.
        if options.nodes.len() == 1 && !is_address(&member.host) {
            return false;
        }
        let addresses = resolve(&member.host).await;
        if addresses.is_empty() || !addresses.iter().all(IpAddr::is_loopback) {
            return false;
        }
    }
    true
}

/// Fails unless the first node is on this machine, where the adopted server runs. On another host it would find no data and never lead.
pub(super) async fn ensure_adoptable(first: &NamedHost, others: &[NamedHost]) -> Result<()> {
    if is_this_machine(&first.host).await? {
        return Ok(());
    }
    let NamedHost { name, host } = first;
    let problem = format!("the adopted server becomes the first --node, but `{name}` is at {host}, which is not this machine");
    for other in others {
        if is_this_machine(&other.host).await? {
            bail!("{problem}\n\nhint: pass `--node {}={}` first", other.name, other.host);
        }
    }
    bail!("{problem}\n\nhint: give the first --node an address or name of this machine")
}

async fn is_this_machine(host: &str) -> Result<bool> {
    let own = own_addresses()?;
    let addresses = resolve(host).await;
    if addresses.iter().any(|address| address.is_loopback() || own.contains(address)) {
        return Ok(true);
    }
    // Behind NAT, the machine's name resolves to an address that no interface has.
    let own_name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let first_label = |name: &str| name.split('.').next().map(str::to_ascii_lowercase);
    Ok(!is_address(host) && first_label(host) == first_label(own_name.trim()))
}

fn own_addresses() -> Result<Vec<IpAddr>> {
    let mut addresses = Vec::new();
    for address in nix::ifaddrs::getifaddrs()?.filter_map(|interface| interface.address) {
        addresses.extend(address.as_sockaddr_in().map(|socket| IpAddr::from(socket.ip())));
        addresses.extend(address.as_sockaddr_in6().map(|socket| IpAddr::from(socket.ip())));
    }
    Ok(addresses)
}

/// Returns the addresses of `host`, or none if it cannot be resolved in time.
async fn resolve(host: &str) -> Vec<IpAddr> {
    let Ok(Ok(found)) = tokio::time::timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host((host, 0))).await else { return Vec::new() };
    found.map(|socket| socket.ip()).collect()
}
