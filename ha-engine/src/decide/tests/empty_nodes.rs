//! A node without data neither takes precedence over a node with data nor blocks an election.

use std::time::Duration;

use dcs_core::model::Role;

use super::{Situation, standby_answer};
use crate::decide::state::action::{Ask, Command, Task};
use crate::settings::SyncMode;
use crate::types::observation::DataDir;

/// A Raft partner that has not registered as a member delays the bootstrap only for a limited time.
#[test]
fn bootstrap_waits_for_members_with_data_and_raft_partners() {
    for (what, role, hosts, seconds, bootstraps) in [
        ("all members are empty", "uninitialized", 3, 0, true),
        ("an external store", "uninitialized", 0, 0, true),
        ("a stopped server", "primary", 0, 600, false),
        ("an unregistered partner", "uninitialized", 4, 59, false),
        ("another cluster's partner", "uninitialized", 4, 60, true),
    ] {
        let mut situation = Situation::stopped(Role::Uninitialized);
        (situation.obs.server.data_dir, situation.view.initialize) = (DataDir::Empty, None);
        situation.view.members.iter_mut().for_each(|member| member.record.role = Some(role.to_owned()));
        (situation.obs.store_hosts, situation.state.cluster.store_reached_at) = (hosts, Some(situation.now));
        situation.now = situation.now + Duration::from_secs(seconds);
        situation.decide();
        assert_eq!(situation.asked.contains(&Ask::ClaimBootstrap), bootstraps, "{what}");
    }
}

#[test]
fn bootstrap_after_store_outage_waits_if_leader_was_seen() {
    for (has_seen_leader, seconds, bootstraps) in [(true, 29, false), (true, 30, true), (false, 0, true)] {
        let mut situation = Situation::stopped(Role::Uninitialized);
        (situation.obs.server.data_dir, situation.view.initialize) = (DataDir::Empty, None);
        situation.view.members.clear();
        situation.state.cluster.last_locked_view = has_seen_leader.then(|| Situation::replica().led_by("b").view.into());
        situation.state.cluster.store_reached_at = Some(situation.now);
        situation.now = situation.now + Duration::from_secs(seconds);
        situation.decide();
        assert_eq!(situation.asked.contains(&Ask::ClaimBootstrap), bootstraps, "{has_seen_leader} after {seconds} s");
    }
}

#[test]
fn empty_node_does_not_block_election_after_store_rollback() {
    for (is_empty, seconds, wins) in [(true, 30, true), (true, 29, false), (false, 600, false)] {
        let mut situation = Situation::replica().peer("c", standby_answer(1000));
        situation.cfg.synchronous_mode = SyncMode::On;
        situation.view.members[1].record.role = Some("uninitialized".to_owned());
        situation.view.members[1].record.other.extend(is_empty.then(|| ("empty_data".to_owned(), true.into())));
        let since = Some(situation.now.saturating_sub(Duration::from_secs(seconds)));
        (situation.state.rollback.detected_at, situation.state.lock.free_since) = (since, since);
        situation.decide();
        assert_eq!(situation.asked.contains(&Ask::AcquireLock), wins, "{is_empty} after {seconds} s");
    }
}

/// Returns three empty nodes of a cluster whose keys are still in the store.
fn wiped() -> Situation {
    let mut situation = Situation::stopped(Role::Uninitialized);
    situation.obs.server.data_dir = DataDir::Empty;
    situation.view.status.retain_slots = ["a", "b", "c"].map(String::from).to_vec();
    for member in &mut situation.view.members {
        member.record.role = Some("uninitialized".to_owned());
        member.record.state = Some("stopped".to_owned());
        member.record.other.insert("empty_data".to_owned(), true.into());
    }
    situation
}

#[test]
fn former_member_clones_but_never_bootstraps() {
    let mut situation = wiped();
    situation.obs.member_file = Some("/etc/node.member".into());
    situation.view.initialize = None;
    let decision = situation.decide();
    assert!(!situation.asked.contains(&Ask::ClaimBootstrap));
    assert!(explanation(&decision.commands).is_some_and(|line| line.contains("empty /etc/node.member")), "{decision:?}");
    situation.obs.has_leaderless_method = true;
    assert_eq!(situation.decide().task, None);

    let mut situation = Situation::stopped(Role::Uninitialized).led_by("b");
    situation.obs.server.data_dir = DataDir::Empty;
    situation.obs.member_file = Some("/etc/node.member".into());
    assert!(matches!(situation.decide().task, Some(Task::Clone { .. })));
}

fn explanation(commands: &[Command]) -> Option<&str> {
    commands.iter().find_map(|command| match command {
        Command::Log(_, line) if line.starts_with("this node has no data") => Some(line.as_str()),
        _ => None,
    })
}

#[test]
fn empty_node_logs_reason_for_waiting_once() {
    type Change = fn(&mut Situation);
    let cases: [(Change, &str, bool); 9] = [
        (|_| {}, "no running member has data", true),
        (|it| it.view.members.truncate(2), "are down: c;", false),
        (|it| it.view.sync.record.leader = Some("old-1".into()), "are down: old-1;", false),
        (|it| it.view.members[1].record.role = Some("replica".to_owned()), "b may have the cluster's data", false),
        (|it| it.view.members[1].record.other.clear(), "b may have the cluster's data", false),
        (|it| it.view.initialize = Some(String::new()), "has begun to create the cluster", true),
        (|it| it.cfg.pause = true, "quoratectl resume", false),
        (
            |it| {
                it.view.initialize = None;
                it.obs.may_bootstrap = false;
            },
            "without a `bootstrap` section",
            false,
        ),
        (
            |it| {
                it.view.initialize = None;
                it.obs.tags.0.insert("nofailover".to_owned(), true.into());
            },
            "tagged `nofailover`",
            false,
        ),
    ];
    for (change, expected_text, suggests_removal) in cases {
        let mut situation = wiped();
        change(&mut situation);
        let decision = situation.decide();
        let line = explanation(&decision.commands).unwrap_or_default();
        assert!(line.contains(expected_text), "{expected_text}: {line}");
        assert_eq!(line.contains("quoratectl remove"), suggests_removal, "{line}");
        assert_eq!(line.contains("empty database"), suggests_removal, "{line}");
        assert!(decision.journal.iter().any(|record| line.contains(&record.what)), "{:?}", decision.journal);
        situation.state = decision.state.clone();
        assert_eq!(explanation(&situation.decide().commands), None, "{line}");
    }
}
