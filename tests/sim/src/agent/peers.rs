//! Requests between agents over the simulated network.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::Deadline;
use dcs_core::model::{Lsn, MemberName};
use ha_engine::EngineHandle;
use ha_engine::admin::Operator;
use ha_engine::decide::failsafe::exclusion::FailsafeCall;
use ha_engine::decide::observation::{PeerAnswer, PeerTarget};
use ha_engine::health::Level;
use ha_engine::ports::{PeerReport, Peers};
use tokio::task::JoinSet;

use super::operation;
use crate::world::{PeerRequest, PeerResponse, Reply, World};
use crate::{Name, node_in};

/// The timeout of one status request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// One agent's client for the other agents.
#[derive(Debug)]
pub struct PeerClient {
    me: Name,
    world: World,
}

impl PeerClient {
    /// Creates the client for the agent on `me`.
    pub fn new(me: Name, world: World) -> Self {
        Self { me, world }
    }

    fn note(&self, name: &MemberName, answer: &PeerAnswer) {
        let summary = match answer {
            PeerAnswer::Unreachable => "nothing".to_owned(),
            PeerAnswer::Status(status) if !status.in_recovery => "that it is a primary".to_owned(),
            PeerAnswer::Status(status) => format!("that it is at {}", status.position.0),
        };
        let world = self.world.lock();
        world.trace.note(world.now, self.me, &format!("asks {name}, which says {summary}"));
    }
}

#[async_trait]
impl Peers for PeerClient {
    async fn poll(&self, targets: &[PeerTarget], deadline: Deadline) -> Vec<(MemberName, PeerAnswer)> {
        targets.iter().zip(self.reports(targets, deadline).await).map(|(target, report)| (target.name.clone(), report.answer())).collect()
    }

    async fn reports(&self, targets: &[PeerTarget], deadline: Deadline) -> Vec<PeerReport> {
        let until = deadline.at_most(REQUEST_TIMEOUT);
        let send = |target: &PeerTarget| {
            (target.name.clone(), node_in(&target.api_url).map(|node| self.world.send_to_peer(self.me, node, PeerRequest::State)))
        };
        let pending: Vec<_> = targets.iter().map(send).collect();
        let mut reports = Vec::new();
        for (name, response) in pending {
            let mut report = PeerReport::new(name.clone(), PeerAnswer::Unreachable, None);
            if let Some(response) = response {
                match until.bound("ask a member", response).await {
                    Ok(Ok(Reply::Response(PeerResponse::State(sent)))) => report = *sent,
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
        let send = |target: &PeerTarget| {
            Some((target.name.clone(), self.world.send_to_peer(self.me, node_in(&target.api_url)?, PeerRequest::Health)))
        };
        let pending: Vec<_> = targets.iter().filter_map(send).collect();
        let mut verdicts = BTreeMap::new();
        for (name, response) in pending {
            if let Ok(Ok(Reply::Response(PeerResponse::Health(level)))) = deadline.bound("ask a member", response).await {
                verdicts.insert(name, level);
            }
        }
        Some(verdicts)
    }

    async fn check_failsafe(&self, targets: &[PeerTarget], call: &FailsafeCall, deadline: Deadline) -> Option<BTreeMap<MemberName, Lsn>> {
        let mut pending = JoinSet::new();
        for target in targets {
            let (name, node) = (target.name.clone(), node_in(&target.api_url)?);
            let (me, world, call) = (self.me, self.world.clone(), call.clone());
            pending.spawn(async move { (name, request_failsafe_ack(&world, me, node, call, deadline).await) });
        }
        let mut positions = BTreeMap::new();
        // A single refusal fails the whole check.
        while let Some(Ok((name, ack))) = pending.join_next().await {
            positions.extend(ack?.map(|position| (name, position)));
        }
        self.world.lock().checker.agents.entry(self.me).or_default().is_acknowledged = true;
        Some(positions)
    }

    async fn is_alive(&self, api_url: &str, deadline: Deadline) -> bool {
        let Some(node) = node_in(api_url).filter(|node| *node != self.me) else { return false };
        let response = self.world.send_to_peer(self.me, node, PeerRequest::State);
        matches!(deadline.bound("ask a member", response).await, Ok(Ok(Reply::Response(_))))
    }
}

/// Requests one member's failsafe acknowledgement. Retries once if the member is unreachable.
async fn request_failsafe_ack(world: &World, me: Name, node: Name, call: FailsafeCall, deadline: Deadline) -> Option<Option<Lsn>> {
    for part in [2, 1] {
        let until = deadline.at_most(deadline.remaining() / part);
        match until.bound("ask a member for its word", world.send_to_peer(me, node, PeerRequest::Failsafe(call.clone()))).await {
            Ok(Ok(Reply::Response(PeerResponse::Failsafe(ack)))) => return ack,
            Ok(Err(_)) => tokio::time::sleep_until(until.instant()).await,
            Ok(Ok(_)) | Err(_) => {}
        }
    }
    None
}

/// Serves requests from other agents until this agent exits.
pub async fn serve_peers(me: Name, world: World, handle: EngineHandle, operator: Option<Arc<Operator>>) {
    let mut inbox = world.listen(me);
    while let Some(call) = inbox.recv().await {
        let (world, handle) = (world.clone(), handle.clone());
        let operator = operator.clone();
        // The task is detached, because its deadline bounds it.
        drop(tokio::spawn(async move {
            let response = match &call.payload {
                PeerRequest::State => PeerResponse::State(Box::new(handle.report_to_peer(Deadline::after(REQUEST_TIMEOUT)).await)),
                PeerRequest::Operation(route, body) => PeerResponse::Operation(operation::serve(operator.as_deref(), route, body).await),
                PeerRequest::Health => PeerResponse::Health(handle.health().level()),
                PeerRequest::Failsafe(failsafe) => PeerResponse::Failsafe(handle.acknowledge_failsafe(failsafe.clone()).ok()),
            };
            world.respond_to_peer(call, response);
        }));
    }
}
