use dcs_core::codec::{RawValue, decode_view};
use dcs_core::keys::Key;
use dcs_core::model::{ClusterView, OperationKey, Revision, SyncRecord};
use serde_json::{Value, json};

use super::next::{Attempt, Facts, Step, next};
use super::plan;
use crate::admin::disk::{Data, Ledger, Stage};
use crate::settings::GlobalConfig;
use crate::types::operation::request::{RecoveryTarget, Request};
use crate::types::operation::{Cutover, Fate, Identity, Operation, Phase, Progress, Record};

const ID: u64 = 100;

/// Returns a view with the members a, b and c. The fields of the argument `c` are added to c's member key.
fn view(leader: Option<&str>, c: &Value) -> ClusterView {
    let mut keys = Vec::from_iter(leader.map(|name| ("leader".to_owned(), name.to_owned())));
    for name in ["a", "b", "c"] {
        let role = if leader == Some(name) { "primary" } else { "replica" };
        let mut member = json!({"state": "running", "role": role, "replication_state": "streaming"});
        member.as_object_mut().unwrap().extend(c.as_object().cloned().filter(|_| name == "c").unwrap_or_default());
        keys.push((format!("members/{name}"), member.to_string()));
    }
    let revision = Revision::from(1_i64);
    decode_view(
        keys.iter().map(|(key, text)| (Key::parse(key).unwrap(), RawValue { bytes: text.as_bytes(), revision: &revision, handle: None })),
    )
}

fn config(document: &Value) -> GlobalConfig {
    GlobalConfig::from_document(document.as_object().unwrap()).unwrap().0
}

fn strict() -> Value {
    json!({"synchronous_mode": true, "synchronous_mode_strict": true})
}

fn upgrade(keep: Option<&str>, phase: Phase, [b, c]: [Progress; 2]) -> Operation {
    let planned = plan::plan(&Request::upgrade(18, keep), &view(Some("a"), &json!({})), &config(&json!({})), &Record::default(), ID);
    Operation { phase, members: [("a".into(), Progress::Prepared), ("b".into(), b), ("c".into(), c)].into(), ..planned }
}

/// Returns the next step of a freshly started agent, in an upgrade in which b has linked and c was behind.
fn step(me: &str, phase: Phase, leader: Option<&str>, ledger: &Ledger, data: Option<Data>) -> Option<Step> {
    let (operation, mut record) = (upgrade(None, phase, [Progress::Linked, Progress::Behind(String::new())]), Record::default());
    let cutover = plan::cutover(&operation, &config(&json!({})), &Identity::default(), &Identity::default()).unwrap();
    (record.operation, record.cutover) = (Some(operation), (Phase::Committed..=Phase::Done).contains(&phase).then_some(cutover));
    next(&Facts {
        me,
        view: &view(leader, &json!({})),
        record: &record,
        ledger,
        data,
        attempted: &[],
        failure: None,
        has_stopped: true,
        is_running: false,
        is_primary: false,
        holds_clients: false,
        reinitialize: false,
    })
}

#[test]
fn plan_reports_problems_that_block_upgrade() {
    for (keep, document, c, refusal) in [
        (None, json!({}), json!({}), None),
        (None, json!({"pause": true}), json!({}), Some("maintenance mode")),
        (None, json!({"standby_cluster": {"host": "source"}}), json!({}), Some("standby cluster")),
        (None, json!({}), json!({"state": "stopped"}), Some("not running on c")),
        (None, json!({}), json!({"state": "stopped", "former_data": true}), None),
        (Some("b"), strict(), json!({}), None),
        (Some("b"), strict(), json!({"tags": {"nosync": true}}), Some("every commit would wait")),
        (Some("b"), json!({}), json!({"tags": {"replicatefrom": "b"}}), Some("c streams from b")),
        (Some("c"), json!({}), json!({"tags": {"replicatefrom": "b"}}), None),
        (Some("x"), json!({}), json!({}), Some("needs a streaming standby")),
    ] {
        let planned = plan::plan(&Request::upgrade(18, keep), &view(Some("a"), &c), &config(&document), &Record::default(), ID);
        let problems = planned.assessment.problems.join("\n");
        assert!(refusal.map_or(problems.is_empty(), |text| problems.contains(text)), "{keep:?} {document} {c}: {problems}");
    }
}

#[test]
fn commit_requires_kept_standby_and_second_copy() {
    use Fate::{Discarded, Installed, Kept};
    let [behind, failed, stopped] = [Progress::Behind, Progress::Failed, Progress::Stopped].map(|progress| progress(String::new()));
    for (keep, document, standbys, fates) in [
        (None, strict(), [&Progress::Linked, &failed], Some([Installed, Discarded])),
        (None, json!({}), [&behind, &behind], Some([Discarded, Discarded])),
        (None, strict(), [&behind, &behind], None),
        (None, json!({}), [&behind, &failed], None),
        (Some("c"), json!({}), [&Progress::Linked, &stopped], Some([Installed, Kept])),
        (Some("c"), json!({}), [&Progress::Linked, &behind], None),
    ] {
        let operation = upgrade(keep, Phase::Installing, standbys.map(Progress::clone));
        let cutover = plan::cutover(&operation, &config(&document), &Identity::default(), &Identity::default());
        assert_eq!(cutover.ok().map(|cutover| [cutover.fates["b"], cutover.fates["c"]]), fates, "{standbys:?} {document}");
    }
}

#[test]
fn standby_without_new_data_is_removed_from_sync_key() {
    let cutover = Cutover { fates: [("b".into(), Fate::Installed), ("c".into(), Fate::Kept)].into(), ..Cutover::default() };
    let stored = SyncRecord { leader: Some("a".into()), standbys: vec!["b".into(), "c".into()], quorum: 1 };
    assert_eq!(plan::sync_after(&stored, "a", &cutover), SyncRecord { standbys: vec!["b".into()], quorum: 0, ..stored });
}

#[test]
fn coordinator_loss_rolls_back_only_before_commit() {
    for (me, phase, leader, rolls_back) in [
        ("b", Phase::Ready, None, false),
        ("b", Phase::Ready, Some("c"), true),
        ("b", Phase::Installing, Some("a"), false),
        ("b", Phase::Installing, None, true),
        ("a", Phase::Converting, Some("a"), true),
        ("b", Phase::Committed, None, false),
    ] {
        let found = step(me, phase, leader, &Ledger::default(), None);
        assert_eq!(matches!(found, Some(Step::RollBack(_))), rolls_back, "{me} {phase:?} {leader:?}: {found:?}");
    }
    assert_eq!(step("a", Phase::Confirmed, Some("a"), &Ledger::default(), None), Some(Step::Attempt(Attempt::Begin)));
}

/// A node with the former data keeps it until a primary runs on the new data.
#[test]
fn cutover_starts_only_installed_data() {
    let (fresh, parked) = (Ledger::default(), Ledger { parked: true, ..Ledger::default() });
    let staged = Ledger { stage: Some(Stage { id: ID, ..Stage::default() }), ..Ledger::default() };
    for (me, phase, leader, ledger, data, expected) in [
        ("b", Phase::RolledBack, Some("a"), &staged, None, Some(Step::Undo)),
        ("b", Phase::Committed, None, &staged, Some(Data::Current), Some(Step::ResetStore)),
        ("b", Phase::Starting, None, &staged, Some(Data::Current), Some(Step::Adopt)),
        ("c", Phase::Starting, None, &staged, Some(Data::Current), Some(Step::Undo)),
        ("c", Phase::Starting, Some("a"), &parked, Some(Data::Former), None),
        ("c", Phase::Done, None, &parked, Some(Data::Former), None),
        ("c", Phase::Finishing, Some("a"), &parked, Some(Data::Former), Some(Step::Supersede)),
        ("absent", Phase::Starting, None, &fresh, Some(Data::Current), None),
        ("absent", Phase::Done, None, &fresh, Some(Data::Former), Some(Step::Park)),
        ("absent", Phase::Done, Some("a"), &parked, Some(Data::Former), None),
        ("new", Phase::Done, Some("a"), &fresh, Some(Data::Empty), Some(Step::Adopt)),
    ] {
        assert_eq!(step(me, phase, leader, ledger, data), expected, "{me} {phase:?} {leader:?} {data:?}");
    }
}

#[test]
fn record_in_the_released_format_round_trips() {
    let data = json!({"system_id": "7", "major": 15, "timeline": 3, "checkpoint": 4096});
    let stored = json!({
        "format": 1,
        "operation": {
            "id": ID, "request": {"kind": "restore", "target": {"lsn": "0/800"}}, "phase": "done", "coordinator": "a",
            "assessment": {"problems": [], "losses": ["commits"], "notes": [], "estimated_hold_seconds": null},
            "error": null, "held_ms": 900, "acknowledged": true, "members": {"a": "finished", "b": {"stopped": "ab12"}},
            "shutdown": data, "bundle": {"bytes": 1, "sha256": "cd34"},
        },
        "cutover": {
            "id": ID, "former_system_id": "7", "former_major": 15, "data": data, "fates": {"a": "installed", "b": "set_aside"},
            "restores": [{"at_ms": 10, "former_timeline": 1, "switch_lsn": 1024}, {"at_ms": 20, "former_timeline": 2, "switch_lsn": 2048}],
        },
    });
    let read = |text: String| Record::read(&OperationKey::new(text, Revision::from(1_i64)), &ClusterView::default());
    let record = read(stored.to_string()).unwrap();
    assert_eq!(json!(record), stored);
    assert_eq!([ID - 1, ID, ID + 1].map(|applied| record.suspends(applied)), [true, false, false]);
    assert_eq!(
        [5, 15, 25].map(|ms| record.cutover.as_ref().unwrap().restore_after(ms).map(|it| it.former_timeline)),
        [Some(1), Some(2), None]
    );
    assert!(read(json!({"format": 2}).to_string()).unwrap_err().contains("upgrade Quorate"));
    assert!(read("{".to_owned()).unwrap_err().contains("damaged"));
}

/// Release `92eb7f6d` added the backups, the rehearsal, and fields of operations and restores.
#[test]
fn backups_and_rehearsal_in_the_released_format_round_trip() {
    let data = json!({"system_id": "7", "major": 15, "timeline": 3, "checkpoint": 4096});
    let operation = |id: u64, request: Value| {
        json!({
            "id": id, "request": request, "phase": "done", "coordinator": "a",
            "assessment": {"problems": [], "losses": [], "notes": [], "estimated_hold_seconds": null},
            "error": null, "held_ms": null, "ended_ms": 30, "acknowledged": true, "members": {"a": "finished"},
            "shutdown": null, "bundle": null, "unlogged_timeline": 2,
        })
    };
    let backup = |id: u64, reason: &str, ended_ms: Option<i64>, error: Option<&str>| {
        json!({
            "id": id, "member": "a", "reason": reason, "started_ms": 40, "ended_ms": ended_ms, "error": error,
            "subject": {"system_id": "7", "cutover": ID, "gap_end": 8192},
        })
    };
    let stored = json!({
        "format": 1,
        "operation": operation(ID, json!({"kind": "restore", "target": {"lsn": "0/800"}})),
        "rehearsal": operation(ID + 1, json!({"kind": "rehearse"})),
        "cutover": {
            "id": ID, "former_system_id": "7", "former_major": 15, "data": data, "fates": {"a": "installed"},
            "restores": [{"at_ms": 10, "former_timeline": 2, "switch_lsn": 1024, "former_end_lsn": 2048}],
        },
        "backups": {
            "last_success": backup(1, "first", Some(50), None),
            "failure": backup(2, "schedule", Some(60), Some("the repository is full")),
            "running": backup(3, "archive_gap", None, None),
            "requested": 4, "owed": {"reason": "new_data", "since_ms": 35}, "last_id": 3, "failures": 1, "interruptions": 2,
        },
    });
    let record = Record::read(&OperationKey::new(stored.to_string(), Revision::from(1_i64)), &ClusterView::default()).unwrap();
    assert_eq!(json!(record), stored);
}

#[test]
fn rollback_requires_backup_only_after_upgrade_hook() {
    for (phase, is_owed) in [(Phase::Preparing, false), (Phase::Converting, false), (Phase::Installing, true), (Phase::Done, false)] {
        let mut record = Record::default();
        record.backups.last_success = serde_json::from_value(json!({"id": 1, "member": "a", "reason": "first", "started_ms": 0})).unwrap();
        record.begin(upgrade(None, phase, [Progress::Prepared, Progress::Prepared]));
        record.change_operation(ID, jiff::Timestamp::UNIX_EPOCH, |operation| operation.roll_back("it was aborted"));
        assert_eq!(record.backups.owed.is_some(), is_owed, "{phase:?}");
    }
}

/// Released agents fail on an unknown request, and ignore an unknown field.
#[test]
fn rehearsal_leaves_released_fields_unchanged() {
    let view = view(Some("a"), &json!({"state": "stopped"}));
    let mut upgraded = upgrade(None, Phase::Done, [Progress::Finished, Progress::Finished]);
    upgraded.members.insert("a".to_owned(), Progress::Finished);
    let mut record = Record::default();
    record.begin(upgraded.clone());
    let rehearsal = plan::plan(&Request::rehearse(), &view, &config(&json!({})), &record, ID);
    assert_eq!(rehearsal.assessment.problems, [""; 0], "a stopped standby must not block a rehearsal");
    for _ in 0..2 {
        record.begin(rehearsal.clone());
        assert_eq!(json!(record)["operation"], json!(upgraded));
        record = Record::read(&OperationKey::new(json!(record).to_string(), Revision::from(1_i64)), &view).unwrap();
        assert_eq!(record.active(), Some(&rehearsal));
    }
    record.begin(upgraded.clone());
    assert_eq!(json!(record), json!({"format": 1, "operation": upgraded, "cutover": null}));
}

#[test]
fn finished_restore_resumes_only_until_members_finish() {
    let restore = Request::restore(RecoveryTarget::Name("clean".to_owned()));
    for (request, phase, c, resumes) in [
        (&restore, Phase::Finishing, Progress::Finished, true),
        (&restore, Phase::Done, Progress::Stopped(String::new()), true),
        (&restore, Phase::Done, Progress::Finished, false),
        (&restore, Phase::RolledBack, Progress::Prepared, false),
        (&Request::upgrade(18, None), Phase::Done, Progress::Finished, true),
    ] {
        let mut last = Operation { request: request.clone(), ..upgrade(None, phase, [Progress::Finished, c]) };
        last.members.insert("a".to_owned(), Progress::Finished);
        // Member c is restarting, which is unrelated to the restore and must not affect the result.
        assert_eq!(plan::resumes(request, &last, &view(Some("a"), &json!({"state": "starting"}))), resumes, "{last:?}");
    }
}

/// A primary whose table files have changed stays stopped only if a standby can take over, or another member already leads.
#[test]
fn successor_must_be_caught_up_and_promotable() {
    let behind = || Progress::Behind(String::new());
    for (leader, c, member, has_successor) in [
        ("a", Progress::Linked, json!({}), true),
        ("a", Progress::Linked, json!({"tags": {"nofailover": true}}), false),
        ("a", behind(), json!({}), false),
        ("c", behind(), json!({}), true),
    ] {
        let operation = upgrade(None, Phase::RolledBack, [behind(), c]);
        assert_eq!(plan::has_successor(&operation, &view(Some(leader), &member)), has_successor, "{operation:?} {member}");
    }
}

#[test]
fn superseded_data_is_kept_until_clone_runs() {
    let ledger = Ledger { applied: ID, superseded: Some("former".into()), ..Ledger::default() };
    assert_eq!(step("c", Phase::Finishing, Some("a"), &ledger, None), None);
}
