//! Access control for modifying requests.
//!
//! Any client that completes TLS may read. Other requests are checked for source address, client certificate and password, in that order.
//! The first failure determines the response.

use std::net::IpAddr;
use std::time::Duration;

use dcs_core::model::ClusterView;
use futures::future::join_all;
use http::{HeaderValue, StatusCode};
use ipnet::IpNet;
use subtle::ConstantTimeEq as _;

use super::reply::Reply;
use crate::client::http::BasicCredentials;
use crate::config::{RestApiSettings, VerifyClient};

/// Timeout for resolving the host names of members within one request.
const MEMBER_RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for resolving an allowlist name, long enough to try a second name server. The lookup delays the startup of an agent that may
/// hold the leader lock.
const ALLOWLIST_RESOLVE_TIMEOUT: Duration = Duration::from_secs(6);

/// The sender of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Caller {
    /// The client's IP address.
    pub address: IpAddr,
    /// Whether a valid client certificate was presented.
    pub has_certificate: bool,
}

/// Whether `restapi.allowlist_include_members` applies to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Members {
    /// The setting applies.
    Count,
    /// The setting is ignored, because the member list may be unavailable when this request arrives.
    DoNotCount,
}

/// The current access rules.
#[derive(Clone, Debug, Default)]
pub(crate) struct Access {
    /// The allowed networks; `None` if there is no allowlist.
    allowlist: Option<Vec<IpNet>>,
    include_members: bool,
    certificate_needed: bool,
    /// The expected value after `Basic `.
    credentials: Option<String>,
}

impl Access {
    /// Builds the rules and resolves host names. Invalid entries are logged and match no client.
    pub(crate) async fn new(settings: &RestApiSettings) -> Self {
        let resolved = join_all(settings.allowlist.iter().map(|entry| networks(entry))).await;
        Self {
            allowlist: (!settings.allowlist.is_empty()).then(|| resolved.into_iter().flatten().collect()),
            include_members: settings.allowlist_include_members,
            certificate_needed: settings.tls.is_some() && settings.verify_client != VerifyClient::None,
            credentials: settings.authentication.as_ref().map(|auth| BasicCredentials::from(auth).encoded()),
        }
    }

    /// Checks a modifying request.
    ///
    /// # Errors
    ///
    /// The response that rejects the request.
    pub(crate) async fn check(
        &self,
        caller: Caller,
        authorization: Option<&HeaderValue>,
        members: Members,
        view: Option<&ClusterView>,
    ) -> Result<(), Reply> {
        let members_count = self.include_members && members == Members::Count;
        if self.allowlist.is_some() || members_count {
            let listed = self.allowlist.iter().flatten().any(|network| network.contains(&caller.address));
            let allowed = listed || (members_count && is_member(caller.address, view).await);
            if !allowed {
                return Err(Reply::text(StatusCode::FORBIDDEN, "Access is denied"));
            }
        }
        if self.certificate_needed && !caller.has_certificate {
            return Err(Reply::text(StatusCode::FORBIDDEN, "client certificate required"));
        }
        let Some(credentials) = &self.credentials else { return Ok(()) };
        let Some(header) = authorization else { return Err(Reply::unauthorized("no auth header received")) };
        let given = header.as_bytes().strip_prefix(b"Basic ");
        // Compare in constant time, so that timing does not leak the password.
        if given.is_some_and(|given| bool::from(given.ct_eq(credentials.as_bytes()))) {
            Ok(())
        } else {
            Err(Reply::unauthorized("not authenticated"))
        }
    }
}

/// Returns the networks that an allowlist entry covers.
async fn networks(entry: &str) -> Vec<IpNet> {
    if entry.contains('/') {
        return parse_network(entry).into_iter().collect();
    }
    let addresses = tokio::time::timeout(ALLOWLIST_RESOLVE_TIMEOUT, resolve(entry, 8080)).await.unwrap_or_default();
    if addresses.is_empty() {
        tracing::error!("Failed to resolve `{entry}` in restapi.allowlist, ignoring it");
    }
    addresses.into_iter().map(IpNet::from).collect()
}

fn parse_network(entry: &str) -> Option<IpNet> {
    let with_mask = || {
        let (address, mask) = entry.split_once('/')?;
        IpNet::with_netmask(address.parse().ok()?, mask.parse().ok()?).ok()
    };
    let network = entry.parse().ok().or_else(with_mask);
    if network.is_none() {
        tracing::error!("Invalid value `{entry}` in restapi.allowlist, ignoring it");
    }
    network
}

/// Whether `address` belongs to the host in the `api_url` of a member of `view`.
async fn is_member(address: IpAddr, view: Option<&ClusterView>) -> bool {
    let urls = view.into_iter().flat_map(|view| &view.members).filter_map(|member| member.record.api_url.as_deref());
    let hosts: Vec<(String, u16)> = urls.filter_map(host_and_port).collect();
    let resolved = join_all(hosts.iter().map(|(host, port)| resolve(host, *port)));
    let Ok(resolved) = tokio::time::timeout(MEMBER_RESOLVE_TIMEOUT, resolved).await else { return false };
    resolved.into_iter().flatten().any(|member| member == address)
}

fn host_and_port(url: &str) -> Option<(String, u16)> {
    let url = reqwest::Url::parse(url).ok()?;
    let host = url.host_str()?.trim_start_matches('[').trim_end_matches(']').to_owned();
    Some((host, url.port_or_known_default().unwrap_or(80)))
}

/// Returns the addresses of `host`, or an empty list if it cannot be resolved.
async fn resolve(host: &str, port: u16) -> Vec<IpAddr> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return vec![address.to_canonical()];
    }
    match dcs_core::names::resolve(host, port).await {
        Ok(addresses) => addresses.iter().map(|address| address.ip().to_canonical()).collect(),
        Err(_) => Vec::new(),
    }
}

#[cfg(test)]
mod tests;
