//! Completes a cycle's journal records with the state that the decision saw.

use dcs_core::model::MemberName;

use super::Cycle;
use crate::decide::journal::{Outcome, Record, Rule};
use crate::decide::state::action::Command;
use crate::types::observation::Monitor;

/// Records any change for which no rule has left a record.
pub(crate) fn complete(c: &mut Cycle<'_>, line: &str) {
    let unaccounted = !c.journal.iter().any(|record| record.rule.outcome() == Outcome::Changed);
    if unaccounted {
        if let Some(task) = &c.task {
            let record = Record::new(Rule::Task, line).fact("task", task.name());
            c.note(record);
        } else if let Some(effect) = c.commands.iter().find_map(describe_effect) {
            let record = Record::new(Rule::Effect, line).fact("done", effect);
            c.note(record);
        }
    }
}

/// Adds the facts that every record has: the lock holder and this node's role, position and timeline.
pub(crate) fn with_common_facts(c: &Cycle<'_>, record: Record) -> Record {
    let monitor = &c.obs.server.monitor;
    let timeline = match monitor {
        Monitor::Primary(primary) => Some(primary.timeline),
        Monitor::Standby(standby) => standby.received_timeline.or(c.state.timelines.own),
        Monitor::NotAsked | Monitor::Failed => None,
    };
    let has_fact = |name: &str| record.facts.iter().any(|fact| fact.name == name);
    let (position, timeline) = (monitor.lsn().filter(|_| !has_fact("my_position")), timeline.filter(|_| !has_fact("my_timeline")));
    record
        .fact("lock", c.view.leader_name().map_or("free", MemberName::as_str))
        .fact("my_role", c.role())
        .fact_if("my_position", position)
        .fact_if("my_timeline", timeline)
        .fact_if("paused", c.paused().then_some("yes"))
}

/// Describes the effect of `command` for the journal. Returns `None` for routine commands.
fn describe_effect(command: &Command) -> Option<String> {
    Some(match command {
        Command::Demote(kind) => format!("PostgreSQL is stopped and becomes a standby ({})", kind.as_str()),
        Command::StopImmediately => "PostgreSQL is stopped".to_owned(),
        Command::CancelTask => "the running task is cancelled".to_owned(),
        Command::ReleaseLock(_) => "the leader lock is released".to_owned(),
        Command::WriteInitialize(_, system_id) => format!("the initialize key is written: {system_id}"),
        Command::CancelInitialize => "the initialize key is removed".to_owned(),
        Command::WriteConfig => "the config key is written".to_owned(),
        Command::WriteHistory(_) => "the history key is written".to_owned(),
        Command::ResumeReplay => "WAL replay is resumed".to_owned(),
        Command::FollowByReload(plan) => match &plan.upstream {
            Some(upstream) => format!("PostgreSQL follows {}", upstream.name),
            None => "PostgreSQL has no upstream".to_owned(),
        },
        Command::MoveDataDirectoryAside => "the data directory is moved aside".to_owned(),
        Command::Exit(_) => "the agent exits".to_owned(),
        _ => return None,
    })
}
