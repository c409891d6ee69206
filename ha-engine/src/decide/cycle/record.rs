//! Completes a cycle's journal records with the state that the decision saw.

use dcs_core::model::MemberName;

use super::Cycle;
use crate::decide::journal::{Outcome, Record, Rule};
use crate::decide::state::action::Effect;
use crate::types::observation::Monitor;

/// Records any change for which no rule has left a record.
pub(crate) fn complete(c: &mut Cycle<'_>, line: &str) {
    let unaccounted = !c.journal.iter().any(|record| record.rule.outcome() == Outcome::Changed);
    if unaccounted {
        if let Some(task) = &c.task {
            let record = Record::new(Rule::Task, line).fact("task", task.name());
            c.note(record);
        } else if let Some(deed) = c.effects.iter().find_map(deed) {
            let record = Record::new(Rule::Effect, line).fact("done", deed);
            c.note(record);
        }
    }
}

/// Adds the facts that every record has: the lock holder and this node's role, position and timeline.
pub(crate) fn with_surroundings(c: &Cycle<'_>, record: Record) -> Record {
    let monitor = &c.obs.server.monitor;
    let timeline = match monitor {
        Monitor::Primary(primary) => Some(primary.timeline),
        Monitor::Standby(standby) => standby.received_timeline.or(c.memory.own_last_timeline),
        Monitor::NotAsked | Monitor::Failed => None,
    };
    let told = |name: &str| record.facts.iter().any(|fact| fact.name == name);
    let (position, timeline) = (monitor.lsn().filter(|_| !told("my_position")), timeline.filter(|_| !told("my_timeline")));
    record
        .fact("lock", c.view.leader_name().map_or("free", MemberName::as_str))
        .fact("my_role", c.role())
        .fact_if("my_position", position)
        .fact_if("my_timeline", timeline)
        .fact_if("paused", c.paused().then_some("yes"))
}

/// Describes an effect for the journal. `None` for routine effects.
fn deed(effect: &Effect) -> Option<String> {
    Some(match effect {
        Effect::Demote(kind) => format!("PostgreSQL is stopped and becomes a standby ({})", kind.as_str()),
        Effect::StopImmediately => "PostgreSQL is stopped".to_owned(),
        Effect::CancelTask => "the running task is cancelled".to_owned(),
        Effect::ReleaseLock(_) => "the leader lock is released".to_owned(),
        Effect::WriteInitialize(_, system_id) => format!("the initialize key is written: {system_id}"),
        Effect::CancelInitialize => "the initialize key is removed".to_owned(),
        Effect::WriteConfig => "the config key is written".to_owned(),
        Effect::WriteHistory(_) => "the history key is written".to_owned(),
        Effect::ResumeReplay => "WAL replay is resumed".to_owned(),
        Effect::FollowByReload(plan) => match &plan.upstream {
            Some(upstream) => format!("PostgreSQL follows {}", upstream.name),
            None => "PostgreSQL has no upstream".to_owned(),
        },
        Effect::MoveDataDirectoryAside => "the data directory is moved aside".to_owned(),
        Effect::Exit(_) => "the agent exits".to_owned(),
        _ => return None,
    })
}
