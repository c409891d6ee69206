//! Clients that write and read a few keys, and record each result with its timing.

use dcs_raft::command::{Condition, Done, Operation as Op, Reply, Transaction};
use dcs_raft::identity::ProposalId;
use dcs_raft::message::{Request, Response};
use fastrand::Rng;

use super::linearizable::{Action, Operation, Outcome};

/// A client retries after this long without a response.
const ATTEMPT_MS: u64 = 700;

/// A client abandons an operation after this long.
const TIMEOUT_MS: u64 = 3_500;

/// The number of keys that the clients use.
pub(crate) const KEYS: usize = 3;

#[derive(Debug)]
struct InFlight {
    key: usize,
    action: Action,
    began: u64,
    last_sent: u64,
    request: Request,
}

/// A client that runs one operation at a time.
#[derive(Debug)]
pub(crate) struct Client {
    id: u64,
    number: u64,
    in_flight: Option<InFlight>,
    /// The sequence number of the current operation. It continues when the client changes its id.
    pub(crate) serial: u64,
    last_value: u64,
    last_seen: [Option<u64>; KEYS],
    pub(crate) finished: u64,
}

/// A finished operation and the index of its key.
pub(crate) type KeyedOperation = (usize, Operation);

impl Client {
    pub(crate) fn new(rng: &mut Rng) -> Self {
        Self { id: rng.u64(1..), number: 0, in_flight: None, serial: 0, last_value: 0, last_seen: [None; KEYS], finished: 0 }
    }

    /// Starts an operation or retries the current one. Returns the operation that timed out, if any, and the request to send.
    pub(crate) fn step(&mut self, now: u64, rng: &mut Rng) -> (Option<KeyedOperation>, Option<Request>) {
        let mut abandoned = None;
        match &mut self.in_flight {
            Some(in_flight) if now - in_flight.began > TIMEOUT_MS => {
                abandoned = self.abandon();
            }
            Some(in_flight) if now - in_flight.last_sent > ATTEMPT_MS => {
                in_flight.last_sent = now;
                return (None, Some(in_flight.request.clone()));
            }
            Some(_) => return (None, None),
            None => {}
        }
        (abandoned, Some(self.begin(now, rng)))
    }

    fn begin(&mut self, now: u64, rng: &mut Rng) -> Request {
        let key = rng.usize(..KEYS);
        self.serial += 1;
        self.last_value += 1;
        // The value is unique across clients, because their ids are.
        let value = (self.id << 16) | self.last_value;
        let action = match rng.u8(..8) {
            0 | 1 => Action::Write(value),
            2 => Action::Delete,
            3 => Action::Create(value),
            4 => match self.last_seen[key] {
                Some(expected) => Action::Swap { expected, value },
                None => Action::Create(value),
            },
            _ => Action::Read,
        };
        let request = self.request(key, action);
        self.in_flight = Some(InFlight { key, action, began: now, last_sent: now, request: request.clone() });
        request
    }

    fn request(&mut self, key: usize, action: Action) -> Request {
        let key = key_name(key);
        let put = |value: u64| Op::Put { key: key_of(&key), value: value.to_be_bytes().to_vec(), handle: None };
        let transaction = match action {
            Action::Read => return Request::Read { prefix: key },
            Action::Write(value) => Transaction { then: vec![put(value)], ..Transaction::default() },
            Action::Delete => Transaction { then: vec![Op::Delete { key }], ..Transaction::default() },
            Action::Create(value) => {
                Transaction { conditions: vec![Condition::Absent { key: key_of(&key) }], then: vec![put(value)], ..Transaction::default() }
            }
            Action::Swap { expected, value } => Transaction {
                conditions: vec![Condition::Value { key: key_of(&key), value: expected.to_be_bytes().to_vec() }],
                then: vec![put(value)],
                ..Transaction::default()
            },
        };
        self.number += 1;
        Request::Propose { proposal: ProposalId { client: self.id, number: self.number }, transaction }
    }

    /// Handles a response to the current operation. Returns `None` if the response does not settle the outcome.
    pub(crate) fn handle_response(&mut self, response: &Response, now: u64) -> Option<KeyedOperation> {
        let in_flight = self.in_flight.as_ref()?;
        let outcome = match (response, in_flight.action) {
            (Response::Applied(reply), Action::Write(_) | Action::Delete | Action::Create(_) | Action::Swap { .. }) => outcome_of(reply),
            (Response::Keys { keys, .. }, Action::Read) => Outcome::Found(
                keys.iter()
                    .find(|key| key.key == key_name(in_flight.key))
                    .map(|key| u64::from_be_bytes(key.value.as_slice().try_into().expect("what was written"))),
            ),
            (Response::Unknown(_) | Response::Refused(_), _) => return None,
            (other, action) => panic!("{action:?} was answered {other:?}"),
        };
        if let Outcome::Found(value) = outcome {
            self.last_seen[in_flight.key] = value;
        }
        let operation = Operation { action: in_flight.action, outcome, began: in_flight.began, ended: now };
        let key = in_flight.key;
        self.in_flight = None;
        self.finished += 1;
        Some((key, operation))
    }

    /// Abandons the current operation with an unknown outcome. The client continues under a new id, as a restarted process would.
    pub(crate) fn abandon(&mut self) -> Option<KeyedOperation> {
        let in_flight = self.in_flight.take()?;
        self.id = self.id.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1) | 1;
        self.number = 0;
        if in_flight.action == Action::Read {
            return None;
        }
        let operation = Operation { action: in_flight.action, outcome: Outcome::Unknown, began: in_flight.began, ended: u64::MAX };
        Some((in_flight.key, operation))
    }
}

fn outcome_of(reply: &Reply) -> Outcome {
    assert!(!reply.done.contains(&Done::HandleGone), "no handle was used");
    if reply.held { Outcome::Done } else { Outcome::Refused }
}

fn key_name(key: usize) -> String {
    format!("/sim/{key}")
}

fn key_of(name: &str) -> String {
    name.to_owned()
}
