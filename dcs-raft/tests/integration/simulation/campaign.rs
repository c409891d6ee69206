//! Candidates that compete for one lock, as agents do. A winner acts as leader until its lease ends, and two must never overlap.

use dcs_raft::command::{Condition, Done, Operation as Op, Transaction};
use dcs_raft::identity::ProposalId;
use dcs_raft::message::{Request, Response};
use fastrand::Rng;

const TTL_MS: u64 = 3_000;

/// The interval between attempts to acquire or renew the lock.
const PERIOD_MS: u64 = 700;

const LOCK: &str = "/lock";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequestKind {
    Handle,
    Lock,
    Renewal,
}

/// A simulated agent that competes for the lock.
#[derive(Debug)]
pub(crate) struct Candidate {
    name: String,
    id: u64,
    /// The proposal number of the latest request.
    pub(crate) number: u64,
    /// The request in flight, with its kind and the time of its first attempt.
    in_flight: Option<(RequestKind, u64, Request)>,
    /// The handle, and the send time of the request that granted it.
    handle: Option<(u64, u64)>,
    /// The end of the candidate's lease.
    leads_until: u64,
    next: u64,
}

impl Candidate {
    pub(crate) fn new(position: usize, rng: &mut Rng) -> Self {
        Self {
            name: format!("candidate {position}"),
            id: rng.u64(1..),
            number: 0,
            in_flight: None,
            handle: None,
            leads_until: 0,
            next: rng.u64(..PERIOD_MS),
        }
    }

    /// Whether the candidate considers itself the leader.
    pub(crate) fn leads(&self, now: u64) -> bool {
        now < self.leads_until
    }

    pub(crate) fn step(&mut self, now: u64) -> Option<Request> {
        if now < self.next {
            return None;
        }
        self.next = now + PERIOD_MS;
        // Retry the request, because its outcome is unknown. The lease still counts from the first attempt.
        if let Some((_, _, request)) = &self.in_flight {
            return Some(request.clone());
        }
        let (kind, transaction) = match self.handle {
            None => (RequestKind::Handle, Transaction { then: vec![Op::Grant { ttl_ms: TTL_MS }], ..Transaction::default() }),
            Some((handle, _)) if self.leads(now) => (
                RequestKind::Renewal,
                Transaction {
                    conditions: vec![Condition::BoundTo { key: LOCK.to_owned(), handle }],
                    then: vec![Op::Refresh { handle }],
                    otherwise: Vec::new(),
                },
            ),
            Some((handle, _)) => (
                RequestKind::Lock,
                Transaction {
                    conditions: vec![Condition::Absent { key: LOCK.to_owned() }, Condition::Alive { handle }],
                    then: vec![
                        Op::Refresh { handle },
                        Op::Put { key: LOCK.to_owned(), value: self.name.clone().into_bytes(), handle: Some(handle) },
                    ],
                    otherwise: vec![Op::Refresh { handle }],
                },
            ),
        };
        self.number += 1;
        let request = Request::Propose { proposal: ProposalId { client: self.id, number: self.number }, transaction };
        self.in_flight = Some((kind, now, request.clone()));
        Some(request)
    }

    pub(crate) fn handle_response(&mut self, response: &Response) {
        let Some((kind, sent, _)) = self.in_flight else { return };
        let Response::Applied(reply) = response else { return };
        self.in_flight = None;
        let gone = reply.done.contains(&Done::HandleGone);
        match kind {
            RequestKind::Handle => self.handle = Some((reply.index, sent)),
            RequestKind::Lock if reply.held && !gone => self.leads_until = sent + TTL_MS,
            RequestKind::Renewal if reply.held && !gone => self.leads_until = self.leads_until.max(sent + TTL_MS),
            RequestKind::Renewal => self.leads_until = 0,
            RequestKind::Lock => {}
        }
        if gone {
            self.handle = None;
        }
    }
}
