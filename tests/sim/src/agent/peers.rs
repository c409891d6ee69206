//! Agents that ask each other, over the simulated network.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::Deadline;
use dcs_core::model::{Lsn, MemberName};
use ha_engine::EngineHandle;
use ha_engine::decide::failsafe::exclusion::FailsafeCall;
use ha_engine::decide::observation::{PeerAnswer, PeerTarget};
use ha_engine::health::Level;
use ha_engine::operation::Operator;
use ha_engine::ports::{PeerReport, Peers};
use tokio::task::JoinSet;

use super::operation;
use crate::world::{Asked, Reply, Told, World};
use crate::{Name, node_in};

/// How long one question may take.
const PATIENCE: Duration = Duration::from_secs(2);

/// The other agents, as seen from one.
#[derive(Debug)]
pub struct OtherAgents {
    me: Name,
    world: World,
}

impl OtherAgents {
    /// Those that `me` can ask.
    pub fn new(me: Name, world: World) -> Self {
        Self { me, world }
    }

    fn note(&self, name: &MemberName, answer: &PeerAnswer) {
        let said = match answer {
            PeerAnswer::Unreachable => "nothing".to_owned(),
            PeerAnswer::Status(status) if !status.in_recovery => "that it is a primary".to_owned(),
            PeerAnswer::Status(status) => format!("that it is at {}", status.position.0),
        };
        let world = self.world.lock();
        world.trace.note(world.now, self.me, &format!("asks {name}, which says {said}"));
    }
}

#[async_trait]
impl Peers for OtherAgents {
    async fn poll(&self, targets: &[PeerTarget], deadline: Deadline) -> Vec<(MemberName, PeerAnswer)> {
        targets.iter().zip(self.reports(targets, deadline).await).map(|(target, report)| (target.name.clone(), report.answer())).collect()
    }

    async fn reports(&self, targets: &[PeerTarget], deadline: Deadline) -> Vec<PeerReport> {
        let until = deadline.at_most(PATIENCE);
        let ask = |target: &PeerTarget| {
            (target.name.clone(), node_in(&target.api_url).map(|node| self.world.ask_peer(self.me, node, Asked::State)))
        };
        let asked: Vec<_> = targets.iter().map(ask).collect();
        let mut reports = Vec::new();
        for (name, answer) in asked {
            let mut report = PeerReport::new(name.clone(), PeerAnswer::Unreachable, None);
            if let Some(answer) = answer {
                match until.bound("ask a member", answer).await {
                    Ok(Ok(Reply::Answer(Told::State(sent)))) => report = *sent,
                    // The request or the response was lost.
                    Ok(Err(_)) => tokio::time::sleep_until(until.instant()).await,
                    Ok(Ok(_)) | Err(_) => {}
                }
            }
            self.note(&name, &report.answer());
            reports.push(report);
        }
        reports
    }

    async fn health(&self, targets: &[PeerTarget], deadline: Deadline) -> Option<BTreeMap<MemberName, Level>> {
        let ask = |target: &PeerTarget| Some((target.name.clone(), self.world.ask_peer(self.me, node_in(&target.api_url)?, Asked::Health)));
        let asked: Vec<_> = targets.iter().filter_map(ask).collect();
        let mut verdicts = BTreeMap::new();
        for (name, answer) in asked {
            if let Ok(Ok(Reply::Answer(Told::Health(level)))) = deadline.bound("ask a member", answer).await {
                verdicts.insert(name, level);
            }
        }
        Some(verdicts)
    }

    async fn ask_for_word(&self, targets: &[PeerTarget], call: &FailsafeCall, deadline: Deadline) -> Option<BTreeMap<MemberName, Lsn>> {
        let mut asked = JoinSet::new();
        for target in targets {
            let (name, node) = (target.name.clone(), node_in(&target.api_url)?);
            let (me, world, call) = (self.me, self.world.clone(), call.clone());
            asked.spawn(async move { (name, ask_one_for_word(&world, me, node, call, deadline).await) });
        }
        let mut positions = BTreeMap::new();
        // One "no" is enough.
        while let Some(Ok((name, word))) = asked.join_next().await {
            positions.extend(word?.map(|position| (name, position)));
        }
        Some(positions)
    }

    async fn is_alive(&self, api_url: &str, deadline: Deadline) -> bool {
        let Some(node) = node_in(api_url).filter(|node| *node != self.me) else { return false };
        let answer = self.world.ask_peer(self.me, node, Asked::State);
        matches!(deadline.bound("ask a member", answer).await, Ok(Ok(Reply::Answer(_))))
    }
}

/// Whether one member gives its word. Who cannot be reached is asked once more.
async fn ask_one_for_word(world: &World, me: Name, node: Name, call: FailsafeCall, deadline: Deadline) -> Option<Option<Lsn>> {
    for part in [2, 1] {
        let until = deadline.at_most(deadline.remaining() / part);
        match until.bound("ask a member for its word", world.ask_peer(me, node, Asked::Word(call.clone()))).await {
            Ok(Ok(Reply::Answer(Told::Word(word)))) => return word,
            Ok(Err(_)) => tokio::time::sleep_until(until.instant()).await,
            Ok(Ok(_)) | Err(_) => {}
        }
    }
    None
}

/// Answers the questions of others, for as long as this agent lives.
pub async fn answer_others(me: Name, world: World, handle: EngineHandle, operator: Option<Arc<Operator>>) {
    let mut questions = world.listen(me);
    while let Some(question) = questions.recv().await {
        let (world, handle) = (world.clone(), handle.clone());
        let operator = operator.clone();
        // Detached: it ends by its deadline.
        drop(tokio::spawn(async move {
            let answer = match &question.asked {
                Asked::State => Told::State(Box::new(handle.report_to_peer(Deadline::after(PATIENCE)).await)),
                Asked::Operation(route, body) => Told::Operation(operation::serve(operator.as_deref(), route, body).await),
                Asked::Health => Told::Health(handle.health().level()),
                Asked::Word(call) => Told::Word(handle.acknowledge_failsafe(call.clone()).ok()),
            };
            world.answer_peer(question, answer);
        }));
    }
}
