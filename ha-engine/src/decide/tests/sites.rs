//! Sites in elections and clones, and `primary_race_backoff`.

use std::time::Duration;

use dcs_core::model::{Lsn, Sites};
use serde_json::json;

use super::{Situation, global, has_log_line, standby_answer};
use crate::decide::state::action::Task;
use crate::decide::state::sites::SiteState;
use crate::decide::upstream::clone_node;
use crate::types::observation::{Monitor, PeerAnswer, STREAMING};
use crate::types::severity::Severity;

/// Assigns sites to `a`, `b` and `c`, one letter of `sites` each. `-` means no site.
fn with_sites(mut situation: Situation, sites: &str) -> Situation {
    for (member, site) in situation.view.members.iter_mut().zip(sites.chars()).filter(|(_, site)| *site != '-') {
        member.record.other.insert("site".to_owned(), json!(site));
    }
    situation.state.sites = SiteState::of(sites.get(..1).filter(|site| *site != "-").map(str::to_owned));
    situation
}

fn wins(situation: &mut Situation) -> bool {
    matches!(situation.decide().task, Some(Task::Promote { .. }))
}

#[test]
fn site_outranks_priority_at_equal_positions() {
    // The sites of `a` and `b`, the current site, the requested site, the position and priority of `b`, and whether `a` wins.
    for (sites, current, requested, position, priority, expected) in [
        ("yx", "x", None, 1000, 1, false),
        ("-x", "x", None, 1000, 1, false),
        ("yx", "x", None, 999, 9, true),
        ("xy", "x", None, 1001, 1, false),
        ("xy", "x", None, 1000, 9, true),
        ("xx", "x", None, 1000, 9, false),
        ("yz", "x", None, 1000, 9, false),
        ("yz", "x", None, 1000, 1, true),
        ("xy", "x", Some("y"), 1000, 1, false),
        ("yx", "x", Some("y"), 1000, 9, true),
        ("xz", "x", Some("y"), 1000, 1, false),
    ] {
        let PeerAnswer::Status(mut status) = standby_answer(position) else { unreachable!("a status") };
        status.tags.0.insert("failover_priority".to_owned(), json!(priority));
        let mut situation = with_sites(Situation::replica().peer("b", PeerAnswer::Status(status)), sites);
        if requested.is_some() {
            situation = situation.requested(Some("c"), None);
        }
        situation.state.sites.named = Sites { current: Some(current.to_owned()), requested: requested.map(str::to_owned) };
        assert_eq!(wins(&mut situation), expected, "{sites} {current} {requested:?} {position} {priority}");
    }
}

#[test]
fn site_preference_expires_after_one_ttl_without_leader() {
    let mut situation = with_sites(Situation::replica().peer("b", standby_answer(1000)), "yx");
    situation.state.sites.named.current = Some("x".to_owned());
    situation.state.lock.free_since = Some(situation.now);
    situation.now = situation.now + situation.cfg.ttl;
    assert!(situation.decide().journal.iter().all(|record| !record.what.contains("preferred site")));
    assert!(situation.asked.contains(&crate::decide::state::action::Ask::AcquireLock));
}

#[test]
fn clone_prefers_source_in_same_site() {
    // `b` leads, and `c` is tagged `clonefrom`.
    for (sites, expected) in [("xxx", "c"), ("xyx", "c"), ("xxy", "b"), ("xyz", "c"), ("-xx", "c"), ("--x", "c")] {
        let mut situation = with_sites(Situation::replica().led_by("b"), sites);
        situation.view.members[2].record.tags.0.insert("clonefrom".to_owned(), json!(true));
        let source = clone_node(&situation.view, &"a".into(), situation.state.sites.own.as_deref(), 0).expect("a source");
        assert_eq!(source.0.name, expected, "{sites}");
    }
}

#[test]
fn topology_without_second_site_is_reported() {
    for (mode, sites, problem) in [
        (true, "xxx", Some("no other site has a member without the tag nosync; commits wait")),
        (true, "x--", Some("no other site has a member without the tag nosync; commits wait")),
        (true, "-xy", Some("the leader has no `site`; commits wait")),
        (false, "xyz", Some("synchronous_mode is off; commits are acknowledged without a second site")),
        (true, "xxy", None),
    ] {
        let mut situation = with_sites(Situation::primary().led_by("a"), sites);
        situation.cfg = global(json!({"synchronous_mode": mode, "synchronous_mode_strict": true, "quorate": {"sync_second_site": true}}));
        let line = problem.map(|problem| format!("quorate.sync_second_site cannot be satisfied: {problem}"));
        let reported = situation.decide().journal.into_iter().map(|record| record.what).find(|what| what.contains("site"));
        assert_eq!(reported, line, "{sites}");
    }
}

#[test]
fn election_backs_off_while_former_leader_sends_wal() {
    // The seconds since the lock became free, the seconds since the last WAL arrived, whether the standby is streaming, the requested
    // candidate, and whether the standby backs off.
    for (free_for, idle_for, streams, candidate, backs_off) in [
        (9, 20, false, None, true),
        (10, 20, false, None, false),
        (30, 2, true, None, true),
        (30, 2, false, None, false),
        (30, 10, true, None, false),
        (60, 0, true, None, false),
        (0, 0, true, Some("a"), false),
    ] {
        let mut situation = Situation::replica();
        situation.cfg = global(json!({"primary_race_backoff": 60}));
        if candidate.is_some() {
            situation = situation.requested(None, candidate);
        }
        let (start, seconds) = (situation.now, Duration::from_secs);
        situation.now = start + seconds(100);
        situation.state.lock.free_since = Some(start + seconds(100 - free_for));
        situation.state.replication.last_advance = Some((Lsn(1000), start + seconds(100 - idle_for)));
        let Monitor::Standby(standby) = &mut situation.obs.server.monitor else { unreachable!("a standby") };
        standby.replication_state = streams.then(|| STREAMING.to_owned());
        let found = situation.decide().journal.iter().any(|record| record.what.contains("primary_race_backoff"));
        assert_eq!(
            (found, situation.asked.contains(&crate::decide::state::action::Ask::AcquireLock)),
            (backs_off, !backs_off),
            "{free_for} {idle_for}"
        );
    }
    let mut just_started = Situation::replica();
    just_started.cfg = global(json!({"primary_race_backoff": 60}));
    assert!(wins(&mut just_started));
}

#[test]
fn member_name_unusable_for_synchronous_standby_is_reported() {
    for name in ["x".repeat(64), "münchen".to_owned()] {
        let mut situation = Situation::primary().led_by("a");
        situation.cfg = global(json!({"synchronous_mode": true}));
        situation.obs.synchronous = Some(Default::default());
        situation.view.members.push(super::member(&name));
        let line = format!("{name} cannot be a synchronous standby: PostgreSQL needs a `name` of at most 63 printable ASCII characters");
        assert!(has_log_line(&situation.decide(), Severity::Warning, &line));
    }
}
