//! The released interface of the rules. This module only converts: it holds no rule, and no rule imports it.

pub mod action;
mod convert;
pub mod member;
pub mod memory;

use self::action::{Answers, Step};
use self::memory::Memory;
use super::{Now, step};
use crate::settings::GlobalConfig;
use crate::types::observation::Observation;

/// Makes one HA decision, or returns the requests whose responses it needs first.
///
/// Call it again with the same arguments and the new responses until it returns [`Step::Done`]. It is deterministic.
///
/// [`Memory`] holds only part of the engine's state. Each call therefore assumes that:
///
/// - this process won a lock that names this node, and a free lock has just become free;
/// - the server is healthy and has no site, the store was never rolled back, and no two timelines share an ID;
/// - no WAL is archived or missing, and a logical slot has existed only if `/status` or the server has it;
/// - a crashed standby has already failed to start, so it gets single-user recovery before a rewind.
pub fn decide(obs: &Observation, cfg: &GlobalConfig, memory: &Memory, now: Now, answers: &Answers) -> Step {
    let (input, state, mut known) = (obs.clone().into(), memory.clone().into(), answers.into());
    loop {
        let asks = match step(&input, cfg, &state, now, &known) {
            Ok(decision) => return Step::Done(Box::new(decision.into())),
            Err(asks) => asks,
        };
        // Several requests can have the same released form, to which the caller responds only once.
        match asks.iter().find_map(|ask| Some((ask.clone(), answers.get(&ask.clone().into())?))) {
            Some((ask, answer)) => known.add(ask, answer.clone().into()),
            None => return Step::Ask(asks.into_iter().map(Into::into).collect()),
        }
    }
}
