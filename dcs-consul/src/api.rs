//! Typed requests to Consul's HTTP API.
//!
//! These rules protect the data and the lock:
//!
//! - An absent key is a 404 *with* `X-Consul-Index`. Without it the response may be a proxy's error page, not an empty cluster.
//! - An expired session is a 404 with Consul's own message. Any other 404 is an error.
//! - `recurse` is present or absent; `recurse=false` would mean true.
//! - Only the per-step results prove that a transaction was applied. A proxy's JSON with status 200 must not count as a won lock.
//! - A rejected transaction states why. A failed condition is a result; anything else is an error.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use dcs_core::model::{HandleId, Revision};
use dcs_core::{Deadline, Entry};
use reqwest::Method;
use serde::{Deserialize, Serialize};

use crate::client::{Client, Request, Response, encode_segment, without_slash};
use crate::config::Mode;
use crate::error::{Class, Failure};

/// Consul's default size limit for a transaction body (`limits.txn_max_req_len`).
const MAX_TRANSACTION_BYTES: usize = 512 << 10;

/// A key-value pair in a Consul response.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Pair {
    key: String,
    /// Base64; null if empty.
    value: Option<String>,
    modify_index: u64,
    session: Option<String>,
}

impl Pair {
    fn entry(self) -> Result<Entry, Failure> {
        let value = BASE64.decode(self.value.unwrap_or_default()).map_err(Failure::malformed)?;
        Ok(Entry {
            key: format!("/{}", self.key),
            value,
            revision: Revision::from(self.modify_index),
            handle: self.session.filter(|session| !session.is_empty()).map(HandleId::new),
        })
    }
}

/// The keys under a prefix, with the index of the response.
#[derive(Debug)]
pub(crate) struct Listing {
    pub(crate) entries: Vec<Entry>,
    /// The value of `X-Consul-Index`, or zero if the header is missing.
    pub(crate) index: u64,
    /// Whether the responding server has no known Raft leader.
    pub(crate) leaderless: bool,
}

/// One step of a transaction.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Step<'a> {
    /// Requires that the key does not exist.
    Absent(&'a str),
    /// Requires that the key exists with this index.
    Unchanged(&'a str, u64),
    /// Requires that the key exists.
    Exists(&'a str),
    /// Writes a key unconditionally.
    Set(&'a str, &'a [u8]),
    /// Writes a key that has this index. Consul keeps the index if nothing changes, so the write always changes the key's otherwise unused
    /// flags. A second write for the same index is then rejected.
    Replace(&'a str, &'a [u8], u64),
    /// Deletes a key if it exists.
    Delete(&'a str),
    /// Writes a key bound to a session, unless another session holds it.
    Lock(&'a str, &'a [u8], &'a str),
}

#[derive(Serialize)]
struct Operation<'a> {
    #[serde(rename = "KV")]
    kv: Verb<'a>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Verb<'a> {
    verb: &'static str,
    key: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    index: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    flags: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    session: Option<&'a str>,
}

impl<'a> From<&Step<'a>> for Operation<'a> {
    fn from(step: &Step<'a>) -> Self {
        let plain = |verb, key| Verb { verb, key: without_slash(key), value: None, index: None, flags: None, session: None };
        let encoded = |value| Some(BASE64.encode(value));
        let kv = match *step {
            Step::Absent(key) => plain("check-not-exists", key),
            Step::Unchanged(key, index) => Verb { index: Some(index), ..plain("check-index", key) },
            Step::Exists(key) => plain("get", key),
            Step::Set(key, value) => Verb { value: encoded(value), ..plain("set", key) },
            Step::Replace(key, value, index) => Verb { value: encoded(value), flags: Some(index), ..plain("set", key) },
            Step::Delete(key) => plain("delete", key),
            Step::Lock(key, value, session) => Verb { value: encoded(value), session: Some(session), ..plain("lock", key) },
        };
        Self { kv }
    }
}

/// The result that Consul must return for an applied step.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ExpectedResult {
    key: String,
    /// For a lock step, the session that must hold the key afterwards.
    session: Option<String>,
}

impl ExpectedResult {
    /// Returns `None` for steps that leave no key, because Consul returns no result for them.
    fn of(step: &Step<'_>) -> Option<Self> {
        let (key, session) = match *step {
            Step::Absent(_) | Step::Delete(_) => return None,
            Step::Unchanged(key, _) | Step::Exists(key) | Step::Set(key, _) | Step::Replace(key, ..) => (key, None),
            Step::Lock(key, _, session) => (key, Some(session.to_owned())),
        };
        Some(Self { key: without_slash(key).to_owned(), session })
    }

    fn matches(&self, pair: &Pair) -> bool {
        let bound = self.session.is_none() || self.session == pair.session;
        bound && self.key == pair.key && pair.modify_index > 0
    }
}

/// A serialized transaction. Consul applies its steps atomically.
#[derive(Clone, Debug)]
pub(crate) struct Transaction {
    body: Vec<u8>,
    deletes: bool,
    /// The expected results, in step order.
    expected_results: Vec<ExpectedResult>,
}

impl Transaction {
    pub(crate) fn of(steps: &[Step<'_>]) -> Result<Self, Failure> {
        let operations: Vec<Operation<'_>> = steps.iter().map(Operation::from).collect();
        let body = serde_json::to_vec(&operations).map_err(Failure::settings)?;
        let expected_results = steps.iter().filter_map(ExpectedResult::of).collect();
        Ok(Self { body, deletes: matches!(steps.last(), Some(Step::Delete(_))), expected_results })
    }

    /// Whether the last step deletes a key.
    pub(crate) fn deletes(&self) -> bool {
        self.deletes
    }

    /// Whether the body exceeds Consul's limit. Values are base64-encoded, so a value that is valid for a plain write may not fit.
    pub(crate) fn is_too_large(&self) -> bool {
        self.body.len() > MAX_TRANSACTION_BYTES
    }
}

/// The outcome of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TxnOutcome {
    /// Every step was applied. Holds the new index of the written key or, for a deletion, the key's last index.
    Applied(u64),
    /// Rolled back: a key unexpectedly existed, had another index, or was held by another session.
    Differs,
    /// Rolled back: a required key did not exist.
    Missing,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TransactionResponse {
    results: Option<Vec<TransactionResult>>,
    errors: Option<Vec<TransactionError>>,
}

#[derive(Deserialize)]
struct TransactionResult {
    #[serde(rename = "KV")]
    kv: Option<Pair>,
}

impl TransactionResponse {
    /// Returns the index of the last result, or `None` if there are errors or the results do not match `expected_results` exactly.
    fn verified_index(&self, expected_results: &[ExpectedResult]) -> Option<u64> {
        let results = self.results.as_deref().unwrap_or_default();
        let errors = self.errors.as_deref().unwrap_or_default();
        let is_match =
            |(expected, result): (&ExpectedResult, &TransactionResult)| result.kv.as_ref().is_some_and(|pair| expected.matches(pair));
        if !errors.is_empty() || results.len() != expected_results.len() || !expected_results.iter().zip(results).all(is_match) {
            return None;
        }
        Some(results.last()?.kv.as_ref()?.modify_index)
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TransactionError {
    what: String,
}

/// Consul's messages for a failed condition, unchanged since 0.7.
const CONDITIONS: &[(&str, TxnOutcome)] = &[
    ("failed index check for key", TxnOutcome::Differs),
    ("lock is already held", TxnOutcome::Differs),
    ("doesn't exist", TxnOutcome::Missing),
    ("exists", TxnOutcome::Differs),
];

fn classify_rejection(what: &str) -> Result<TxnOutcome, Failure> {
    // Match only the text after the quoted key name, because the name can contain anything.
    let tail = what.rsplit('"').next().unwrap_or_default();
    let condition = CONDITIONS.iter().find(|(pattern, _)| tail.contains(pattern) || what.starts_with(pattern));
    condition.map_or_else(|| Err(Failure::rolled_back(what)), |(_, outcome)| Ok(*outcome))
}

/// Parses a transaction response. A 200 counts as applied only if its results match `expected_results`.
fn parse_outcome(response: &Response, expected_results: &[ExpectedResult]) -> Result<TxnOutcome, Failure> {
    match response.status {
        200 => {
            let index = response.json::<TransactionResponse>()?.verified_index(expected_results);
            let mismatch = || Failure::malformed(format!("the response does not list the transaction's results: `{}`", response.excerpt()));
            index.map(TxnOutcome::Applied).ok_or_else(mismatch)
        }
        409 => {
            let refused = response.json::<TransactionResponse>().ok().and_then(|response| response.errors).unwrap_or_default();
            // Consul lists every failed step. Conditions come first in a transaction, so the first error is the cause.
            refused.first().map_or_else(|| Err(response.failure()), |error| classify_rejection(&error.what))
        }
        _ => Err(response.failure()),
    }
}

/// The result of a session renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeepaliveResult {
    Alive,
    Gone,
}

/// The body of a session creation request.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct NewSession<'a> {
    pub(crate) name: &'a str,
    /// Always sent, because Consul otherwise ties the session to the node's health check.
    pub(crate) checks: &'a [String],
    pub(crate) lock_delay: &'static str,
    pub(crate) behavior: &'static str,
    #[serde(rename = "TTL")]
    pub(crate) ttl: String,
}

#[derive(Deserialize)]
struct SessionId {
    #[serde(rename = "ID")]
    id: String,
}

/// The body of a service registration request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Service {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) address: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) port: Option<u16>,
    pub(crate) tags: Vec<String>,
    pub(crate) check: HealthCheck,
}

/// The HTTP health check that Consul runs for a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct HealthCheck {
    #[serde(rename = "HTTP")]
    pub(crate) http: String,
    pub(crate) interval: String,
    pub(crate) deregister_critical_service_after: String,
    #[serde(rename = "TLSServerName", skip_serializing_if = "Option::is_none")]
    pub(crate) tls_server_name: Option<String>,
}

fn ok(response: Response) -> Result<Response, Failure> {
    if response.status == 200 { Ok(response) } else { Err(response.failure()) }
}

/// Parses the key-value pairs in a response. The list is empty if the key or prefix does not exist.
fn pairs(response: &Response) -> Result<Vec<Entry>, Failure> {
    match response.status {
        200 => response.json::<Vec<Pair>>()?.into_iter().map(Pair::entry).collect(),
        404 if response.index.is_some() => Ok(Vec::new()),
        _ => Err(response.failure()),
    }
}

impl Client {
    /// Reads all keys under `prefix`.
    pub(crate) async fn list(&self, prefix: &str, mode: Mode, deadline: Deadline) -> Result<Listing, Failure> {
        let request = Request::of_key(Method::GET, prefix).flag("recurse").mode(mode);
        self.listing(request, deadline).await
    }

    /// Reads all keys under `prefix` with a blocking query, which returns on a change after `index` or when `wait` has elapsed.
    pub(crate) async fn list_after(
        &self,
        prefix: &str,
        mode: Mode,
        index: u64,
        wait: Duration,
        deadline: Deadline,
    ) -> Result<Listing, Failure> {
        let request = Request::of_key(Method::GET, prefix).flag("recurse").mode(mode);
        self.listing(request.blocking(index, wait), deadline).await
    }

    async fn listing(&self, request: Request, deadline: Deadline) -> Result<Listing, Failure> {
        let response = self.call(request, deadline).await?;
        let entries = pairs(&response)?;
        Ok(Listing { entries, index: response.index.unwrap_or_default(), leaderless: response.leaderless })
    }

    /// Reads one key.
    pub(crate) async fn key(&self, key: &str, mode: Mode, deadline: Deadline) -> Result<Option<Entry>, Failure> {
        let response = self.call(Request::of_key(Method::GET, key).mode(mode), deadline).await?;
        Ok(pairs(&response)?.into_iter().next())
    }

    /// Returns the index of the last change to any key, which Consul reports when a missing key is read. `None` if it reports none.
    pub(crate) async fn table_index(&self, prefix: &str, deadline: Deadline) -> Result<Option<u64>, Failure> {
        let request = Request::of_key(Method::GET, &format!("{prefix}no-such-key")).mode(Mode::Consistent);
        let response = self.call(request, deadline).await?;
        Ok(if pairs(&response)?.is_empty() { response.index } else { None })
    }

    /// Executes a transaction atomically.
    pub(crate) async fn transact(&self, transaction: Transaction, deadline: Deadline) -> Result<TxnOutcome, Failure> {
        let response = self.call(Request::put("txn").with_body(transaction.body), deadline).await?;
        parse_outcome(&response, &transaction.expected_results)
    }

    /// Writes a value too large for a transaction. `expected` makes the write conditional on that index; zero requires an absent key.
    pub(crate) async fn put(&self, key: &str, value: &[u8], expected: Option<u64>, deadline: Deadline) -> Result<bool, Failure> {
        let request = Request::of_key(Method::PUT, key).with_body(value.to_vec());
        let request = match expected.map(|index| index.to_string()) {
            Some(index) => request.parameter("cas", &index).parameter("flags", &index),
            None => request,
        };
        ok(self.call(request, deadline).await?)?.json()
    }

    /// Deletes all keys under `prefix`.
    pub(crate) async fn delete_under(&self, prefix: &str, deadline: Deadline) -> Result<(), Failure> {
        let response = ok(self.call(Request::of_key(Method::DELETE, prefix).flag("recurse"), deadline).await?)?;
        match response.json()? {
            true => Ok(()),
            false => Err(response.failure()),
        }
    }

    /// Creates a session and returns its ID.
    pub(crate) async fn create_session(&self, session: &NewSession<'_>, deadline: Deadline) -> Result<String, Failure> {
        let body = serde_json::to_vec(session).map_err(Failure::settings)?;
        let response = ok(self.call(Request::put("session/create").with_body(body), deadline).await?)?;
        Ok(response.json::<SessionId>()?.id)
    }

    /// Renews a session.
    pub(crate) async fn renew_session(&self, id: &str, deadline: Deadline) -> Result<KeepaliveResult, Failure> {
        let response = self.call(Request::put(&format!("session/renew/{}", encode_segment(id))), deadline).await?;
        match response.status {
            200 => match response.json::<Vec<SessionId>>()?.first() {
                Some(session) if session.id == id => Ok(KeepaliveResult::Alive),
                _ => Err(Failure::malformed(format!("the renewal response does not contain session {id}"))),
            },
            404 if response.text().contains(&format!("Session id '{id}' not found")) => Ok(KeepaliveResult::Gone),
            _ => Err(response.failure()),
        }
    }

    /// Returns the Consul agent's configured minimum session TTL, as a string or in nanoseconds.
    pub(crate) async fn min_session_ttl(&self, deadline: Deadline) -> Result<serde_json::Value, Failure> {
        let response = ok(self.call_agent(Request::get("agent/self"), deadline).await?)?.json::<serde_json::Value>()?;
        let of = |section: &str| response.get(section)?.get("SessionTTLMin").cloned();
        Ok(of("Config").or_else(|| of("DebugConfig")).unwrap_or_default())
    }

    /// Registers a service with the agent, or updates it.
    pub(crate) async fn register(&self, service: &Service, deadline: Deadline) -> Result<(), Failure> {
        let body = serde_json::to_vec(service).map_err(Failure::settings)?;
        ok(self.call_agent(Request::put("agent/service/register").with_body(body), deadline).await?).map(drop)
    }

    /// Deregisters a service from the Consul agent. An unknown service is not an error.
    pub(crate) async fn deregister(&self, id: &str, deadline: Deadline) -> Result<(), Failure> {
        let response = self.call_agent(Request::put(&format!("agent/service/deregister/{}", encode_segment(id))), deadline).await?;
        // With ACLs enabled, the agent looks up the service to check permissions, and rejects an unknown ID.
        if response.status != 200 && response.text().contains("Unknown service") {
            return Ok(());
        }
        ok(response).map(drop)
    }
}

/// Whether the request failed because the session no longer exists.
pub(crate) fn is_session_gone(failure: &Failure) -> bool {
    failure.class == Class::SessionGone
}

#[cfg(test)]
mod tests {
    use dcs_core::Fate;

    use super::*;

    /// The messages are those of Consul 1.8.7.
    #[test]
    fn failed_conditions_are_distinguished_from_other_rejections() {
        let cases = [
            (r#"key "service/demo/leader" exists"#, Some(TxnOutcome::Differs)),
            (r#"failed index check for key "service/demo/leader", current modify index 8 != 5"#, Some(TxnOutcome::Differs)),
            (r#"failed to lock key "service/demo/leader", lock is already held"#, Some(TxnOutcome::Differs)),
            (r#"failed to check index, key "service/demo/leader" doesn't exist"#, Some(TxnOutcome::Missing)),
            (r#"key "service/demo/leader" doesn't exist"#, Some(TxnOutcome::Missing)),
            (r#"failed to lock key "service/demo/leader" due to lock delay"#, None),
            (r#"invalid session "aaaaaaaa-0000-0000-0000-000000000000""#, None),
            ("Permission denied", None),
            (r#"failed to write key "what exists", disk full"#, None),
        ];
        for (what, expected) in cases {
            match (classify_rejection(what), expected) {
                (Ok(outcome), Some(expected)) => assert_eq!(outcome, expected, "{what}"),
                (Err(failure), None) => assert_eq!(failure.fate, Fate::NotApplied, "{what}"),
                (outcome, _) => panic!("{what}: {outcome:?}"),
            }
        }
    }

    #[test]
    fn transaction_serializes_to_consul_json_format() {
        let steps = [Step::Unchanged("/a/leader", 7), Step::Delete("/a/leader"), Step::Lock("/a/leader", b"x", "id")];
        let text = String::from_utf8(Transaction::of(&steps).unwrap().body).unwrap();
        let expected = r#"[{"KV":{"Verb":"check-index","Key":"a/leader","Index":7}},{"KV":{"Verb":"delete","Key":"a/leader"}},{"KV":{"Verb":"lock","Key":"a/leader","Value":"eA==","Session":"id"}}]"#;
        assert_eq!(text, expected);
    }

    fn response(status: u16, index: Option<u64>, body: &str) -> Response {
        Response { status, index, leaderless: false, body: body.into() }
    }

    /// Formats a step result in the same way as Consul 1.8.7.
    fn step_result(key: &str, index: u64, session: &str) -> String {
        let session = if session.is_empty() { String::new() } else { format!(r#""Session":"{session}","#) };
        format!(r#"{{"KV":{{"LockIndex":1,"Key":"{key}","Flags":0,"Value":null,{session}"CreateIndex":3,"ModifyIndex":{index}}}}}"#)
    }

    fn parse_results(steps: &[Step<'_>], results: &[String]) -> Result<TxnOutcome, Failure> {
        let body = format!(r#"{{"Results":[{}],"Errors":null}}"#, results.join(","));
        parse_outcome(&response(200, None, &body), &Transaction::of(steps).unwrap().expected_results)
    }

    #[test]
    fn applied_transaction_requires_every_step_result() {
        const KEY: &str = "/a/leader";
        let lock = Step::Lock(KEY, b"x", "ours");
        let (plain, bound) = (|index| step_result("a/leader", index, ""), |index| step_result("a/leader", index, "ours"));
        let cases: [(&[Step<'_>], Vec<String>, u64); 8] = [
            (&[Step::Set(KEY, b"x")], vec![plain(9)], 9),
            (&[Step::Absent(KEY), Step::Set(KEY, b"x")], vec![plain(9)], 9),
            (&[Step::Unchanged(KEY, 7), Step::Set(KEY, b"x")], vec![plain(7), plain(9)], 9),
            (&[Step::Absent(KEY), lock], vec![bound(9)], 9),
            (&[Step::Unchanged(KEY, 7), lock], vec![bound(7), bound(7)], 7),
            (&[Step::Unchanged(KEY, 7), Step::Delete(KEY), lock], vec![step_result("a/leader", 7, "theirs"), bound(9)], 9),
            (&[Step::Unchanged(KEY, 7), Step::Delete(KEY)], vec![plain(7)], 7),
            (&[Step::Exists(KEY), Step::Delete(KEY)], vec![plain(7)], 7),
        ];
        for (steps, results, index) in cases {
            assert_eq!(parse_results(steps, &results).unwrap(), TxnOutcome::Applied(index), "{steps:?}");
            for fewer in 0..results.len() {
                let failure = parse_results(steps, &results[..fewer]).unwrap_err();
                assert_eq!((failure.class, failure.fate), (Class::Malformed, Fate::Unknown), "{steps:?}, {fewer} results");
            }
        }
    }

    /// A 200 response whose results do not match the steps must not count as an applied transaction.
    #[test]
    fn status_200_without_matching_results_is_malformed() {
        let steps = [Step::Unchanged("/a/leader", 7), Step::Lock("/a/leader", b"x", "ours")];
        let ours = step_result("a/leader", 7, "ours");
        let bodies = [
            "{}".to_owned(),
            r#"{"error":"blocked"}"#.to_owned(),
            r#"{"Results":null,"Errors":null}"#.to_owned(),
            r#"{"Results":[{},{}],"Errors":null}"#.to_owned(),
            format!(r#"{{"Results":[{ours},{}],"Errors":null}}"#, step_result("a/leader", 7, "theirs")),
            format!(r#"{{"Results":[{ours},{}],"Errors":null}}"#, step_result("a/leader", 7, "")),
            format!(r#"{{"Results":[{ours},{}],"Errors":null}}"#, step_result("a/other", 7, "ours")),
            format!(r#"{{"Results":[{ours},{}],"Errors":null}}"#, step_result("a/leader", 0, "ours")),
            format!(r#"{{"Results":[{ours},{ours},{ours}],"Errors":null}}"#),
            format!(r#"{{"Results":[{ours},{ours}],"Errors":[{{"OpIndex":0,"What":"something new"}}]}}"#),
        ];
        let expected_results = Transaction::of(&steps).unwrap().expected_results;
        for body in bodies {
            let failure = parse_outcome(&response(200, Some(9), &body), &expected_results).unwrap_err();
            assert_eq!((failure.class, failure.fate), (Class::Malformed, Fate::Unknown), "{body}");
            assert!(failure.cause.to_string().contains("does not list"), "{body}: {}", failure.cause);
        }
        assert!(parse_results(&[Step::Delete("/a/leader")], &[]).is_err(), "nothing shows that it was carried out");
    }

    #[test]
    fn error_page_is_not_treated_as_absent_key() {
        assert_eq!(pairs(&response(404, Some(9), "")).unwrap(), []);
        assert!(pairs(&response(404, None, "<html>Not Found</html>")).is_err());
        assert!(pairs(&response(200, None, "<html>Log in</html>")).is_err());
        let body = r#"[{"LockIndex":0,"Key":"t/a","Flags":0,"Value":null,"CreateIndex":26,"ModifyIndex":26}]"#;
        let entry = Entry { key: "/t/a".to_owned(), value: Vec::new(), revision: 26_u64.into(), handle: None };
        assert_eq!(pairs(&response(200, Some(26), body)).unwrap(), [entry]);
    }
}
