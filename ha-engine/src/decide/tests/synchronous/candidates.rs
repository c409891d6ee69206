//! A switchover to `c` while only `b` is synchronous, and the warning of a primary that has no standby.

use std::time::Duration;

use dcs_core::model::Lsn;
use serde_json::json;

use super::{Async, Sync, changes, decide_confirmed, leader, with_sync_key};
use crate::decide::tests::{Situation, has_log_line, standby_answer};
use crate::types::observation::TaskKind;
use crate::types::severity::Severity;

fn requested() -> Situation {
    let situation = with_sync_key(leader(json!(true), "b", &[("b", Sync, 1000), ("c", Async, 1000)]), "a", 0, &["b"]);
    situation.peer("c", standby_answer(1000)).requested(Some("a"), Some("c"))
}

#[test]
fn unlisted_candidate_is_accepted_if_it_can_be_synchronous() {
    assert_eq!(requested().status_line(), "switchover: demoting myself");
    let mut lagging = requested();
    lagging.view.status.last_lsn = Lsn(1 << 30);
    assert_eq!(lagging.status_line(), "switchover: demoting myself", "the leader waits for a lagging candidate");

    let (mut tagged, mut local) = (requested(), requested());
    tagged.view.members[2].record.tags.0.insert("nosync".to_owned(), true.into());
    local.state.receivers.excluded.insert("c".into(), "site");
    for (mut situation, reason) in [(tagged, "c is tagged nosync"), (local, "c is not in a second site")] {
        let decision = situation.decide();
        assert!(decision.task.is_none() && has_log_line(&decision, Severity::Warning, reason), "{decision:?}");
    }
}

/// The candidate is added beside the current synchronous standby. After a refusal it stays only if that standby is gone.
#[test]
fn candidate_is_synchronous_only_until_switchover_is_refused() {
    let mut preparing = requested().busy(TaskKind::Demote);
    preparing.obs.switchover_candidate = Some("c".into());
    let state = decide_confirmed(&mut preparing).state;
    assert_eq!(changes(&preparing), ["'2 (b,c)'", "a/0/bc"]);

    // By position alone, `c` would be the better synchronous standby.
    let mut refused = with_sync_key(leader(json!(true), "2 (b,c)", &[("b", Sync, 1000), ("c", Sync, 1001)]), "a", 0, &["b", "c"]);
    refused.state = state.clone();
    decide_confirmed(&mut refused);
    assert_eq!(changes(&refused), ["a/0/b", "'b'"]);

    let mut only_one_left = with_sync_key(leader(json!(true), "2 (b,c)", &[("c", Sync, 1000)]), "a", 0, &["b", "c"]);
    only_one_left.state = state;
    decide_confirmed(&mut only_one_left);
    assert_eq!(changes(&only_one_left), ["a/0/c", "'c'"]);
}

const ALONE: &str = "new commits exist only on this primary";

#[test]
fn primary_warns_once_when_it_loses_its_last_standby() {
    let protected = decide_confirmed(&mut with_sync_key(leader(json!(true), "b", &[("b", Sync, 1000)]), "a", 0, &["b"])).state;
    assert!(!protected.commits_alone());
    for (streaming, is_strict, is_alone) in [(&[][..], false, true), (&[("c", Async, 999)], false, false), (&[], true, false)] {
        let mut situation = with_sync_key(leader(json!(true), "b", streaming), "a", 0, &["b"]);
        (situation.state, situation.cfg.synchronous_mode_strict) = (protected.clone(), is_strict);
        let decision = decide_confirmed(&mut situation);
        assert_eq!(
            (has_log_line(&decision, Severity::Warning, ALONE), decision.state.commits_alone()),
            (is_alone, is_alone),
            "{streaming:?}"
        );
        situation.state = decision.state;
        assert!(!has_log_line(&decide_confirmed(&mut situation), Severity::Warning, ALONE));
    }
}

#[test]
fn new_primary_warns_only_if_no_standby_connects() {
    let mut situation = with_sync_key(leader(json!(true), "", &[]), "a", 0, &[]);
    let decision = decide_confirmed(&mut situation);
    assert!(decision.state.commits_alone() && !has_log_line(&decision, Severity::Warning, ALONE));
    situation.state = decision.state;
    situation.state.sync.primary_since = Some(situation.now.saturating_sub(Duration::from_secs(60)));
    assert!(has_log_line(&decide_confirmed(&mut situation), Severity::Warning, ALONE));
}
