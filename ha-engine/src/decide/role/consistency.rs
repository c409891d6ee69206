//! Helps starting standbys reach a consistent state.
//!
//! A standby accepts connections once it has replayed up to its minimum recovery point. After `pg_rewind` that point is the
//! source's insert position, which is reached only when the source writes again. An idle primary may write nothing for 15 s or
//! more, so the leader writes a small WAL record.
//!
//! ```text
//!   member key: replica, `starting` ─► leader wakes ─► record ─► the member replays it and accepts connections
//! ```

use std::collections::BTreeSet;

use dcs_core::model::{Member, MemberName, Role, ServerState, Timeline};

use crate::decide::cycle::Cycle;
use crate::decide::state::action::Command;
use crate::decide::state::backoff::Backoff;
use crate::types::observation::Monitor;

/// Whether `member` may be waiting for WAL on `timeline`: a starting replica that streams and reports no other timeline.
fn may_wait(member: &Member, timeline: Timeline) -> bool {
    let record = &member.record;
    let says = |word: &Option<String>, expected: &str| word.as_deref() == Some(expected);
    says(&record.state, ServerState::Starting.as_str())
        && says(&record.role, Role::Replica.as_str())
        && record.timeline.is_none_or(|theirs| theirs == timeline)
        && !record.tags.nostream()
}

/// Orders a WAL record when a member starts waiting, and repeats with exponential backoff. One record is nearly always enough.
///
/// Skipped in maintenance mode, where an operator may be comparing the positions of idle servers.
pub(crate) fn help_waiting_members(c: &mut Cycle<'_>) {
    let leads = c.lock_is_mine() && c.state.lock.lease.is_some() && !c.paused();
    let timeline = match &c.obs.server.monitor {
        Monitor::Primary(primary) if leads => primary.timeline,
        _ => {
            c.state.replication.helped_members.clear();
            return;
        }
    };
    let waiting: BTreeSet<MemberName> = c
        .view
        .members
        .iter()
        .filter(|member| member.name != *c.me() && may_wait(member, timeline))
        .map(|member| member.name.clone())
        .collect();
    c.state.replication.helped_members.retain(|name, _| waiting.contains(name));
    let now = c.now.moment;
    for name in waiting {
        let help = c.state.replication.helped_members.get(&name).copied().unwrap_or(Backoff::at(now));
        let help = if help.is_due(now) {
            if !c.commands.contains(&Command::WriteWalRecord) {
                c.push(Command::WriteWalRecord);
            }
            c.info(format!("Writing a WAL record because {name} may be waiting for one to become consistent"));
            help.done(now)
        } else {
            help
        };
        c.wake_at(help.due());
        c.state.replication.helped_members.insert(name, help);
    }
}
