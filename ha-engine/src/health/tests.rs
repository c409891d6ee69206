use std::time::Duration;

use dcs_core::Moment;
use dcs_core::model::{Lsn, Role};
use serde_json::{Value, json};

use super::Level::{Degraded, Failed, Healthy};
use super::{Evidence, Health, PERIOD, Probe, Probes, Stage};
use crate::settings::HealthPolicy;

fn policy(settings: &Value) -> HealthPolicy {
    HealthPolicy::read(json!({"quorate": settings}).as_object().expect("an object"), Duration::from_secs(20)).0
}

fn at(round: u32) -> Moment {
    Moment::from_origin(PERIOD * round)
}

fn healthy_probes() -> Probes {
    Probes { postmaster: 1, position: Some(Lsn(1)), checkpointer: Some(2), ..Probes::default() }
}

/// A function that modifies the probes of a round, given the round's number.
type Symptom = fn(&mut Probes, u64);

/// Returns the verdict after one healthy round followed by `rounds` rounds with `symptom`.
fn verdict(settings: &Value, role: Role, rounds: u32, symptom: Symptom) -> Health {
    let mut evidence = Evidence::default();
    evidence.add(Some(healthy_probes()), role, at(0));
    for round in 1..=rounds {
        let mut probes = healthy_probes();
        symptom(&mut probes, round.into());
        evidence.add(Some(probes), role, at(round));
    }
    evidence.verdict(&policy(settings))
}

fn hang_query(probes: &mut Probes) {
    (probes.query, probes.position, probes.checkpointer) = (Probe::Silent, None, None);
}

#[test]
fn stall_fails_server_only_without_other_progress() {
    let refused = |probes: &mut Probes, _| probes.query = Probe::Error("too many clients".to_owned());
    let cases: [(&str, Role, Symptom, _); 26] = [
        ("idle", Role::Primary, |_, _| {}, Healthy),
        ("postmaster hangs", Role::Primary, |p, _| p.connection = Probe::Silent, Failed),
        ("postmaster hangs, clients commit", Role::Primary, |p, n| (p.connection, p.position) = (Probe::Silent, Some(Lsn(n))), Degraded),
        ("agent's backend hangs, clients commit", Role::Primary, |p, n| (p.query, p.wal_writes) = (Probe::Silent, Some(n)), Degraded),
        ("no WAL is written", Role::Primary, |p, _| (p.query, p.wal_writes) = (Probe::Silent, Some(1)), Failed),
        ("firewall", Role::Primary, |p, _| (p.query, p.connection, p.unblocked) = (Probe::Silent, Probe::Silent, true), Degraded),
        ("promotion waits", Role::Promoted, |p, _| p.unblocked = true, Degraded),
        ("shutdown waits", Role::Primary, |p, _| (p.stage, p.unblocked) = (Stage::Stopping, true), Degraded),
        ("connection storm", Role::Primary, |p, n| (p.connection, p.children) = (Probe::Silent, n), Degraded),
        ("backends hang", Role::Primary, |p, _| hang_query(p), Failed),
        ("CPU saturated", Role::Primary, |p, _| (p.query, p.busy) = (Probe::Silent, true), Degraded),
        ("login refused", Role::Primary, refused, Degraded),
        ("login hangs", Role::Primary, |p, n| p.query = if n == 1 { Probe::Error("lost".to_owned()) } else { Probe::Silent }, Degraded),
        ("storage hangs", Role::Primary, |p, _| p.storage = Probe::Silent, Failed),
        ("I/O saturated", Role::Primary, |p, n| (p.storage, p.backlog, p.device) = (Probe::Silent, true, n), Degraded),
        ("fsync slow, WAL advances", Role::Primary, |p, n| (p.storage, p.position) = (Probe::Silent, Some(Lsn(n))), Degraded),
        ("WAL stuck", Role::Primary, |p, _| p.backlog = true, Failed),
        ("WAL busy", Role::Primary, |p, n| (p.backlog, p.position) = (true, Some(Lsn(n + 1))), Healthy),
        ("replay stalled", Role::Replica, |p, _| p.backlog = true, Degraded),
        ("promotion stuck", Role::Promoted, |_, _| {}, Failed),
        ("promotion replays", Role::Promoted, |p, n| p.position = Some(Lsn(n)), Degraded),
        ("shutdown stuck", Role::Primary, |p, _| p.stage = Stage::Stopping, Failed),
        ("shutdown checkpoint", Role::Primary, |p, n| (p.stage, p.work) = (Stage::Stopping, n), Degraded),
        ("long recovery", Role::Primary, |p, _| (p.stage, p.query) = (Stage::Starting, Probe::Silent), Degraded),
        ("disk full", Role::Primary, |p, _| (p.storage, p.disk_full) = (Probe::Error("full".to_owned()), true), Degraded),
        ("crash loop", Role::Primary, |p, n| p.checkpointer = i32::try_from(n).ok(), Degraded),
    ];
    for (what, role, symptom, expected) in cases {
        let health = verdict(&json!({}), role, 30, symptom);
        assert_eq!((health.level(), health.evidence().is_empty()), (expected, expected == Healthy), "{what}: {health:?}");
        assert_ne!(verdict(&json!({}), role, 5, symptom).level(), Failed, "{what}: before hang_timeout");
        assert_ne!(verdict(&json!({"hang_timeout": 0}), role, 30, symptom).level(), Failed, "{what}: turned off");
    }
}

#[test]
fn full_disk_and_crash_loop_fail_primary_if_configured() {
    let full: Symptom = |p, _| (p.storage, p.disk_full) = (Probe::Error("full".to_owned()), true);
    assert_eq!(verdict(&json!({"failover_on_full_disk": true}), Role::Primary, 1, full).level(), Failed);
    let crash: Symptom = |p, n| p.checkpointer = i32::try_from(n + 2).ok();
    let limit = json!({"max_crashes": 3});
    assert_eq!([2, 3].map(|crashes| verdict(&limit, Role::Primary, crashes, crash).level()), [Degraded, Failed]);
    let recovered: Symptom = |p, n| p.checkpointer = i32::try_from(n.min(3) + 2).ok();
    assert_eq!(verdict(&limit, Role::Primary, 6, recovered).level(), Degraded);
    assert_eq!(verdict(&limit, Role::Replica, 3, crash).level(), Healthy);
}

#[test]
fn machine_suspend_and_old_postmaster_do_not_count_as_hang() {
    let silent = Probes { connection: Probe::Silent, ..healthy_probes() };
    let mut evidence = Evidence::default();
    for round in [0, 100] {
        evidence.add(Some(silent.clone()), Role::Primary, at(round));
    }
    assert_eq!(evidence.verdict(&policy(&json!({}))).level(), Degraded);
    (101..110).for_each(|round| evidence.add(Some(silent.clone()), Role::Primary, at(round)));
    assert_eq!(evidence.verdict(&policy(&json!({}))).level(), Failed);
    evidence.add(Some(Probes { postmaster: 9, ..silent }), Role::Primary, at(110));
    assert_eq!(evidence.verdict(&policy(&json!({}))).level(), Healthy);
}

/// Must hold: LIV11
#[test]
fn shutdown_extends_hang_timeout_only_if_it_progresses() {
    fn hangs_then_stops(probes: &mut Probes, round: u64) {
        if round <= 5 { hang_query(probes) } else { probes.stage = Stage::Stopping }
    }
    let checkpoints: Symptom = |probes, round| {
        hangs_then_stops(probes, round);
        probes.work = round.saturating_sub(5);
    };
    let levels = [hangs_then_stops, checkpoints].map(|symptom| verdict(&json!({}), Role::Primary, 7, symptom).level());
    assert_eq!(levels, [Failed, Degraded]);
}

#[test]
fn stalled_storage_does_not_cause_immediate_shutdown() {
    let health = verdict(&json!({}), Role::Primary, 30, |p, _| (p.stage, p.storage) = (Stage::Stopping, Probe::Silent));
    assert_eq!((health.level(), health.is_hung()), (Failed, false));
}

#[test]
fn brief_storage_stalls_do_not_hide_a_hang() {
    fn stall_every_fourth_round(probes: &mut Probes, round: u64) {
        probes.storage = if round.is_multiple_of(4) { Probe::Silent } else { Probe::Passed };
    }
    let cases: [(&str, Symptom, _); 5] = [
        ("queries hang", |p, _| hang_query(p), Failed),
        ("the postmaster hangs", |p, _| p.connection = Probe::Silent, Failed),
        ("WAL is stuck", |p, _| p.backlog = true, Failed),
        ("the shutdown is stuck", |p, _| p.stage = Stage::Stopping, Failed),
        ("the storage makes progress", |p, n| (p.query, p.device) = (Probe::Silent, n), Degraded),
    ];
    for (what, symptom, level) in cases {
        let mut evidence = Evidence::default();
        evidence.add(Some(healthy_probes()), Role::Primary, at(0));
        for round in 1..=30 {
            let mut probes = healthy_probes();
            symptom(&mut probes, round.into());
            stall_every_fourth_round(&mut probes, round.into());
            evidence.add(Some(probes), Role::Primary, at(round));
        }
        assert_eq!(evidence.verdict(&policy(&json!({}))).level(), level, "{what}");
    }
}

#[test]
fn only_errors_count_as_rejected_queries() {
    fn error_if(fails: bool, otherwise: Probe) -> Probe {
        if fails { Probe::Error("could not write init file".to_owned()) } else { otherwise }
    }
    let cases: [(&str, Symptom, u32); 5] = [
        ("every query fails", |p, _| p.query = error_if(true, Probe::Passed), 9),
        ("one query succeeds", |p, n| p.query = error_if(n != 7, Probe::Passed), 2),
        ("errors arrive late", |p, n| p.query = error_if(n % 2 == 0, Probe::Silent), 4),
        ("overload after one error", |p, n| p.query = error_if(n == 1, Probe::Silent), 0),
        ("overload", |p, _| hang_query(p), 0),
    ];
    for (what, symptom, rounds) in cases {
        assert_eq!(verdict(&json!({}), Role::Replica, 10, symptom).rejected, PERIOD * rounds, "{what}");
    }
}

/// The errors count once they have lasted for `hang_timeout`.
#[test]
fn persistent_login_errors_fail_standby_but_only_degrade_leader() {
    let fails: Symptom = |probes, _| probes.login_error = Some("could not open shared memory segment".to_owned());
    let sometimes: Symptom = |probes, round| probes.login_error = (round % 4 != 0).then(|| "cache lookup failed".to_owned());
    let without_session: Symptom = |probes, _| (probes.login_error, probes.query) = (Some(String::new()), Probe::Error(String::new()));
    for (settings, role, rounds, symptom, expected) in [
        (json!({}), Role::Replica, 6, without_session, (Degraded, true)),
        (json!({}), Role::Primary, 5, fails, (Degraded, false)),
        (json!({}), Role::Primary, 6, fails, (Degraded, true)),
        (json!({}), Role::StandbyLeader, 6, fails, (Degraded, true)),
        (json!({}), Role::Replica, 5, fails, (Degraded, false)),
        (json!({}), Role::Replica, 6, fails, (Failed, true)),
        (json!({}), Role::Primary, 31, sometimes, (Degraded, false)),
        (json!({"hang_timeout": 0}), Role::Replica, 30, fails, (Degraded, false)),
    ] {
        let health = verdict(&settings, role, rounds, symptom);
        assert_eq!((health.level, health.fails_logins), expected, "{settings}, {role:?}, {rounds}");
        assert!(!health.is_unresponsive());
    }
}
