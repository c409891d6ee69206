//! The remarks that follow the steps.

use ha_engine::settings::values;
use nix::unistd::Uid;

use crate::cli::init::cluster::Cluster;

pub(super) fn of_new_cluster(cluster: &Cluster) -> Vec<String> {
    let is_tls = |(key, value): (&String, _)| values::text(value).starts_with("https") || (key == "use_ssl" && values::switch(value));
    let commit = cluster.adopted.as_ref().and_then(|server| server.shared.get("synchronous_commit"));
    let inherits_access_rules = cluster.adopted.is_some() || cluster.origin.is_some();
    let notes = [
        (true, "Keep this directory private and back it up: every later change of members or certificates starts from it."),
        (
            cluster.client_networks.is_empty() && !inherits_access_rules && !cluster.is_local,
            "No --client-network was given: to admit applications on other hosts, add a `pg_hba` rule with `quoratectl edit-config`.",
        ),
        (
            cluster.adopted.as_ref().is_some_and(|server| !server.has_dynamic_rules),
            "The access rules hold a password, so they are in each node's file. Change them there, not with `quoratectl edit-config`.",
        ),
        (
            cluster.store.as_ref().is_some_and(|store| store.secrets.is_empty() && !store.options.contains_key("cert")),
            "--store has no credentials: any client that reaches the store can choose the primary.",
        ),
        (
            cluster.store.as_ref().is_some_and(|store| !store.options.iter().any(is_tls)),
            "--store does not use TLS: that needs `protocol=https` for etcd, `scheme=https` for Consul or `use_ssl=true` for ZooKeeper.",
        ),
        (commit.is_some_and(|level| level == "off" || level == "local"), "The server's `synchronous_commit` lets a failover lose commits."),
        (
            cluster.is_local && Uid::effective().is_root(),
            "The user postgres must be able to reach this directory, so keep it outside root's home.",
        ),
    ];
    notes.into_iter().filter(|(applies, _)| *applies).map(|(_, note)| note.to_owned()).chain(of_voters(cluster)).collect()
}

/// A warning if Raft has no majority without one of the hosts.
pub(super) fn of_voters(cluster: &Cluster) -> Option<String> {
    let needs_every_host = cluster.store.is_none() && cluster.tolerated_losses() == 0;
    needs_every_host.then(|| "The loss of one host can stop this cluster: embedded Raft needs three hosts.".to_owned())
}
