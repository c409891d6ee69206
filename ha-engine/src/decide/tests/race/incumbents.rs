//! When a leader takes its lock again, and when it releases the lock.

use std::time::Duration;

use super::*;
use crate::decide::tests::global;
use crate::types::server::RecoveryDiff;

/// The leader was renamed in maintenance mode, so `/sync` has its former name. It must not mistake that name for a successor.
#[test]
fn renamed_leader_recognizes_its_former_name_in_sync_key() {
    let (own, other) = (Some("http://a.example:8008/patroni"), Some("http://old.example:8008/patroni"));
    for (what, address, standby, timeline_of_c, leads) in [
        ("the same address", own, "b", 1, true),
        ("a recorded name", other, "b", 1, true),
        ("a successor whose key has expired", None, "b", 1, false),
        ("a new address, with the synchronous standby on this timeline", other, "c", 1, true),
        ("a successor with a standby", other, "c", 2, false),
        ("a successor whose standby does not respond", other, "b", 1, false),
        ("a successor that lists this node", None, "a", 1, false),
    ] {
        let mut situation = Situation::primary().paused().peer("c", on_timeline(standby_answer(1000), timeline_of_c));
        situation.cfg.synchronous_mode = crate::settings::SyncMode::On;
        (situation.view.sync.record.leader, situation.view.sync.record.standbys) = (Some("old".into()), vec![standby.into()]);
        situation.state.cluster.addresses.extend(address.map(|url| ("old".to_owned(), url.to_owned())));
        situation.state.cluster.led_as = (what == "a recorded name").then(|| "old".into());
        situation.decide();
        assert_eq!(situation.asked.contains(&Ask::AcquireLock), leads, "{what}");
    }
}

/// Only a lock holder restores `/config`, so the standby leader takes the lock even in maintenance mode. No other member does.
#[test]
fn paused_standby_leader_takes_lock_to_restore_config() {
    for (role, from_remote, has_config, leads) in [
        (Role::StandbyLeader, RecoveryDiff::Reload, false, true),
        (Role::Replica, RecoveryDiff::None, false, true),
        (Role::Replica, RecoveryDiff::Reload, false, false),
        (Role::StandbyLeader, RecoveryDiff::None, true, false),
    ] {
        let mut situation = Situation { cfg: global(json!({"standby_cluster": {"host": "remote"}})), ..Situation::replica() }.paused();
        (situation.obs.server.role, situation.recovery_diff) = (role, from_remote);
        situation.view.config.take_if(|_| !has_config);
        assert_eq!((situation.decide().task, situation.asked.contains(&Ask::AcquireLock)), (None, leads), "{role:?} {from_remote:?}");
    }
}

/// The leader keeps the lock if the failure is brief, or if its server is running as a primary.
#[test]
fn leader_releases_lock_if_control_file_stays_unreadable() {
    let stopped = || Situation::stopped(Role::Primary);
    for (situation, seconds, releases) in
        [(stopped(), 10, true), (Situation::replica(), 10, true), (stopped(), 5, false), (Situation::primary(), 20, false)]
    {
        let mut situation = situation.led_by("a");
        situation.obs.server.system_id = None;
        situation.state = situation.decide().state;
        situation.now = situation.now + Duration::from_secs(seconds);
        assert_eq!(situation.decide().commands.contains(&Command::ReleaseLock(None)), releases);
    }
}

/// `b` has led between this primary's decision and its lock request.
#[test]
fn outdated_primary_is_demoted_after_taking_lock() {
    for is_paused in [false, true] {
        let mut situation = if is_paused { Situation::primary().paused() } else { Situation::primary() };
        situation.cfg.synchronous_mode = crate::settings::SyncMode::On;
        situation.view.sync.record.leader = Some("a".into());
        let mut later = Situation::primary().led_by("a").history(&[(1, 900)]).view;
        later.sync.record.leader = Some("b".into());
        situation.reloaded = Some(later);
        let commands = situation.decide().commands;
        assert!(commands.iter().any(|command| matches!(command, Command::Demote(_))), "paused: {is_paused}");
    }
}
