//! Status, liveness and failsafe requests to other agents.

use std::collections::BTreeMap;
use std::sync::{PoisonError, RwLock};
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::Deadline;
use dcs_core::model::{Lsn, Member, MemberName, Tags, Timeline};
use dcs_core::names;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use ha_engine::decide::failsafe::exclusion::FailsafeCall;
use ha_engine::decide::observation::{PeerAnswer, PeerStatus, PeerTarget};
use ha_engine::endpoint::ConnUrl;
use ha_engine::health::Level;
use ha_engine::ports::{PeerReport, Peers, Standing};
use serde_json::json;

use super::http::{endpoint_url, explain};
use crate::format::lenient;
use crate::format::status::{Position, Positions, Status};

/// Timeout of a status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Minimum timeout of the first failsafe request to a member.
const MIN_FAILSAFE_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout of a liveness probe.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(3);

/// The response header of an agent that has not joined its cluster yet. That may be this agent itself, so the check for a duplicate
/// name ignores such a response.
pub(crate) const STARTING: &str = "x-quorate-starting";

/// The header that names the intended recipient of a failsafe request.
pub(crate) const RECIPIENT: &str = "x-quorate-recipient";

/// The largest accepted response body.
const MAX_BODY: usize = 4 << 20;

/// Sends requests to the other agents at their published URLs.
#[derive(Debug)]
pub(crate) struct HttpPeers {
    client: RwLock<reqwest::Client>,
}

impl HttpPeers {
    /// Creates an instance that sends its requests with `client`.
    pub(crate) fn new(client: reqwest::Client) -> Self {
        Self { client: RwLock::new(client) }
    }

    /// Replaces the client for later requests.
    pub(crate) fn replace(&self, client: reqwest::Client) {
        *self.client.write().unwrap_or_else(PoisonError::into_inner) = client;
    }

    /// Sends a request without a body, and logs nothing. Returns the status code and the body.
    pub(crate) async fn request(&self, method: http::Method, url: &str, timeout: Duration) -> Result<(u16, String), String> {
        let mut response = self.client().request(method, url).timeout(timeout).send().await.map_err(explain)?;
        Ok((response.status().as_u16(), String::from_utf8_lossy(&read(&mut response).await?).into_owned()))
    }

    /// Returns each member's response to `GET /patroni`, in order of arrival. The status is empty if there is no JSON response.
    async fn fetch_statuses(&self, targets: &[PeerTarget], deadline: Deadline) -> Vec<(MemberName, Status)> {
        let client = self.client();
        let requests: FuturesUnordered<_> = targets.iter().map(|target| fetch_status(&client, target, deadline)).collect();
        requests.collect().await
    }

    pub(crate) fn client(&self) -> reqwest::Client {
        self.client.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

#[async_trait]
impl Peers for HttpPeers {
    async fn poll(&self, targets: &[PeerTarget], deadline: Deadline) -> Vec<(MemberName, PeerAnswer)> {
        self.fetch_statuses(targets, deadline).await.into_iter().map(|(name, document)| (name, read_response(&document))).collect()
    }

    async fn reports(&self, targets: &[PeerTarget], deadline: Deadline) -> Vec<PeerReport> {
        self.fetch_statuses(targets, deadline).await.into_iter().map(|(name, document)| read_report(name, &document)).collect()
    }

    async fn health(&self, targets: &[PeerTarget], deadline: Deadline) -> Option<BTreeMap<MemberName, Level>> {
        let client = self.client();
        let levels = futures::future::join_all(targets.iter().map(|target| fetch_health(&client, target, deadline))).await;
        Some(levels.into_iter().flatten().collect())
    }

    async fn check_failsafe(&self, targets: &[PeerTarget], call: &FailsafeCall, deadline: Deadline) -> Option<BTreeMap<MemberName, Lsn>> {
        let client = self.client();
        let mut body = json!({"name": call.name, "conn_url": call.conn_url, "api_url": call.api_url});
        if let Some(slots) = &call.slots {
            body["slots"] = json!(slots);
        }
        let body = body.to_string();
        let mut requests: FuturesUnordered<_> =
            targets.iter().map(|target| request_failsafe_ack(&client, target, &body, deadline)).collect();
        let mut positions = BTreeMap::new();
        // One rejection decides the result, so the other responses are not awaited.
        while let Some((name, ack)) = requests.next().await {
            positions.extend(ack?.map(|position| (name, position)));
        }
        Some(positions)
    }

    fn expect(&self, members: &[Member]) {
        members.iter().flat_map(host_names).for_each(|host| names::prefetch(&host));
    }

    async fn is_alive(&self, api_url: &str, deadline: Deadline) -> bool {
        let Some(url) = endpoint_url(api_url, "liveness") else { return false };
        let timeout = LIVENESS_TIMEOUT.min(deadline.remaining());
        self.client().get(url).timeout(timeout).send().await.is_ok_and(|response| !response.headers().contains_key(STARTING))
    }

    async fn is_running(&self, target: &PeerTarget, scope: &str, system_id: Option<&str>, deadline: Deadline) -> bool {
        if !self.is_alive(&target.api_url, deadline).await {
            return false;
        }
        // The status of an agent whose PostgreSQL hangs may time out.
        let Ok(body) = fetch(&self.client(), &target.api_url, deadline.remaining()).await else { return true };
        let status: Status = lenient::parse(&body).unwrap_or_default();
        let is_other =
            status.patroni.is_none_or(|it| differs(it.name.as_deref(), target.name.as_str()) || differs(it.scope.as_deref(), scope))
                || system_id.is_some_and(|ours| differs(status.database_system_identifier.as_deref(), ours));
        if is_other {
            tracing::info!("another member or program now responds at {}", target.api_url);
        }
        !is_other
    }
}

/// Returns the host names of the member's agent and PostgreSQL server.
fn host_names(member: &Member) -> impl Iterator<Item = String> {
    let agent = member.record.api_url.as_deref().and_then(|url| Some(reqwest::Url::parse(url).ok()?.domain()?.to_owned()));
    let server = member.record.conn_url.as_deref().and_then(ConnUrl::parse).map(|url| url.host);
    agent.into_iter().chain(server)
}

/// Whether a field of a status is present and not `expected`. Old versions of Patroni report no name.
fn differs(reported: Option<&str>, expected: &str) -> bool {
    reported.is_some_and(|reported| !reported.is_empty() && reported != expected)
}

/// Parses the status of `target`. Returns an empty one if a standby with another name responds at that address, because that node would
/// otherwise be counted twice. A primary counts under any name.
fn status_of(target: &PeerTarget, body: &[u8]) -> Status {
    let status: Status = lenient::parse(body).unwrap_or_default();
    let responder = status.patroni.as_ref().and_then(|it| it.name.as_deref()).unwrap_or_default();
    if differs(Some(responder), target.name.as_str()) && read_status(&status).is_none_or(|status| status.in_recovery) {
        tracing::warn!("Request failed to {}: GET {} (the member {responder:?} has this address)", target.name, target.api_url);
        return Status::default();
    }
    status
}

/// Returns the value of the header [`RECIPIENT`] for this member.
pub(crate) fn recipient(name: &MemberName) -> String {
    form_urlencoded::byte_serialize(name.as_str().as_bytes()).collect()
}

/// Sends a failsafe request to one member. Returns its name and, if it accepts, its optional WAL position. A failed request is retried
/// once with the remaining time, because the link may only be slow.
async fn request_failsafe_ack(
    client: &reqwest::Client,
    target: &PeerTarget,
    body: &str,
    deadline: Deadline,
) -> (MemberName, Option<Option<Lsn>>) {
    let PeerTarget { name, api_url } = target;
    let Some(url) = endpoint_url(api_url, "failsafe") else {
        tracing::warn!("Request failed to {name}: POST {api_url} (not a URL)");
        return (name.clone(), None);
    };
    let first_timeout = MIN_FAILSAFE_TIMEOUT.max(deadline.remaining() / 2);
    let mut response = post(client, name, &url, body, first_timeout.min(deadline.remaining())).await;
    if response.is_err() && !deadline.has_passed() {
        response = post(client, name, &url, body, deadline.remaining()).await;
    }
    match response {
        Ok((accepted, position, text)) => {
            tracing::info!("Got response from {name} {url}: {text}");
            (name.clone(), accepted.then_some(position))
        }
        Err(problem) => {
            tracing::warn!("Request failed to {name}: POST {url} ({problem})");
            (name.clone(), None)
        }
    }
}

/// Posts a failsafe request. Returns whether the member accepted, its WAL position, and the response text.
async fn post(
    client: &reqwest::Client,
    to: &MemberName,
    url: &str,
    body: &str,
    timeout: Duration,
) -> Result<(bool, Option<Lsn>, String), String> {
    let request = client.post(url).header(http::header::CONTENT_TYPE, "application/json").body(body.to_owned());
    let mut response = request.header(RECIPIENT, recipient(to)).timeout(timeout).send().await.map_err(explain)?;
    let position = response.headers().get("lsn").and_then(|lsn| lsn.to_str().ok()?.trim().parse().ok()).map(Lsn);
    let text = read(&mut response).await?;
    Ok((response.status() == http::StatusCode::OK && text == b"Accepted", position, String::from_utf8_lossy(&text).into_owned()))
}

async fn fetch_status(client: &reqwest::Client, target: &PeerTarget, deadline: Deadline) -> (MemberName, Status) {
    let PeerTarget { name, api_url } = target;
    let status = match fetch(client, api_url, STATUS_TIMEOUT.min(deadline.remaining())).await {
        Ok(body) => {
            tracing::info!("Got response from {name} {api_url}: {}", String::from_utf8_lossy(&body));
            status_of(target, &body)
        }
        Err(problem) => {
            tracing::warn!("Request failed to {name}: GET {api_url} ({problem})");
            Status::default()
        }
    };
    (name.clone(), status)
}

async fn fetch_health(client: &reqwest::Client, target: &PeerTarget, deadline: Deadline) -> Option<(MemberName, Level)> {
    let body = fetch(client, &target.api_url, STATUS_TIMEOUT.min(deadline.remaining())).await.ok()?;
    Some((target.name.clone(), status_of(target, &body).health()?.level()?))
}

async fn fetch(client: &reqwest::Client, url: &str, timeout: Duration) -> Result<Vec<u8>, String> {
    let mut response = client.get(url).timeout(timeout).send().await.map_err(explain)?;
    read(&mut response).await
}

async fn read(response: &mut reqwest::Response) -> Result<Vec<u8>, String> {
    read_at_most(response, MAX_BODY).await
}

pub(crate) async fn read_at_most(response: &mut reqwest::Response, limit: usize) -> Result<Vec<u8>, String> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(explain)? {
        if body.len() + chunk.len() > limit {
            return Err(format!("the response exceeds {limit} bytes"));
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body)
}

/// Converts a `GET /patroni` response into the report that an election uses.
pub(crate) fn read_report(name: MemberName, status: &Status) -> PeerReport {
    let standing = status.quorate.as_ref().and_then(|agent| Standing::from_json(agent.standing.as_ref()?));
    PeerReport::new(name, read_response(status), standing)
        .with_replayed(status.xlog.as_ref().and_then(|xlog| xlog.replayed_location.as_ref()?.lsn()))
        .with_failsafe(status.failsafe_mode_is_active)
}

fn read_response(status: &Status) -> PeerAnswer {
    read_status(status).map_or(PeerAnswer::Unreachable, PeerAnswer::Status)
}

/// Returns `None` if the status has no WAL positions, as on a stopped or cloning node, or an unreadable one.
pub(crate) fn read_status(status: &Status) -> Option<PeerStatus> {
    let positions = [&status.wal, &status.xlog].into_iter().flatten().find(|positions| **positions != Positions::default())?;
    let lsn = |position: &Option<Position>| position.as_ref().map_or(Some(Lsn::ZERO), Position::lsn);
    let in_recovery = lsn(&positions.location)?.is_zero() && !status.is_primary();
    let position = if in_recovery { lsn(&positions.received_location)?.max(lsn(&positions.replayed_location)?) } else { Lsn::ZERO };
    Some(PeerStatus {
        in_recovery,
        position,
        timeline: status.timeline().and_then(Timeline::known),
        tags: Tags(status.tags.clone()),
        watchdog_failed: status.watchdog_failed,
        scope: status.patroni.as_ref().and_then(|it| it.scope.clone()),
        system_id: status.database_system_identifier.clone(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::Value;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;
    use crate::client::http::HttpClientSettings;

    fn parse(document: &Value) -> Option<PeerStatus> {
        read_status(&lenient::read(document.clone())?)
    }

    #[test]
    fn replica_position_is_max_of_received_and_replayed() {
        let status = parse(&json!({
            "state": "running", "role": "replica", "timeline": 3, "tags": {"nofailover": true},
            "xlog": {"received_location": 20, "replayed_location": 10, "replayed_timestamp": null, "paused": false},
            "database_system_identifier": "7000000000000000001", "watchdog_failed": true,
            "patroni": {"version": "4.1.4", "scope": "batman", "name": "b"},
        }));
        let expected = PeerStatus {
            in_recovery: true,
            position: Lsn(20),
            timeline: Some(Timeline(3)),
            tags: Tags(json!({"nofailover": true}).as_object().unwrap().clone()),
            watchdog_failed: true,
            scope: Some("batman".to_owned()),
            system_id: Some("7000000000000000001".to_owned()),
        };
        assert_eq!(status, Some(expected));
    }

    #[test]
    fn primary_is_detected_by_location_or_role() {
        for document in [
            json!({"role": "replica", "xlog": {"location": 7}}),
            json!({"role": "primary", "xlog": {"location": 0}}),
            json!({"role": "master", "xlog": {"received_location": 7}}),
        ] {
            let status = parse(&document).unwrap();
            assert_eq!((status.in_recovery, status.position), (false, Lsn::ZERO), "{document}");
        }
        assert!(parse(&json!({"role": "replica", "xlog": {"location": 0, "replayed_location": 1}})).unwrap().in_recovery);
    }

    #[test]
    fn status_without_wal_positions_counts_as_unreachable() {
        for document in [
            json!({"state": "stopped", "role": "replica"}),
            json!({"xlog": {}}),
            json!({"xlog": null}),
            json!({"xlog": 1}),
            json!({"xlog": [1]}),
            json!({"xlog": {"received_location": "far"}}),
            json!([]),
        ] {
            assert_eq!(parse(&document), None, "{document}");
        }
        assert_eq!(parse(&Value::Null), None);
    }

    /// Starts a server that sends `response` on every connection, or never responds if that is `None`. Returns its URL.
    async fn server(response: Option<&'static str>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/patroni", listener.local_addr().unwrap());
        tokio::spawn(async move {
            let mut open_streams = Vec::new();
            while let Ok((mut stream, _)) = listener.accept().await {
                let _ = stream.read(&mut [0; 1024]).await;
                if let Some(response) = response {
                    let _ = stream.write_all(response.as_bytes()).await;
                } else {
                    open_streams.push(stream);
                }
            }
        });
        url
    }

    fn target(name: &str, api_url: String) -> PeerTarget {
        PeerTarget { name: MemberName::from(name), api_url }
    }

    /// Must hold: case 35
    #[tokio::test]
    async fn poll_is_concurrent_and_returns_in_arrival_order() {
        let silent = server(None).await;
        let good = server(Some("HTTP/1.0 503 x\r\n\r\n{\"xlog\": {\"replayed_location\": 5}}")).await;
        let peers = HttpPeers::new(HttpClientSettings::default().client().unwrap());
        let targets = [target("silent", silent), target("bad", "nonsense".to_owned()), target("good", good)];
        // The silent member times out long after the others have responded.
        let responses = peers.poll(&targets, Deadline::after(Duration::from_secs(60))).await;
        let names: Vec<_> = responses.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(names, ["bad", "good", "silent"]);
        assert!(matches!(&responses[1].1, PeerAnswer::Status(status) if status.position == Lsn(5)));
        assert_eq!(responses[2].1, PeerAnswer::Unreachable);
    }

    const ACCEPTED: &str = "HTTP/1.0 200 OK\r\nlsn: 5\r\n\r\nAccepted";

    fn call() -> FailsafeCall {
        let slots = Some(BTreeMap::from([("a".to_owned(), Lsn(7))]));
        FailsafeCall {
            name: "a".into(),
            conn_url: "postgres://a:5432/postgres".to_owned(),
            api_url: "http://a:8008/patroni".to_owned(),
            slots,
        }
    }

    async fn failsafe_check(targets: &[PeerTarget], timeout: Duration) -> Option<BTreeMap<MemberName, Lsn>> {
        let peers = HttpPeers::new(HttpClientSettings::default().client().unwrap());
        let deadline = Deadline::after(timeout);
        // After a rejection the silent member must not be awaited.
        tokio::time::timeout(Duration::from_secs(60), peers.check_failsafe(targets, &call(), deadline)).await.unwrap()
    }

    /// Must hold: X7
    #[tokio::test]
    async fn failsafe_check_requires_acceptance_by_every_member() {
        let long = Duration::from_secs(600);
        let accepting = target("yes", server(Some(ACCEPTED)).await);
        let without_position = target("brief", server(Some("HTTP/1.0 200 OK\r\n\r\nAccepted")).await);
        let both = [accepting.clone(), without_position];
        assert_eq!(failsafe_check(&both, long).await, Some(BTreeMap::from([("yes".into(), Lsn(5))])));
        assert_eq!(failsafe_check(&[], long).await, Some(BTreeMap::new()), "a leader without peers needs no acknowledgement");
        let silent = target("silent", server(None).await);
        for rejection in [
            "HTTP/1.0 500 x\r\n\r\nRunning as a leader",
            "HTTP/1.0 502 x\r\n\r\n",
            "HTTP/1.0 200 OK\r\n\r\nAccepted, I think",
            "HTTP/1.0 201 x\r\n\r\nAccepted",
        ] {
            let rejecting = target("no", server(Some(rejection)).await);
            assert_eq!(failsafe_check(&[silent.clone(), accepting.clone(), rejecting], long).await, None);
        }
        assert_eq!(failsafe_check(&[silent, accepting.clone()], Duration::from_millis(500)).await, None);
        assert_eq!(failsafe_check(&[accepting, target("bad", "nonsense".to_owned())], long).await, None);
    }

    /// Patroni's agents read these fields.
    #[tokio::test]
    async fn failsafe_request_uses_patroni_field_names() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peer = target("b", format!("http://{}/patroni", listener.local_addr().unwrap()));
        let received = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let (mut text, mut part) = (String::new(), [0; 1024]);
            while !text.ends_with('}') {
                let length = stream.read(&mut part).await.unwrap();
                text.push_str(std::str::from_utf8(&part[..length]).unwrap());
            }
            stream.write_all(ACCEPTED.as_bytes()).await.unwrap();
            text
        });
        assert!(failsafe_check(&[peer], Duration::from_secs(10)).await.is_some());
        let received = received.await.unwrap();
        let (head, body) = received.split_once("\r\n\r\n").unwrap();
        assert!(head.starts_with("POST /failsafe HTTP/1.1\r\n") && head.to_lowercase().contains("content-length: "), "{head}");
        let expected = json!({
            "name": "a", "conn_url": "postgres://a:5432/postgres", "api_url": "http://a:8008/patroni", "slots": {"a": 7},
        });
        assert_eq!(serde_json::from_str::<Value>(body).unwrap(), expected);
    }

    /// The first connection breaks, and the second one responds only after the minimum timeout.
    ///
    /// Must hold: X7, case 97
    #[tokio::test]
    async fn failsafe_request_is_retried_with_remaining_time() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let slow = target("slow", format!("http://{}/patroni", listener.local_addr().unwrap()));
        tokio::spawn(async move {
            // The first connection breaks.
            drop(listener.accept().await);
            while let Ok((mut stream, _)) = listener.accept().await {
                let _ = stream.read(&mut [0; 1024]).await;
                tokio::time::sleep(MIN_FAILSAFE_TIMEOUT + Duration::from_millis(500)).await;
                let _ = stream.write_all(ACCEPTED.as_bytes()).await;
            }
        });
        assert!(failsafe_check(&[slow], Duration::from_secs(30)).await.is_some());
    }

    /// Must hold: case 16
    #[tokio::test]
    async fn any_http_response_counts_as_alive() {
        let peers = HttpPeers::new(HttpClientSettings::default().client().unwrap());
        let (long, short) = (Deadline::after(Duration::from_secs(60)), Deadline::after(Duration::from_millis(300)));
        assert!(peers.is_alive(&server(Some("HTTP/1.0 503 no\r\n\r\n")).await, long).await);
        assert!(!peers.is_alive(&server(None).await, short).await);
        assert!(!peers.is_alive("", long).await);
    }

    async fn responder(body: &Value) -> PeerTarget {
        target("a", server(Some(format!("HTTP/1.0 200 OK\r\n\r\n{body}").leak())).await)
    }

    #[tokio::test]
    async fn only_agent_with_same_identity_is_duplicate() {
        let peers = HttpPeers::new(HttpClientSettings::default().client().unwrap());
        for (status, expected) in [
            (json!({"patroni": {"scope": "s", "name": "a"}, "database_system_identifier": "1"}), true),
            (json!({"patroni": {"scope": "s", "name": "a"}}), true),
            (json!({"patroni": {"scope": "s"}}), true),
            (json!({"patroni": {"scope": "s", "name": "b"}}), false),
            (json!({"patroni": {"scope": "t", "name": "a"}}), false),
            (json!({"patroni": {"scope": "s", "name": "a"}, "database_system_identifier": "2"}), false),
            (json!("a web server"), false),
        ] {
            let found = peers.is_running(&responder(&status).await, "s", Some("1"), Deadline::after(Duration::from_secs(60))).await;
            assert_eq!(found, expected, "{status}");
        }
    }

    #[tokio::test]
    async fn standby_at_another_members_address_is_ignored() {
        let peers = HttpPeers::new(HttpClientSettings::default().client().unwrap());
        for (name, position, counts) in [("a", "replayed_location", true), ("b", "replayed_location", false), ("b", "location", true)] {
            let peer = responder(&json!({"patroni": {"name": name}, "xlog": {position: 5}})).await;
            let responses = peers.poll(&[peer], Deadline::after(Duration::from_secs(60))).await;
            assert_eq!(responses[0].1 != PeerAnswer::Unreachable, counts, "{name} {position}");
        }
    }
}
