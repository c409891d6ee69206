use proptest::prelude::*;
use serde_json::json;

use super::branch::Branch;
use super::expiry::Retention;
use super::parse::{Info, Listing};
use super::report::{BackupState, RepositoryReport};
use super::rivals::LastCommits;
use super::*;
use crate::admin::backup::kind::is_full_due;
use crate::postgres::timeline::history;
use crate::types::operation::request::RecoveryTarget;

const DAY: i64 = 24 * 60 * 60;
const SEGMENTS: Segments = Segments::DEFAULT;

/// Builds the catalogue of one system.
#[derive(Clone, Debug)]
struct Fixture(Catalogue);

impl Fixture {
    fn new() -> Self {
        let system = System { id: 1, major: 18, numbers: vec![1], segments: SEGMENTS, wal: BTreeMap::new(), histories: BTreeMap::new() };
        Self(Catalogue { systems: vec![system], ..Catalogue::default() })
    }

    fn wal(mut self, timeline: u32, numbers: std::ops::Range<u64>, archived_at: i64) -> Self {
        self.0.systems[0].wal.extend(numbers.map(|number| ((timeline, number), File { archived_at, bytes: 10 })));
        self
    }

    /// Adds a `timeline` that branches off timeline 1 in the middle of a segment.
    fn fork(mut self, timeline: u32, segment: u64, archived_at: i64) -> Self {
        let lines = history::parse(&format!("1\t{}\treason\n", Lsn(SEGMENTS.start(segment).0 + 4096)));
        self.0.systems[0].histories.insert(timeline, History { archived_at, lines });
        self
    }

    /// Adds a backup within one segment. The label of a differential backup starts with its base and an underscore.
    fn backup(mut self, label: &str, timeline: u32, segment: u64, at: i64) -> Self {
        let start = SEGMENTS.start(segment).0;
        self.0.backups.push(BackupSet {
            label: label.to_owned(),
            kind: if label.contains('_') { "diff" } else { "full" }.to_owned(),
            system: 1,
            timeline,
            start: Lsn(start + 40),
            stop: Lsn(start + 200),
            started_at: at - 1,
            stopped_at: at,
            database_bytes: 1000,
            repository_bytes: 100,
            has_page_errors: false,
            annotations: BTreeMap::new(),
        });
        self
    }

    fn with(mut self, label: &str, change: impl FnOnce(&mut BackupSet)) -> Self {
        change(self.0.backups.iter_mut().find(|backup| backup.label == label).unwrap());
        self
    }

    fn annotated(self, label: &str, key: &str, value: &str) -> Self {
        self.with(label, |backup| drop(backup.annotations.insert(key.to_owned(), value.to_owned())))
    }

    fn branch(&self, timeline: u32) -> Branch<'_> {
        Branch::of(&self.0, &self.0.systems[0], timeline)
    }

    fn candidates(&self, timeline: u32, second: Option<i64>) -> Vec<&str> {
        let target = second.map(|second| RecoveryTarget::Time(Timestamp::from_second(second).unwrap().strftime("%F %T+00").to_string()));
        self.branch(timeline).candidates(target.as_ref()).into_iter().map(|backup| backup.label.as_str()).collect()
    }

    fn deletions(&self, days: Option<u32>, of_members: Option<u32>) -> Vec<String> {
        self.branch(1).expiry(Retention { days, of_members, now: 30 * DAY }).deletions().into_iter().map(str::to_owned).collect()
    }
}

/// Returns a catalogue with full backups on days 1, 8, 15, 22 and 29, and a recorded retention of 7 days.
fn month() -> Fixture {
    let fixture = Fixture::new().wal(1, 1..40, 0);
    let fixture = [("a", 1_u8), ("a_1", 2), ("b", 8), ("c", 15), ("d", 22), ("e", 29)]
        .into_iter()
        .fold(fixture, |fixture, (label, day)| fixture.backup(label, 1, day.into(), i64::from(day) * DAY));
    fixture.annotated("e", annotation::RETENTION, "7")
}

#[test]
fn catalogue_is_built_from_info_and_listing() {
    let backup = json!({
        "label": "20270101-020000F", "type": "full", "database": {"id": 1}, "error": true,
        "archive": {"start": "000000010000000100000002", "stop": "000000010000000100000002"},
        "lsn": {"start": "1/8000028", "stop": "1/8000100"}, "timestamp": {"start": 10, "stop": 20},
        "info": {"size": 5, "repository": {"delta": 3}},
    });
    let mut offline = backup.clone();
    offline["archive"] = json!({"start": null, "stop": null});
    let info = json!([{
        "db": [{"id": 1, "system-id": 7, "version": "18"}], "backup": [backup, offline], "repo": [{"status": {"code": 0, "message": "ok"}}],
    }]);
    let listing = json!({
        "18-1/0000000100000001/000000010000000100000002-abc.zst": {"size": 9, "time": 21},
        "18-1/0000000100000001/000000010000000100000003-abc.zst.pgbackrest.tmp": {"size": 9, "time": 22},
        "18-1/0000000100000001/000000010000000100000004-abc.zst": {"size": 0, "time": 23},
        "18-1/0000000100000001/000000010000000100000005.partial-abc.zst": {"size": 9, "time": 24},
    });
    let catalogue = Info::parse(&info.to_string()).unwrap().with_archive(&Listing::parse(&listing.to_string()).unwrap(), &BTreeMap::new());
    let system = &catalogue.systems[0];
    assert_eq!((system.segments.size(), system.wal.len()), (64 << 20, 1));
    assert_eq!(catalogue.full_count(), None, "the backup of a stopped server must not expire");
    let report = RepositoryReport::of(&catalogue, None);
    assert_eq!(Vec::from_iter(report.backups.iter().map(|backup| backup.state)), [BackupState::PageErrors]);
    assert_eq!((report.windows[0].from_ms, report.windows[0].to_ms, report.bytes), (20_000, 21_000, 12));
}

#[test]
fn unusable_repository_error_omits_secrets() {
    for (message, expected) in [
        ("[CryptoError] cipher header invalid", "encryption key is wrong"),
        ("[ProtocolError] HTTP request failed with 403\n*** Request Headers ***\nhidden", "403"),
    ] {
        let info = json!([{"db": [], "backup": [], "repo": [{"status": {"code": 99, "message": message}}]}]);
        let error = Info::parse(&info.to_string()).err().unwrap().to_string();
        assert!(error.contains(expected) && !error.contains("hidden"), "{error}");
    }
}

#[test]
fn backup_on_abandoned_timeline_is_not_a_candidate() {
    let fixture =
        Fixture::new().wal(1, 1..9, 0).backup("early", 1, 2, 100).backup("abandoned", 1, 7, 200).fork(2, 5, 300).wal(2, 5..8, 300);
    assert_eq!(fixture.candidates(2, None), ["early"]);
    assert_eq!(fixture.candidates(1, None), ["abandoned", "early"]);
    assert_eq!(fixture.candidates(1, Some(150)), ["early"]);
    assert!(fixture.candidates(1, Some(50)).is_empty());
    assert!(is_full_due(&fixture.branch(2), None, Timestamp::from_second(400).unwrap()));
    assert!(!is_full_due(&fixture.branch(1), None, Timestamp::from_second(400).unwrap()));
    assert!(is_full_due(&fixture.branch(1), None, Timestamp::from_second(7 * DAY).unwrap()));
}

#[test]
fn fallback_backup_must_reach_as_far_as_damaged_one() {
    let whole = Fixture::new().wal(1, 1..9, 0).backup("old", 1, 2, 100).backup("new", 1, 7, 200).annotated("new", annotation::DAMAGED, "y");
    assert_eq!(whole.candidates(1, None), ["old", "new"]);
    let mut with_gap = whole;
    with_gap.0.systems[0].wal.remove(&(1, 4));
    assert_eq!(with_gap.candidates(1, None), ["new"]);
}

proptest! {
    #[test]
    fn gap_of_any_length_is_detected(start in 3_u64..600, length in 1_u64..600) {
        let fixture = Fixture::new().wal(1, 1..start, 0).wal(1, start + length..start + length + 2, 0).backup("a", 1, 2, 100);
        prop_assert_eq!(fixture.branch(1).gap_after(&fixture.0.backups[0], None), Some(start..start + length));
    }

    /// For any retention, a remaining backup can still restore the start of the window.
    #[test]
    fn expiry_keeps_retention_window_restorable(days in 1_u32..40, has_errors in prop::collection::vec(any::<bool>(), 6)) {
        let mut fixture = month().annotated("e", annotation::RETENTION, "1");
        fixture.0.backups.iter_mut().zip(has_errors).for_each(|(backup, has_errors)| backup.has_page_errors = has_errors);
        let deleted = fixture.deletions(Some(days), None);
        let start = (30 - i64::from(days)) * DAY;
        let stays = |backup: &&BackupSet| !deleted.iter().any(|label| label == backup.base());
        let before = fixture.0.backups.iter().rfind(|backup| backup.stopped_at <= start);
        let last_sound = fixture.0.backups.iter().rfind(|backup| backup.is_sound());
        prop_assert!(before.iter().chain(&last_sound).all(stays));
        prop_assert!(fixture.0.backups.iter().filter(|backup| backup.stopped_at > start).all(|backup| stays(&backup)));
    }
}

#[test]
fn segments_awaiting_archiver_are_not_a_gap() {
    let fixture = Fixture::new().wal(1, 1..5, 0).wal(1, 7..8, 0).backup("a", 1, 2, 100);
    let gap = |archived_until| fixture.branch(1).gap_after(&fixture.0.backups[0], Some(archived_until));
    assert_eq!((gap(5), gap(6), gap(9)), (None, Some(5..6), Some(5..7)));
}

#[test]
fn restored_copy_conflicts_but_rejoining_primary_does_not() {
    let fixture = Fixture::new().wal(1, 1..5, 100).backup("a", 1, 2, 100).fork(2, 5, 200).wal(2, 5..7, 210).wal(1, 5..9, 300);
    let latest = |fixture: &Fixture, last_commit| fixture.0.latest_timeline(&fixture.0.systems[0], &LastCommits::from([(1, last_commit)]));
    assert_eq!(fixture.0.suspects(&fixture.0.systems[0])[0].timeline, 1);
    assert_eq!(latest(&fixture, 190), Ok(2));
    assert!(latest(&fixture, 290).unwrap_err().to_string().contains("several clusters"));

    let confirmed = fixture.backup("b", 1, 8, 400).annotated("b", annotation::CURRENT, "y");
    assert_eq!(latest(&confirmed, 290), Ok(1));
    assert!(latest(&confirmed.wal(2, 7..8, 500), 290).is_err(), "the restored copy has archived after the confirmation");
}

#[test]
fn missing_or_shortened_retention_expires_nothing() {
    assert_eq!(month().deletions(Some(7), None), ["a", "b", "c"]);
    assert_eq!(month().deletions(Some(20), None), ["a"]);
    assert!(month().deletions(None, None).is_empty());
    assert!(month().deletions(Some(6), None).is_empty(), "the retention is shorter than the recorded one");
    assert!(month().deletions(Some(7), Some(30)).is_empty(), "the retention is shorter than a member's own");

    // A repository from an earlier release records no retention, but its backups imply at least 21 days.
    let unrecorded = month().with("e", |backup| backup.annotations.clear());
    assert!(unrecorded.deletions(Some(7), None).is_empty());
    assert_eq!(unrecorded.deletions(Some(21), None), ["a"]);
}

#[test]
fn last_sound_backup_is_kept_until_released() {
    let fixture = ["c", "d", "e"].into_iter().fold(month(), |fixture, label| fixture.with(label, |backup| backup.has_page_errors = true));
    assert_eq!(fixture.deletions(Some(7), None), ["a", "c"]);
    let sound = fixture.branch(1).expiry(Retention { days: Some(7), of_members: None, now: 30 * DAY }).last_sound.unwrap();
    assert_eq!((sound.label.as_str(), sound.bytes), ("b", 100 + 14 * 10));
    assert_eq!(fixture.annotated("b", annotation::RELEASED, "y").deletions(Some(7), None), ["a", "b", "c"]);
}

#[test]
fn wal_is_kept_if_later_backup_sorts_before_oldest() {
    assert!(month().0.may_expire_wal());
    assert!(!Fixture::new().backup("a", 2, 9, 100).backup("b", 1, 12, 200).0.may_expire_wal());
}

#[test]
fn bulk_load_does_not_hide_conflicting_timeline() {
    for (end, is_assumed) in [(9, false), (40, true)] {
        let fixture = Fixture::new().wal(1, 1..5, 100).fork(2, 5, 200).wal(1, 5..end, 300);
        assert_eq!(fixture.0.suspects(&fixture.0.systems[0])[0].assumed_commit().is_some(), is_assumed);
    }
}

#[test]
fn timeline_conflict_is_detected_before_later_restore() {
    let fixture = Fixture::new().wal(1, 1..5, 100).fork(2, 5, 200).wal(1, 5..9, 300).fork(3, 7, 400).wal(3, 7..9, 400);
    let before = fixture.0.up_to(1, 2);
    assert!(before.latest_timeline(&before.systems[0], &LastCommits::from([(1, 290)])).is_err());
}

#[test]
fn both_versions_are_recoverable_after_go_back() {
    let former = Fixture::new().wal(1, 1..5, 100).backup("a", 1, 2, 100).wal(1, 5..7, 500).0;
    let mut catalogue = Fixture::new().wal(1, 1..5, 300).backup("b", 1, 2, 210).with("b", |backup| backup.system = 2).0;
    catalogue.systems[0] = System { id: 2, major: 19, numbers: vec![2], ..catalogue.systems[0].clone() };
    catalogue.systems.extend(former.systems);
    catalogue.backups.splice(0..0, former.backups);
    let major_at = |second| catalogue.system_at(Timestamp::from_second(second).ok()).map(|system| system.major).ok();
    assert_eq!([major_at(150), major_at(250), major_at(600)], [Some(18), Some(19), None]);
}
