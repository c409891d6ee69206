//! Conditional and scheduled restarts.

use dcs_core::model::Role;

use super::schedule::{Due, due};
use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::journal::{Record, Rule};
use crate::decide::state::action::Task;
use crate::decide::state::memory::{RewindState, State};
use crate::types::observation::{DataDir, Postmaster, ServerObservation};
use crate::types::restart::RestartRequest;
pub use crate::types::restart::{ScheduledRestart, version_number};

/// Returns the condition of `request` that is not met, if any.
pub(crate) fn refusal(request: &RestartRequest, server: &ServerObservation, server_version: Option<u32>) -> Option<&'static str> {
    if request.role.as_deref().is_some_and(|role| role != server.role.as_str()) {
        return Some("host role mismatch");
    }
    if let (Some(wanted), Some(running)) = (request.postgres_version, server_version)
        && running >= wanted
    {
        return Some("postgres version mismatch");
    }
    if request.restart_pending && server.pending_restart.is_empty() {
        return Some("pending restart flag is not set");
    }
    None
}

/// Returns the reason why a restart must not start this data directory, if a cycle would not start it either.
pub(crate) fn start_refusal(state: &State, server: &ServerObservation, is_paused: bool) -> Option<&'static str> {
    Some(match state.repair.rewind {
        RewindState::Failed => "a rewind has failed: this node stays out until it is reinitialized",
        // Without `standby.signal` PostgreSQL would start as a primary on the old timeline.
        _ if server.role == Role::Promoted => {
            "a promotion has not finished: outside maintenance mode the agent restarts PostgreSQL as a standby"
        }
        // The server has not been observed since the rewind.
        RewindState::Success => return None,
        _ if server.is_half_rewound() => "a rewind was interrupted: this node stays out until it is rewound to a leader or reinitialized",
        // The fence covers only a server that the rules have started as the primary.
        _ if server.role == Role::Demoted && !is_paused && !starts_as_standby(&server.data_dir) => {
            "this former primary must not start unchecked: outside maintenance mode the agent starts PostgreSQL itself"
        }
        _ => return None,
    })
}

fn starts_as_standby(data_dir: &DataDir) -> bool {
    matches!(data_dir, DataDir::Present { recovery_file: true, .. } | DataDir::Present { backup_label: true, .. })
}

/// Returns the reason why the data of a former leader must not start as a primary. A promotion removes `standby.signal` before it ends
/// recovery. `cluster_state` is from the control file, if that could be read.
pub(crate) fn unfinished_promotion(data_dir: &DataDir, cluster_state: Option<&str>) -> Option<&'static str> {
    if starts_as_standby(data_dir) {
        return None;
    }
    match cluster_state {
        None => Some("the control file could not be read; check the disk, and repeat the restart"),
        Some("in archive recovery" | "shut down in recovery") => {
            Some("a promotion was interrupted; outside maintenance mode the agent restarts PostgreSQL as a standby")
        }
        Some(_) => None,
    }
}

/// Starts a scheduled restart that is due. Returns a status line in that case.
pub(crate) fn scheduled(c: &mut Cycle<'_>) -> Outcome<Option<String>> {
    let Some(scheduled) = c.state.server.scheduled_restart.clone() else {
        return Ok(None);
    };
    if c.paused() || c.task.is_some() {
        return Ok(None);
    }
    let started_at = match c.obs.server.postmaster {
        Postmaster::Running { started_at, .. } => Some(started_at),
        _ => None,
    };
    if let (Some(then), Some(now)) = (scheduled.postmaster_started_at, started_at)
        && then != now
    {
        let line = format!("Cancelling scheduled restart: postgres restart has already happened at {now}");
        c.info(line.clone());
        c.note(Record::new(Rule::RestartDropped, line));
        c.state.server.scheduled_restart = None;
        return Ok(None);
    }
    // A restart that was scheduled during another restart may have come due before the other one ended.
    let was_delayed = scheduled.postmaster_started_at.is_none() && c.now.moment <= c.obs.server.since + c.cfg.loop_wait * 2;
    let was_delayed = std::mem::take(&mut c.state.server.restart_deferred) || was_delayed;
    match due(scheduled.at, c.now.wall, c.cfg.loop_wait) {
        Due::Waiting { seconds } => {
            c.info(format!("Awaiting restart at {} (in {seconds} seconds)", scheduled.at));
            Ok(None)
        }
        Due::Soon(wait) => {
            c.wake_at(c.now.moment + wait);
            Ok(None)
        }
        Due::Stale if !was_delayed => {
            c.warn(format!("Found a stale restart value, cleaning up: {}", scheduled.at));
            let what = format!("dropping the restart scheduled for {}: it is long overdue", scheduled.at);
            c.note(Record::new(Rule::RestartDropped, what));
            c.state.server.scheduled_restart = None;
            Ok(None)
        }
        // A pending restart becomes visible only after the reload has ended.
        Due::Now | Due::Stale if c.obs.settings_pending && scheduled.request().restart_pending => {
            c.state.server.restart_deferred = true;
            Ok(None)
        }
        Due::Now | Due::Stale => {
            c.info(format!("Manual scheduled restart at {}", scheduled.at));
            c.state.server.scheduled_restart = None;
            let request = scheduled.request();
            if let Some(reason) = refusal(&request, &c.obs.server, c.obs.server_version.or(c.obs.server.major_version)) {
                c.info(format!("not proceeding with the restart: {reason}"));
                c.note(Record::new(Rule::RestartRefused, format!("not proceeding with the scheduled restart: {reason}")));
                return Ok(None);
            }
            let timeout = request.timeout.unwrap_or(c.cfg.restart_timeout());
            c.state.server.recovering = true;
            c.state.server.start_timeout = Some(timeout);
            c.task = Some(Task::Restart { timeout });
            Ok(Some(c.note_status(Rule::RestartDue, "restart initiated")))
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::types::restart::version_number;

    #[test]
    fn version_strings_parse_to_numbers() {
        for (text, number) in [
            ("15.2", Some(150_002)),
            ("15.0.2", Some(150_002)),
            (" 15. 2", Some(150_002)),
            ("9.5.3", Some(90_503)),
            ("9.6", Some(90_600)),
            ("15", None),
            ("x.y", None),
        ] {
            assert_eq!(version_number(text), number, "{text}");
        }
    }
}
