//! Builds the member key and the standing that this node publishes.

use dcs_core::Moment;
use dcs_core::model::{MemberRecord, Role, ServerState, Tags};
use serde_json::{Map, Value};

use super::limits::PROMOTION_ATTEMPTS;
use super::state::memory::{RewindState, State};
use super::state::reason::Reason;
use super::state::standing::{ROLLBACK_TAG, Standing};
use super::state::wal::{self, ARCHIVE, ARCHIVE_END, AUTO_REINIT, LOGICAL_SLOTS};
use super::state::walsenders::SYNC_EXCLUDED;
use crate::settings::{GlobalConfig, SyncMode};
use crate::types::observation::{DataDir, Monitor, ServerObservation, TaskKind};
use crate::types::preflight::WITHHELD_SETTINGS;
use crate::types::restart::ScheduledRestart;
use crate::types::wal::{MISSING_WAL, WalStatus};

/// The Patroni version that this agent reports. Other agents compare it.
pub const COMPATIBLE_VERSION: &str = "4.1.6";

/// A field of the member key. The role `uninitialized` alone does not distinguish an empty data directory from an unreadable one.
pub(crate) const EMPTY_DATA: &str = "empty_data";

/// The inputs of the member key besides the server observation.
#[derive(Clone, Debug)]
pub(crate) struct Publication<'a> {
    /// The REST URL of this node.
    pub api_url: &'a str,
    /// The URL at which other nodes reach PostgreSQL.
    pub conn_url: &'a str,
    /// The URL at which other nodes reach the pooler.
    pub proxy_url: Option<&'a str>,
    /// The node's current tags.
    pub tags: &'a Tags,
    /// The kind of the running task.
    pub task: Option<TaskKind>,
    /// Whether the lease is valid now.
    pub leads: bool,
    /// Whether the cluster is in maintenance mode.
    pub paused: bool,
}

/// Returns the member record to publish.
pub(crate) fn record(server: &ServerObservation, state: &State, inputs: &Publication<'_>) -> MemberRecord {
    let mut record = MemberRecord {
        conn_url: Some(inputs.conn_url.to_owned()),
        api_url: Some(inputs.api_url.to_owned()),
        proxy_url: inputs.proxy_url.map(str::to_owned),
        state: Some(server.state.as_str().to_owned()),
        role: Some(server.role.as_str().to_owned()),
        version: Some(COMPATIBLE_VERSION.to_owned()),
        checkpoint_after_promote: (inputs.leads && state.repair.rewind != RewindState::Checkpoint).then_some(false),
        tags: inputs.tags.clone(),
        pending_restart: (!server.pending_restart.is_empty()).then(|| server.pending_restart.clone()),
        pause: inputs.paused,
        scheduled_restart: state.server.scheduled_restart.as_ref().map(published_schedule),
        ..MemberRecord::default()
    };
    if server.role == Role::Uninitialized && matches!(server.data_dir, DataDir::Empty | DataDir::HalfCopy) {
        record.other.insert(EMPTY_DATA.to_owned(), true.into());
    }
    record.tags.0.extend(state.rollback.is_open().then(|| (ROLLBACK_TAG.to_owned(), true.into())));
    record.other.extend(state.sites.own.clone().map(|site| ("site".to_owned(), site.into())));
    add_wal_fields(&mut record, server, state);
    if !state.server.withheld_settings.is_empty() {
        record.other.insert(WITHHELD_SETTINGS.to_owned(), state.server.withheld_settings.clone().into());
    }
    if inputs.leads && !state.receivers.excluded.is_empty() {
        record.other.insert(SYNC_EXCLUDED.to_owned(), state.receivers.excluded.iter().map(|(name, code)| (name.as_str(), *code)).collect());
    }
    let is_idle_or_promoting = matches!(inputs.task, None | Some(TaskKind::Promote { .. }));
    let has_positions = matches!(server.state, ServerState::Running | ServerState::Restarting | ServerState::Starting);
    if is_idle_or_promoting && has_positions {
        add_positions(&mut record, server, state);
    }
    record
}

/// Adds the fields for the archive, the logical slots and missing WAL. Each field is omitted where it does not apply.
fn add_wal_fields(record: &mut MemberRecord, server: &ServerObservation, state: &State) {
    let conditions = &state.logical.conditions;
    let slots = || conditions.iter().map(|(name, condition)| (name.clone(), Value::from(condition.as_str()))).collect::<Map<_, _>>().into();
    let fields = [
        (ARCHIVE, state.archive.progress.as_ref().filter(|_| server.role == Role::Primary).map(wal::published)),
        (ARCHIVE_END, state.archive.own_end.map(|next| next.0.into())),
        (LOGICAL_SLOTS, (!conditions.is_empty()).then(slots)),
        (MISSING_WAL, state.missing_wal.segment.as_ref().map(|(segment, _)| segment.as_str().into())),
        (AUTO_REINIT, state.missing_wal.claims_turn.then_some(true.into())),
    ];
    record.other.extend(fields.into_iter().filter_map(|(field, value)| Some((field.to_owned(), value?))));
}

/// Returns the WAL status for health checks, findings and metrics.
pub(crate) fn wal_status(state: &State, server: Option<&ServerObservation>) -> WalStatus {
    let is_primary = server.is_some_and(|server| matches!(server.monitor, Monitor::Primary(_)) && server.role == Role::Primary);
    let (archive, positions) = (&state.archive, state.last_locked_view().and_then(|view| view.status.slots.as_ref()));
    let is_relevant = |name: &String| is_primary || positions.and_then(|positions| positions.get(name)).is_some_and(|lsn| !lsn.is_zero());
    let is_archiving_off = server.is_some_and(|server| archive.off_for == Some(server.postmaster));
    WalStatus {
        is_primary,
        has_taken_over_archive: is_primary && (is_archiving_off || archive.pending == Some((true, 0))),
        archive_gap: archive.progress.as_ref().filter(|_| is_primary).and_then(|progress| progress.gap.clone()),
        archive_pending: archive.pending.filter(|_| is_primary).map_or(0, |(_, pending)| pending),
        archive_failing: is_primary && archive.has_failed,
        missing_wal: state.missing_wal.segment.clone().map(|(segment, _)| segment),
        logical_slots: state.logical.conditions.clone().into_iter().filter(|(name, _)| is_relevant(name)).collect(),
    }
}

fn add_positions(record: &mut MemberRecord, server: &ServerObservation, state: &State) {
    match &server.monitor {
        Monitor::Primary(primary) => {
            record.xlog_location = Some(primary.lsn);
            record.timeline = Some(primary.timeline);
        }
        Monitor::Standby(standby) => {
            record.xlog_location = server.monitor.lsn();
            // A restarted standby reports the start of its WAL segment as received, or nothing.
            record.receive_lsn = server.monitor.lsn().filter(|lsn| !lsn.is_zero());
            record.replay_lsn = Some(standby.replayed).filter(|lsn| !lsn.is_zero());
            record.replication_state = standby.replication_state.clone();
            record.timeline = standby
                .received_timeline
                .or_else(|| standby.control_timeline.filter(|_| server.role == Role::StandbyLeader))
                .or(state.timelines.cached_own);
        }
        Monitor::NotAsked | Monitor::Failed => {}
    }
}

/// Returns the eligibility that this node reports. Of several disqualifying reasons, it names the one that the fewest requests may waive.
pub(crate) fn standing(state: &State, server: Option<&ServerObservation>, tags: &Tags, cfg: &GlobalConfig, now: Moment) -> Standing {
    let (fitness, timelines) = (&state.fitness, &state.timelines);
    let is_stray = timelines.stray.lacks_commits && !timelines.has_no_successor;
    let barred = match state.lock.released_at.filter(|at| now < *at + cfg.ttl) {
        _ if server.is_some_and(ServerObservation::is_half_rewound) => Some(Reason::HalfRewound),
        Some(_) if fitness.crashed_promotions >= PROMOTION_ATTEMPTS => Some(Reason::PromotionCrashed),
        Some(at) if fitness.handovers.contains(&at) => Some(Reason::PromotionStalled),
        Some(_) => Some(Reason::PromotionFailed),
        None if tags.nofailover() => Some(Reason::NoFailover),
        None if fitness.health.is_failed() && !cfg.pause => Some(Reason::ServerFailed),
        None => (is_stray && cfg.synchronous_mode != SyncMode::Off).then_some(Reason::Forked),
    };
    Standing {
        fork: timelines.fork.or(timelines.stray.fork()),
        barred,
        store_rollback: state.rollback.is_open(),
        store_lost: state.cluster.store_reached_at.is_none(),
        lag_exempt: cfg.synchronous_mode != SyncMode::Off && !cfg.has_lag_limit() && !state.server.commits_locally,
    }
}

/// Returns a scheduled restart in the form that the member key publishes.
pub(crate) fn published_schedule(restart: &ScheduledRestart) -> Map<String, Value> {
    let mut published = restart.filters.clone();
    published.insert("schedule".to_owned(), Value::from(restart.at.to_string()));
    let started = restart
        .postmaster_started_at
        .and_then(|seconds| jiff::Timestamp::from_second(seconds).ok())
        .map_or(Value::Null, |time| Value::from(time.to_string()));
    published.insert("postmaster_start_time".to_owned(), started);
    published
}

#[cfg(test)]
mod tests {
    use dcs_core::model::{Lsn, Tags};

    use super::{Publication, record};
    use crate::decide::state::memory::State;
    use crate::decide::tests::Situation;
    use crate::types::observation::Monitor;

    /// Must hold: P5-2
    #[test]
    fn replica_publishes_max_of_received_and_replayed_lsn() {
        let mut server = Situation::replica().obs.server;
        let tags = Tags::default();
        let inputs = Publication { api_url: "", conn_url: "", proxy_url: None, tags: &tags, task: None, leads: false, paused: false };
        // A standby that was restarted, or restores from an archive, has received nothing.
        for (received, replayed, published) in [(2000, 1000, 2000), (0, 1000, 1000)] {
            if let Monitor::Standby(standby) = &mut server.monitor {
                (standby.received, standby.replayed) = (Lsn(received), Lsn(replayed));
            }
            assert_eq!(record(&server, &State::default(), &inputs).xlog_location, Some(Lsn(published)));
        }
    }
}
