//! Server discovery from DNS SRV records.
//!
//! | service | scheme | record targets |
//! | --- | --- | --- |
//! | `_etcd-client-ssl`, `_etcd-ssl` | https | servers |
//! | `_etcd-client`, `_etcd` | http | servers |
//! | `_etcd-server-ssl` | https | peers, whose `/members` endpoint lists the servers |
//! | `_etcd-server` | http | peers, as above |
//!
//! The first name that yields a server is used. The order is Patroni's. `protocol: https` skips the `http` names.

use std::time::Duration;

use dcs_core::tls::{ClientTls, Verify};
use dcs_core::{BoxError, Deadline, chain};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hickory_resolver::TokioResolver;
use hickory_resolver::proto::rr::RData;
use serde_json::Value;

use crate::config::Srv;
use crate::endpoint::{Endpoint, Scheme};
use crate::http;
use crate::members;

/// The service labels in lookup order. The optional suffix and `._tcp.<domain>` are appended to each.
const SERVICES: [(&str, Scheme, RecordKind); 6] = [
    ("_etcd-client-ssl", Scheme::Https, RecordKind::Servers),
    ("_etcd-client", Scheme::Http, RecordKind::Servers),
    ("_etcd-ssl", Scheme::Https, RecordKind::Servers),
    ("_etcd", Scheme::Http, RecordKind::Servers),
    ("_etcd-server-ssl", Scheme::Https, RecordKind::Peers),
    ("_etcd-server", Scheme::Http, RecordKind::Peers),
];

/// Timeout for the peers, so that unresponsive ones leave time to look up the next service.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// The kind of endpoint that a service's records point to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RecordKind {
    Servers,
    Peers,
}

/// Discovers servers from the domain's SRV records. Fails if no record yields a server or DNS is unavailable.
pub(crate) async fn find(srv: &Srv, tls: &ClientTls, deadline: Deadline) -> Result<Vec<Endpoint>, String> {
    let resolver = resolver(srv).await?;
    let mut problems = Vec::new();
    for (service, scheme, kind) in SERVICES {
        if srv.scheme == Scheme::Https && scheme == Scheme::Http {
            continue;
        }
        let name = service_name(service, srv);
        let hosts = match deadline.bound("the name server did not answer", resolver.srv_lookup(name.as_str())).await {
            Err(expired) => return Err(format!("cannot look up `{name}`: {expired}")),
            Ok(Ok(response)) => targets(response.answers().iter().map(|record| &record.data)),
            Ok(Err(error)) => {
                // NXDOMAIN is the normal response for all but one of the service names.
                tracing::debug!(name, error = chain(&error), "no SRV records");
                problems.push(format!("`{name}`: {}", chain(&error)));
                continue;
            }
        };
        let endpoints: Vec<Endpoint> = hosts.into_iter().map(|(host, port)| Endpoint { scheme, host, port }).collect();
        let found = match kind {
            RecordKind::Servers => endpoints,
            RecordKind::Peers => query_peers(&endpoints, scheme, tls, deadline).await,
        };
        if !found.is_empty() {
            if scheme == Scheme::Http && (tls.ca.is_some() || tls.cert.is_some()) {
                tracing::warn!(name, "DNS names etcd servers without TLS, so `cacert` and `cert` have no effect; set `protocol: https`");
            }
            tracing::info!(name, servers = ?found, "found etcd servers in DNS");
            return Ok(found);
        }
        problems.push(format!("`{name}` names no server"));
    }
    Err(problems.join("; "))
}

fn service_name(service: &str, srv: &Srv) -> String {
    let suffix = srv.suffix.as_ref().map(|suffix| format!("-{suffix}")).unwrap_or_default();
    // The trailing dot makes the name absolute, so the resolver's search list does not apply.
    format!("{service}{suffix}._tcp.{}.", srv.domain.trim_end_matches('.'))
}

/// Returns each record's host and port, ordered by priority and weight. A target of `.` means that the service is not available.
fn targets<'a>(records: impl Iterator<Item = &'a RData>) -> Vec<(String, u16)> {
    let mut found: Vec<_> = records
        .filter_map(|data| match data {
            RData::SRV(srv) if !srv.target.is_root() && srv.port > 0 => Some(srv),
            _ => None,
        })
        .collect();
    found.sort_by_key(|srv| (srv.priority, u16::MAX - srv.weight));
    found.iter().map(|srv| (srv.target.to_ascii().trim_end_matches('.').to_owned(), srv.port)).collect()
}

async fn resolver(srv: &Srv) -> Result<TokioResolver, String> {
    #[cfg(test)]
    if let Some(name_server) = srv.name_server {
        return tests::resolver(name_server);
    }
    let _ = srv;
    let build = || TokioResolver::builder_tokio().and_then(|builder| builder.build()).map_err(|error| chain(&error));
    // Reading the system's resolver configuration blocks. It is reread on every lookup, because it may change.
    tokio::task::spawn_blocking(build).await.map_err(|error| error.to_string())?
}

/// Queries the peers concurrently, and returns the first usable member list.
async fn query_peers(peers: &[Endpoint], scheme: Scheme, tls: &ClientTls, deadline: Deadline) -> Vec<Endpoint> {
    // Peers use separate certificates. They only supply addresses; the servers there are verified with the configured settings.
    let tls = ClientTls { verify: Verify::Nothing, ..tls.clone() };
    let client = tokio::task::spawn_blocking(move || http::builder(&tls)).await;
    let client = match client {
        Ok(Ok(builder)) => builder.build().map_err(|error| chain(&error)),
        Ok(Err(error)) => Err(error.chain()),
        Err(error) => Err(error.to_string()),
    };
    let client = match client {
        Ok(client) => client,
        Err(problem) => {
            tracing::warn!(problem, "cannot ask etcd's peers for its members");
            return Vec::new();
        }
    };
    let mut queries: FuturesUnordered<_> = peers.iter().map(|peer| query_peer(&client, peer, scheme, deadline)).collect();
    while let Some(found) = queries.next().await {
        if !found.is_empty() {
            return found;
        }
    }
    Vec::new()
}

/// The usable servers that one peer lists. It is empty if the query fails.
async fn query_peer(client: &reqwest::Client, peer: &Endpoint, scheme: Scheme, deadline: Deadline) -> Vec<Endpoint> {
    let url = format!("{}/members", peer.url());
    let request = async {
        let response = client.get(&url).send().await?.error_for_status()?;
        let body = http::body(response).await.map_err(|failure| failure.cause)?;
        Ok::<Value, BoxError>(serde_json::from_slice(&body)?)
    };
    match deadline.at_most(PEER_TIMEOUT).bound("the peer did not answer", request).await {
        Ok(Ok(list)) => {
            let found = members::usable(client_urls(&list), scheme);
            if !found.is_empty() {
                return found;
            }
            tracing::debug!(url, "this peer names no server");
        }
        Ok(Err(error)) => tracing::debug!(url, error = chain(&*error), "cannot ask a peer for the members"),
        Err(expired) => tracing::debug!(url, error = %expired, "cannot ask a peer for the members"),
    }
    Vec::new()
}

/// The `clientURLs` of all members in `[{"clientURLs": [..], ..}, ..]`.
fn client_urls(list: &Value) -> impl Iterator<Item = &str> {
    let members = list.as_array().into_iter().flatten();
    members.filter_map(|member| member.get("clientURLs")?.as_array()).flatten().filter_map(Value::as_str)
}

#[cfg(test)]
mod tests;
