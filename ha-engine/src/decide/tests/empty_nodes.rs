//! An empty node neither wins over data nor blocks an election.

use std::time::Duration;

use dcs_core::model::Role;

use super::{Situation, standby_answer};
use crate::decide::state::action::Ask;
use crate::settings::SyncMode;
use crate::types::observation::DataDir;

#[test]
fn a_bootstrap_waits_for_members_with_data_and_for_unregistered_raft_partners() {
    for (what, role, hosts, seconds, bootstraps) in [
        ("all are empty", "uninitialized", 3, 0, true),
        ("an external store", "uninitialized", 0, 0, true),
        ("a stopped server", "primary", 0, 600, false),
        ("a silent partner", "uninitialized", 4, 59, false),
        ("another cluster's partner", "uninitialized", 4, 60, true),
    ] {
        let mut situation = Situation::stopped(Role::Uninitialized);
        (situation.obs.server.data_dir, situation.view.initialize) = (DataDir::Empty, None);
        situation.view.members.iter_mut().for_each(|member| member.record.role = Some(role.to_owned()));
        (situation.input.store_hosts, situation.state.cluster.store_reached_at) = (hosts, Some(situation.now));
        situation.now = situation.now + Duration::from_secs(seconds);
        situation.decide();
        assert_eq!(situation.asked.contains(&Ask::ClaimBootstrap), bootstraps, "{what}");
    }
}

#[test]
fn an_election_after_a_store_rollback_needs_no_position_from_an_empty_node() {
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
