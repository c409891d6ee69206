//! Tests the thresholds, and the cases that no supported server can produce. The scenarios cover the other findings on real clusters.

use std::cell::RefCell;
use std::future::{pending, ready};
use std::path::Path;
use std::time::Duration;

use ha_engine::decide::forecast::targets;
use ha_engine::decide::observation::PeerTarget;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::Severity::{Critical, Info, Warning};
use super::node::{certificate, disk};
use super::{Survey, assess};
use crate::certificates::Certificate;
use crate::ctl::testing::{DEMO, view};

#[test]
fn disk_is_low_below_ten_percent_available() {
    for (used, available, expected) in
        [(90, 10, None), (91, 9, Some(Warning)), (98, 2, Some(Critical)), (0, 0, None), (u64::MAX, u64::MAX, None)]
    {
        assert_eq!(disk(Path::new("/d"), used, available).map(|finding| finding.severity), expected, "{used} {available}");
    }
}

#[test]
fn expiry_warning_period_depends_on_certificate_lifetime() {
    const HOUR: i64 = 3600;
    let cases = [(24, 7, None), (24, 5, Some(Warning)), (8760, 721, None), (8760, 719, Some(Warning)), (8760, 0, Some(Critical))];
    for (lifetime, left, expected) in cases {
        let file = Certificate { path: "c.pem".into(), validity: Ok(0..lifetime * HOUR), in_use: None };
        assert_eq!(certificate(&file, "demo", (lifetime - left) * HOUR).map(|finding| finding.severity), expected, "{lifetime} {left}");
    }
}

#[test]
fn old_certificate_is_checked_until_new_file_is_loaded() {
    for (in_use, now, expected) in [
        (None, 200, None),
        (Some(0..100), 10, Some(("certificate.unloaded", Warning))),
        (Some(0..100), 200, Some(("certificate.expiry", Critical))),
    ] {
        let finding = certificate(&Certificate { path: "c.pem".into(), validity: Ok(0..1000), in_use }, "demo", now);
        assert_eq!(finding.as_ref().map(|finding| (finding.code.as_str(), finding.severity)), expected);
        assert!(finding.is_none_or(|finding| finding.fix.starts_with("reload")));
    }
}

/// Patroni sends no diagnostics, so its members are evaluated from their status alone.
#[tokio::test(start_paused = true)]
async fn patroni_members_and_bad_responses_yield_findings() {
    let get = async |url: String| match url.split('/').nth(2) {
        Some("pg0:8008") => Ok((200, json!({"state": "running", "role": "primary", "xlog": {"location": 67_171_424}}).to_string())),
        Some("pg1:8008") => {
            let xlog = json!({"received_location": 67_171_400, "replayed_location": 67_171_400});
            let status =
                json!({"state": "running", "role": "replica", "replication_state": "streaming", "server_version": 120_020, "xlog": xlog});
            Ok((200, status.to_string()))
        }
        _ => pending().await,
    };
    let report = assess(&Survey::take("demo", ready(Ok(view(&DEMO))), pending(), get).await, Vec::new(), jiff::Timestamp::UNIX_EPOCH);
    let found: Vec<_> =
        report.findings.iter().map(|it| (it.severity, it.code.as_str(), it.member.as_deref().unwrap_or_default())).collect();
    let expected = [
        (Warning, "member.unreachable", "pg2"),
        (Info, "member.patroni", "pg0"),
        (Info, "migration.blocked", "pg1"),
        (Info, "member.patroni", "pg1"),
    ];
    assert_eq!(found, expected);
    assert_eq!(
        (report.failover.successor.as_deref(), report.failover.loss, report.failover.lag_bytes),
        (Some("pg1"), super::Loss::Possible, Some(24))
    );

    for body in ["", "[]", "null", r#"{"state": 1, "xlog": [], "quorate": 2, "pending_restart": true, "pending_restart_reason": {"a": 1}}"#]
    {
        let survey = Survey::take("demo", ready(Ok(view(&DEMO))), pending(), async |_| Ok((200, body.to_owned()))).await;
        assert_eq!(assess(&survey, Vec::new(), jiff::Timestamp::UNIX_EPOCH).status, "critical", "{body}");
    }
}

#[tokio::test(start_paused = true)]
async fn known_members_are_probed_during_store_read() {
    // The local agent has not seen pg2 yet, and remembers a member that no longer responds.
    let mut known = targets(&view(&DEMO));
    known.retain(|member| member.name != "pg2");
    known.push(PeerTarget { name: "gone".into(), api_url: "http://gone:8008/patroni".to_owned() });
    let (began, requests) = (Instant::now(), RefCell::new(Vec::new()));
    let get = async |url: String| {
        requests.borrow_mut().push(format!("{} {url}", began.elapsed().as_secs()));
        if url.contains("gone") { pending().await } else { Ok((200, "{}".to_owned())) }
    };
    let load = async {
        sleep(Duration::from_secs(1)).await;
        Ok(view(&DEMO))
    };
    Survey::take("demo", load, ready(known), get).await;
    assert_eq!(began.elapsed().as_secs(), 1, "the survey waited for a member that the store does not list");
    let mut requests = requests.take();
    requests.sort();
    let expected = [
        "0 http://gone:8008/diagnostics",
        "0 http://pg0:8008/diagnostics",
        "0 http://pg1:8008/diagnostics",
        "1 http://pg0:8008/patroni",
        "1 http://pg1:8008/patroni",
        "1 http://pg2:8008/diagnostics",
        "1 http://pg2:8008/patroni",
    ];
    assert_eq!(requests, expected);
}

/// The store responds while the request for the known members is still initializing the shared HTTP client.
#[tokio::test(start_paused = true)]
async fn unfinished_member_lookup_does_not_block_survey() {
    let client = tokio::sync::OnceCell::new();
    let connect = async || *client.get_or_init(|| sleep(Duration::from_millis(200))).await;
    let known = async {
        connect().await;
        Vec::new()
    };
    let load = async {
        sleep(Duration::from_millis(100)).await;
        Ok(view(&DEMO))
    };
    let get = async |_| {
        connect().await;
        Ok((200, "{}".to_owned()))
    };
    let survey = Survey::take("demo", load, known, get).await;
    assert_eq!(survey.statuses.0.iter().filter(|(_, status)| status.is_ok()).count(), 3, "{survey:?}");
}

#[tokio::test(start_paused = true)]
async fn finding_includes_leaders_sync_exclusion_reason() {
    let mut view = view(&[&DEMO[..], &[("config", r#"{"synchronous_mode":true}"#), ("sync", r#"{"leader":"pg0"}"#)]].concat());
    view.members[0].record.other.insert("sync_excluded".to_owned(), json!({"pg1": "name_in_use"}));
    let status = json!({"state": "running", "role": "replica", "xlog": {"received_location": 67_171_424}});
    let survey = Survey::take("demo", ready(Ok(view)), pending(), async |_| Ok((200, status.to_string()))).await;
    let findings = assess(&survey, Vec::new(), jiff::Timestamp::UNIX_EPOCH).findings;
    let finding = findings.iter().find(|it| it.code == "failover.excluded" && it.member.as_deref() == Some("pg1")).unwrap();
    assert!(finding.severity == Warning && format!("{finding:?}").contains("application_name"), "{finding:?}");
}

#[tokio::test(start_paused = true)]
async fn expired_certificate_changes_fix_for_unreachable_store() {
    let expired = certificate(&Certificate { path: "admin.crt".into(), validity: Ok(0..1), in_use: None }, "demo", 2);
    for (error, own, is_renewal) in [
        ("TLS failed: invalid peer certificate: certificate expired: verification time 2 (UNIX)", None, true),
        ("TLS failed: received fatal alert: CertificateExpired", None, true),
        ("connection reset", expired, true),
        ("connection reset", None, false),
    ] {
        let survey = Survey::take("demo", ready(Err(error.to_owned())), ready(Vec::new()), async |_| pending().await).await;
        let findings = assess(&survey, Vec::from_iter(own), jiff::Timestamp::UNIX_EPOCH).findings;
        let fix = &findings.iter().find(|finding| finding.code == "store.unreachable").unwrap().fix;
        assert_eq!(fix.contains("`quorate init demo --renew`"), is_renewal, "{error}: {fix}");
        assert_eq!(fix.contains("restore a majority"), !is_renewal, "{error}: {fix}");
    }
}

#[cfg(feature = "raft")]
#[tokio::test(start_paused = true)]
async fn full_disk_changes_fix_for_unreachable_store() {
    for (error, is_full) in [(Some("No space left on device (os error 28)"), true), (Some("I/O error (os error 5)"), false), (None, false)]
    {
        let survey = Survey::take("demo", ready(Err("no majority".to_owned())), ready(Vec::new()), async |_| pending().await).await;
        let mut report = assess(&survey, Vec::new(), jiff::Timestamp::UNIX_EPOCH);
        report.add_storage_errors(&Vec::from_iter(error.map(|error| ("a:2222".to_owned(), error.to_owned()))));
        let finding = |code: &str| report.findings.iter().find(|finding| finding.code == code);
        assert_eq!(finding("store.alarm").map(|alarm| alarm.fix.contains("reserve_file")), error.map(|_| is_full), "{report:?}");
        assert_eq!(finding("store.unreachable").unwrap().fix.contains("restore a majority"), !is_full, "{report:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn takeover_time_is_reported_only_without_replay_backlog() {
    const END: u64 = 67_171_424;
    // Each row names the member that starts 500 kB behind, and the bytes that it replays per millisecond. pg1 has received the most WAL.
    for (slow, speed, expected) in [("pg1", 10, None), ("pg1", 2000, Some(30)), ("pg2", 0, Some(30))] {
        let began = Instant::now();
        let get = async |url: String| {
            let received = if url.contains("pg2") { END - 1 } else { END };
            let progress = u64::try_from(began.elapsed().as_millis()).unwrap() * speed;
            let backlog = if url.contains(slow) { 500_000_u64.saturating_sub(progress) } else { 0 };
            let xlog = json!({"received_location": received, "replayed_location": received - backlog});
            let role = if url.contains("pg0") { "primary" } else { "replica" };
            Ok((200, json!({"state": "running", "role": role, "replication_state": "streaming", "xlog": xlog}).to_string()))
        };
        let survey = Survey::take("demo", ready(Ok(view(&DEMO))), pending(), get).await;
        let failover = assess(&survey, Vec::new(), jiff::Timestamp::UNIX_EPOCH).failover;
        assert_eq!((failover.successor.as_deref(), failover.within_seconds), (Some("pg1"), expected), "{slow} {speed}");
        assert_eq!(failover.summary.contains("within"), expected.is_some(), "{}", failover.summary);
        assert_eq!(failover.summary.contains("backlog"), expected.is_none(), "{}", failover.summary);
    }
}

/// Returns the number of tolerated host losses and the fix of `tolerance.data`, for `nodes` members on separate hosts. `sync` holds the
/// standbys and the quorum of `/sync`.
async fn tolerance(nodes: usize, voters: &[usize], config: &str, sync: (&str, u64), down: &str) -> (usize, Option<String>) {
    let member = |number: usize| {
        let record = json!({"conn_url": format!("postgres://h{number}:5432/"), "api_url": format!("http://n{number}/patroni"), "site": if number < 2 { "east" } else { "west" }});
        (format!("members/n{number}"), record.to_string())
    };
    let members = Vec::from_iter((0..nodes).map(member));
    let sync = json!({"leader": "n0", "sync_standby": sync.0, "quorum": sync.1}).to_string();
    let mut keys = vec![("leader", "n0"), ("config", config), ("sync", &sync)];
    keys.extend(members.iter().map(|(key, value)| (key.as_str(), value.as_str())));
    let responding = Vec::from_iter(voters.iter().map(|host| format!("h{host}:2222")));
    let raft = json!({"leads": true, "votes": true, "total": voters.len(), "unreachable": [], "responding": responding});
    let get = async |url: String| match url.as_str() {
        _ if url.starts_with(&format!("http://{down}/")) => Err("down".to_owned()),
        "http://n0/diagnostics" => {
            let raft = (!voters.is_empty()).then_some(&raft);
            Ok((200, json!({"name": "n0", "time": "", "findings": [], "fenced": true, "raft": raft}).to_string()))
        }
        "http://n0/patroni" => Ok((200, json!({"state": "running", "role": "primary", "xlog": {"location": 9}}).to_string())),
        _ => Ok((200, json!({"state": "running", "role": "replica", "xlog": {"received_location": 9}}).to_string())),
    };
    let report = assess(&Survey::take("demo", ready(Ok(view(&keys))), pending(), get).await, Vec::new(), jiff::Timestamp::UNIX_EPOCH);
    let note = report.findings.iter().find(|finding| finding.code == "tolerance.data");
    (report.tolerance.unwrap().hosts, note.map(|note| note.fix.clone()))
}

#[tokio::test(start_paused = true)]
async fn tolerance_is_limited_by_both_store_and_standbys() {
    const ON: &str = r#"{"synchronous_mode": true}"#;
    const STRICT: &str = r#"{"synchronous_mode": true, "synchronous_mode_strict": true}"#;
    const SITES: &str = r#"{"synchronous_mode": true, "synchronous_mode_strict": true, "quorate": {"sync_second_site": true}}"#;
    const ONE: &str = r#"{"synchronous_mode": "quorum"}"#;
    const TWO: &str = r#"{"synchronous_mode": "quorum", "synchronous_node_count": 2}"#;
    const RAISE: Option<&str> = Some("quoratectl edit-config demo -s synchronous_mode=quorum -s synchronous_node_count=2");
    let (three, five, all) = (&[0, 1, 2][..], &[0, 1, 2, 3, 4][..], "n1,n2,n3,n4");
    for (case, nodes, voters, config, sync, down, expected, fix) in [
        ("three nodes", 3, three, ONE, ("n1,n2", 1), "", 1, None),
        ("a voter in /sync is down", 3, three, ONE, ("n1,n2", 1), "n2", 0, None),
        ("the voter that is down has left /sync", 3, three, ONE, ("n1", 0), "n2", 1, None),
        ("five nodes", 5, five, TWO, (all, 2), "", 2, None),
        ("five nodes at count 1", 5, five, ONE, (all, 3), "", 1, RAISE),
        ("five nodes in mode on", 5, five, ON, ("n1", 0), "", 1, RAISE),
        ("asynchronous", 5, five, "{}", ("", 0), "", 2, None),
        ("three witnesses", 2, five, ONE, ("n1", 0), "", 1, Some("add a standby")),
        ("a witness on the leader's host", 2, &[0, 1, 0], ONE, ("n1", 0), "", 0, None),
        ("strict mode without a spare", 2, three, STRICT, ("n1", 0), "", 0, None),
        ("strict mode", 3, three, STRICT, ("n1", 0), "", 1, None),
        ("one node in the second site", 3, three, SITES, ("n2", 0), "", 0, None),
        ("two nodes in each site", 4, three, SITES, ("n2", 0), "", 1, None),
        ("an external store", 3, &[], "{}", ("", 0), "", 2, None),
        ("maintenance mode", 3, &[], r#"{"pause": true}"#, ("", 0), "", 0, None),
    ] {
        let (hosts, note) = tolerance(nodes, voters, config, sync, down).await;
        assert_eq!((hosts, note.is_some()), (expected, fix.is_some()), "{case}: {note:?}");
        assert!(note.as_ref().zip(fix).is_none_or(|(note, fix)| note.contains(fix)), "{case}: {note:?}");
    }
}
