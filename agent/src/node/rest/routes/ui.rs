//! `GET /ui`: the status page, its assets and its data.

use std::time::Duration;

use dcs_core::keys::slot_name_from_member;
use dcs_core::model::ClusterView;
use futures::future::join_all;
use ha_engine::admin::BackupStatus;
use ha_engine::decide::observation::PeerTarget;
use ha_engine::journal::CAPACITY;
use http::{HeaderValue, StatusCode};
use serde_json::{Map, Value, json};

use super::{cluster, raft};
use crate::client::http::endpoint_url;
use crate::format::cluster::Cluster;
use crate::format::journal::Journal;
use crate::format::lenient;
use crate::format::raft::Peer;
use crate::format::status::Status;
use crate::node::check;
use crate::node::rest::app::App;
use crate::node::rest::host::Host;
use crate::node::rest::reply::{Reply, rendered};

const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self' data:; base-uri 'none'; \
                      form-action 'none'; frame-ancestors 'none'";

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// Each file's path, type and content.
const ASSETS: &[(&str, &str, &str)] = &[
    ("/ui", "text/html; charset=utf-8", include_str!("../ui/index.html")),
    ("/ui/app.css", "text/css; charset=utf-8", include_str!("../ui/app.css")),
    ("/ui/api.js", SCRIPT, include_str!("../ui/api.js")),
    ("/ui/app.js", SCRIPT, include_str!("../ui/app.js")),
    ("/ui/dom.js", SCRIPT, include_str!("../ui/dom.js")),
    ("/ui/panels.js", SCRIPT, include_str!("../ui/panels.js")),
    ("/ui/plot.js", SCRIPT, include_str!("../ui/plot.js")),
    ("/ui/timeline.js", SCRIPT, include_str!("../ui/timeline.js")),
    ("/ui/topology.js", SCRIPT, include_str!("../ui/topology.js")),
];

/// Timeout for fetching a member's journal.
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn get(app: &App, host: &Host, path: &str) -> Reply {
    let reply = match path {
        "/ui/state" => Reply::rendered_json(StatusCode::OK, host.state.get(async { rendered(&state(app, host).await) }).await),
        "/ui/events" => Reply::rendered_json(StatusCode::OK, host.events.get(async { rendered(&events(app, host).await) }).await),
        // Redirect, because the page's relative links resolve correctly only from `/ui`.
        "/ui/" => Reply::status_only(StatusCode::PERMANENT_REDIRECT).with_header("location", HeaderValue::from_static("../ui")),
        _ => match ASSETS.iter().find(|(known, ..)| *known == path) {
            Some((_, content_type, content)) => Reply::file(content_type, content),
            None => Reply::error_page(StatusCode::NOT_FOUND, "The status page is at /ui"),
        },
    };
    let headers = [("content-security-policy", POLICY), ("x-content-type-options", "nosniff"), ("cache-control", "no-store")];
    headers.into_iter().fold(reply, |reply, (name, value)| reply.with_header(name, HeaderValue::from_static(value)))
}

/// Returns the cluster as this agent last loaded it, and each member's current status. Does not wait for the store.
async fn state(app: &App, host: &Host) -> Value {
    let members = app.handle.known_members();
    let (statuses, raft) = tokio::join!(check::statuses(&members, |url| host.get(url)), raft::status(app));
    let member = |(name, status): &(dcs_core::model::MemberName, Result<Status, String>)| {
        (name.to_string(), json!({"status": status.as_ref().ok(), "error": status.as_ref().err()}))
    };
    let snapshot = app.handle.snapshot();
    let peers = raft.as_ref().and_then(|node| node.as_ref().ok()).map_or(&[][..], |node| &node.peers);
    json!({
        "name": app.handle.me.as_str(),
        "scope": snapshot.settings.scope,
        "time": format!("{:.3}", app.handle.clock().wall()),
        "store": {"reachable": snapshot.fresh_view(app.handle.clock().now()).is_some(), "last_seen": snapshot.dcs_last_seen},
        "cluster": app.handle.last_view().map(|view| Cluster::of(&view, app.modes(&view))),
        "members": statuses.0.iter().map(member).collect::<Map<_, _>>(),
        "operation": host.operator.active().map(|operation| json!({"phase": operation.phase, "summary": operation.to_string()})),
        "backups": backups(&host.operator.backup_status()),
        "absent": absent(&app.handle.last_view().unwrap_or_default(), peers),
        "raft": raft.as_ref().map(|status| status.as_ref().map_or_else(|problem| json!({ "problem": problem }), |node| json!(node))),
    })
}

/// Returns the members whose keys have expired, each with a description. A member is named by its retained slot, or by its Raft address if
/// only Raft still knows it.
fn absent(view: &ClusterView, peers: &[Peer]) -> Map<String, Value> {
    let listed: Vec<String> = view.members.iter().map(|member| slot_name_from_member(member.name.as_str())).collect();
    let mut absent = Map::new();
    for slot in view.status.retain_slots.iter().filter(|slot| !listed.contains(slot)) {
        absent.insert(slot.clone(), "It has left the cluster, and its slot still keeps WAL".into());
    }
    // Retained slots expire after `member_slots_ttl`. Until then, a disconnected voter may be one of those members and would appear twice.
    if !absent.is_empty() {
        return absent;
    }
    for peer in peers.iter().filter(|peer| peer.voter && !peer.connected) {
        if !has_member_on_host_of(view, &peer.address) {
            absent.insert(peer.address.clone(), "A Raft voter that does not respond".into());
        }
    }
    absent
}

fn has_member_on_host_of(view: &ClusterView, address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let authority = format!("//{host}:");
    view.members.iter().any(|member| member.record.api_url.as_deref().is_some_and(|url| url.contains(&authority)))
}

fn backups(status: &BackupStatus) -> Option<Value> {
    let backups = &status.backups;
    // The page needs no credentials, so the repository's location is omitted.
    let report = status.repository.as_ref().and_then(|reading| reading.as_ref().ok());
    status.is_configured().then(|| {
        json!({
            "last_success_ms": backups.last_success.as_ref().and_then(|last| last.ended_ms),
            "running_on": backups.running.as_ref().map(|running| &running.member),
            "failed": backups.failure.is_some(),
            "overdue": status.overdue.is_some(),
            "catalogue": report.map(|report| json!({"backups": report.backups, "windows": report.windows, "bytes": report.bytes})),
        })
    })
}

/// Returns the timeline history and the members' journals.
async fn events(app: &App, host: &Host) -> Value {
    let members = app.handle.known_members();
    let journals = join_all(members.iter().map(|member| journal(host, member))).await;
    json!({
        "time": format!("{:.3}", app.handle.clock().wall()),
        "history": cluster::history_json(&app.handle.last_view().unwrap_or_default()),
        "journals": journals.into_iter().flatten().collect::<Map<_, _>>(),
    })
}

async fn journal(host: &Host, member: &PeerTarget) -> Option<(String, Value)> {
    let url = format!("{}?limit={CAPACITY}", endpoint_url(&member.api_url, "journal")?);
    let (_, body) = tokio::time::timeout(JOURNAL_TIMEOUT, host.get(url)).await.ok()?.ok()?;
    Some((member.name.to_string(), json!(lenient::parse::<Journal>(&body)?.entries)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ctl::testing::view;

    #[test]
    fn dead_host_stays_on_the_page_after_its_key_expires() {
        let member = ("members/pg-1", r#"{"api_url":"http://10.0.0.1:8008/patroni"}"#);
        let voter = |host: u8, connected: bool| json!({"address": format!("10.0.0.{host}:2222"), "voter": true, "connected": connected});
        for (slots, voters, expected) in [
            (json!(["pg_1"]), json!([voter(2, true)]), &[][..]),
            (json!(["pg_1", "pg_2"]), json!([]), &["pg_2"]),
            (json!(["pg_1", "pg_2"]), json!([voter(2, false)]), &["pg_2"]),
            (json!(["pg_1"]), json!([voter(2, false)]), &["10.0.0.2:2222"]),
            // The voter is disconnected, but its member key has not expired yet.
            (json!(["pg_1"]), json!([voter(1, false)]), &[]),
        ] {
            let status = json!({"optime": 1, "retain_slots": slots}).to_string();
            let found = absent(&view(&[member, ("status", &status)]), &serde_json::from_value::<Vec<Peer>>(voters.clone()).unwrap());
            assert_eq!(Vec::from_iter(found.keys().map(String::as_str)), expected, "{slots} {voters}");
        }
    }
}
