//! A model of three nodes, a store and a network that delays, drops and duplicates messages. At most one node may ever write.
//!
//! That holds strictly while the lock ends only by expiry. If it vanishes early (an operator deletes it, a session ends), the next
//! node can take it during the former leader's lease. Failsafe mode must not prolong that overlap: no node continues without the
//! store while another one holds or gets the lock.

use super::*;

/// The lock's TTL, in the model's time units.
const TTL: u64 = 60;
/// The time before the end of its lease at which a primary is stopped.
const FENCING_MARGIN: u64 = 2;
const NODES: usize = 3;
const SEEDS: u64 = 1500;
const STEPS: usize = 1000;

fn duration(units: u64) -> Duration {
    Duration::from_millis(units)
}

fn moment(time: u64) -> Moment {
    Moment::from_origin(duration(1_000_000 + time))
}

fn call(from: usize) -> FailsafeCall {
    FailsafeCall { name: format!("n{from}").as_str().into(), conn_url: String::new(), api_url: String::new(), slots: None }
}

/// A safety rule that is deliberately violated, to check that the model detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Defect {
    None,
    /// The node makes a promise while its lock request is in flight.
    PromisesDuringLockRequest,
    /// The node makes a promise while it holds the lock but is not a primary yet.
    PromisesWhileHoldingLock,
    /// The node requests the lock although it has promised not to.
    RequestsLockDespitePromise,
    /// The node ends its promise early.
    EndsPromiseEarly,
    /// The leader starts the failsafe lease at the last acknowledgement instead of at the request.
    StartsLeaseAtLastResponse,
    /// The leader continues if only a majority acknowledges.
    AcceptsMajority,
}

#[derive(Debug, Default)]
struct Node {
    exclusion: Exclusion,
    lease: Option<LeaderLease>,
    /// The lease from failsafe acknowledgements.
    extension: Option<LeaderLease>,
    primary: bool,
    /// The lock request in flight, its number, and the time at which it was sent.
    request: Option<(Request, u64, u64)>,
    /// The failsafe poll in flight: its number, its start time, and the nodes that have acknowledged.
    poll: Option<(u64, u64, [bool; NODES])>,
}

#[derive(Clone, Copy, Debug)]
enum Message {
    /// A request to the store to acquire or renew the lock.
    LockRequest {
        node: usize,
        number: u64,
        wanted: Wanted,
    },
    /// The store's response.
    LockResponse {
        node: usize,
        number: u64,
        won: bool,
    },
    /// A failsafe request from a leader that cannot reach the store.
    FailsafeRequest {
        from: usize,
        to: usize,
        number: u64,
    },
    FailsafeResponse {
        from: usize,
        to: usize,
        number: u64,
        promised: bool,
    },
}

struct Model {
    defect: Defect,
    /// Whether the lock may vanish before it expires.
    vanishing: bool,
    overlap: bool,
    rng: fastrand::Rng,
    time: u64,
    nodes: [Node; NODES],
    /// The lock holder and the lock's expiry time.
    lock: Option<(usize, u64)>,
    messages: Vec<Message>,
    counter: u64,
    history: Vec<String>,
    promotions: u64,
    extensions: u64,
}

impl Model {
    fn new(seed: u64, defect: Defect, vanishing: bool) -> Self {
        let rng = fastrand::Rng::with_seed(seed);
        Self {
            defect,
            vanishing,
            overlap: false,
            rng,
            time: 0,
            nodes: Default::default(),
            lock: None,
            messages: Vec::new(),
            counter: 0,
            history: Vec::new(),
            promotions: 0,
            extensions: 0,
        }
    }

    fn owner(&self) -> Option<usize> {
        self.lock.filter(|(_, until)| self.time < *until).map(|(owner, _)| owner)
    }

    fn next(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    /// Whether another node has a lease. `only_extended` counts only failsafe leases.
    fn other_leads(&self, node: usize, only_extended: bool) -> bool {
        let (now, others) = (moment(self.time), self.nodes.iter().enumerate().filter(|(other, _)| *other != node));
        let mut leases = others
            .filter(|(_, other)| other.lease.is_some())
            .flat_map(|(_, other)| [other.extension, other.lease.filter(|_| !only_extended)]);
        leases.any(|lease| lease.is_some_and(|lease| lease.is_valid(now)))
    }

    fn ttl(&self) -> Duration {
        duration(if self.defect == Defect::EndsPromiseEarly { TTL / 2 } else { TTL })
    }

    /// Makes `node` read the store and act on the result.
    fn load(&mut self, node: usize) {
        if self.nodes[node].request.is_some() {
            return;
        }
        let (owner, now, ttl, number) = (self.owner(), moment(self.time), self.ttl(), self.next());
        let defect = self.defect;
        let me = &mut self.nodes[node];
        me.exclusion.see(owner == Some(node), ttl, now);
        if defect == Defect::EndsPromiseEarly
            && let Some(promise) = &mut me.exclusion.promise
        {
            promise.term.until = promise.term.until.min(promise.term.made_at + ttl);
        }
        let wanted = match owner {
            None => Wanted::New,
            Some(owner) if owner == node => Wanted::Again,
            Some(_) => {
                // Another node holds the lock, so this node is demoted.
                me.primary = false;
                me.lease = None;
                return;
            }
        };
        if defect == Defect::RequestsLockDespitePromise {
            me.exclusion.promise = None;
        }
        if let Ok(request) = me.exclusion.begin(wanted, ttl, now) {
            me.request = Some((request, number, self.time));
            self.messages.push(Message::LockRequest { node, number, wanted });
            self.history.push(format!("{} n{node} requests the lock", self.time));
        }
    }

    fn time_out_request(&mut self, node: usize) {
        if let Some((request, ..)) = self.nodes[node].request.take() {
            self.nodes[node].exclusion.settle(request, Settled::Unknown);
            self.history.push(format!("{} the lock request of n{node} times out", self.time));
        }
    }

    fn send_failsafe_requests(&mut self, node: usize) {
        let number = self.next();
        let me = &mut self.nodes[node];
        if !me.primary || me.request.is_some() || me.poll.is_some() {
            return;
        }
        let mut agreed = [false; NODES];
        agreed[node] = true;
        me.poll = Some((number, self.time, agreed));
        self.history.push(format!("{} n{node} sends failsafe requests", self.time));
        self.messages.extend((0..NODES).filter(|to| *to != node).map(|to| Message::FailsafeRequest { from: node, to, number }));
    }

    fn deliver(&mut self, message: Message) {
        let now = moment(self.time);
        let ttl = self.ttl();
        match message {
            Message::LockRequest { node, number, wanted } => {
                let won = match self.owner() {
                    Some(owner) => owner == node,
                    None => wanted == Wanted::New || self.lock.is_none_or(|(owner, _)| owner == node),
                };
                if won {
                    self.lock = Some((node, self.time + TTL));
                }
                self.history.push(format!("{} the store receives the request of n{node}: {won}", self.time));
                self.messages.push(Message::LockResponse { node, number, won });
            }
            Message::LockResponse { node, number, won } => {
                let me = &mut self.nodes[node];
                let Some((_, _, sent_at)) = me.request.as_ref().filter(|(_, pending, _)| *pending == number) else { return };
                let lease = LeaderLease::granted(moment(*sent_at), duration(TTL));
                let Some((request, ..)) = me.request.take() else { return };
                if !won {
                    me.exclusion.settle(request, Settled::NotOurs);
                    (me.primary, me.lease) = (false, None);
                } else if lease.is_valid(now) {
                    me.exclusion.settle(request, Settled::Ours(lease));
                    me.lease = Some(me.lease.map_or(lease, |known| known.latest(lease)));
                    self.overlap |= self.other_leads(node, true);
                    self.history.push(format!("{} n{node} has the lock", self.time));
                } else {
                    me.exclusion.settle(request, Settled::Unknown);
                }
            }
            Message::FailsafeRequest { from, to, number } => {
                let defect = self.defect;
                let me = &mut self.nodes[to];
                if (defect == Defect::PromisesDuringLockRequest && me.exclusion.request_in_flight)
                    || defect == Defect::PromisesWhileHoldingLock
                {
                    let (was_in_flight, ours_until) = (me.exclusion.request_in_flight, me.exclusion.ours_until);
                    if defect == Defect::PromisesDuringLockRequest {
                        me.exclusion.request_in_flight = false;
                    } else {
                        me.exclusion.ours_until = None;
                    }
                    let promised = !me.primary && me.exclusion.answer(call(from), ttl, now).is_ok();
                    (me.exclusion.request_in_flight, me.exclusion.ours_until) = (was_in_flight, ours_until);
                    self.messages.push(Message::FailsafeResponse { from: to, to: from, number, promised });
                    return;
                }
                let promised = !me.primary && me.exclusion.answer(call(from), ttl, now).is_ok();
                self.history.push(format!("{} n{to} responds to n{from}: {promised}", self.time));
                self.messages.push(Message::FailsafeResponse { from: to, to: from, number, promised });
            }
            Message::FailsafeResponse { from, to, number, promised } => {
                let defect = self.defect;
                let me = &mut self.nodes[to];
                let Some((_, began, agreed)) = me.poll.as_mut().filter(|(pending, ..)| *pending == number) else { return };
                if !promised && defect != Defect::AcceptsMajority {
                    me.poll = None;
                    (me.primary, me.lease) = (false, None);
                    return;
                }
                agreed[from] = promised;
                let enough = match defect {
                    Defect::AcceptsMajority => agreed.iter().filter(|agreed| **agreed).count() > NODES / 2,
                    _ => *agreed == [true; NODES],
                };
                if !enough {
                    return;
                }
                let lease_start = if defect == Defect::StartsLeaseAtLastResponse { now } else { moment(*began) };
                me.poll = None;
                if me.primary {
                    let lease = LeaderLease::granted(lease_start, duration(TTL));
                    me.lease = Some(me.lease.map_or(lease, |known| known.latest(lease)));
                    me.extension = Some(lease);
                    self.overlap |= self.other_leads(to, false);
                    self.extensions += 1;
                    self.history.push(format!("{} n{to} continues without the store", self.time));
                }
            }
        }
    }

    fn step(&mut self) {
        let node = self.rng.usize(..NODES);
        match self.rng.u8(..100) {
            0..25 => {
                self.time += self.rng.u64(1..8);
                let stops_at = moment(self.time + FENCING_MARGIN);
                for node in &mut self.nodes {
                    if node.lease.is_none_or(|lease| lease.valid_until() <= stops_at) {
                        node.primary = false;
                    }
                }
            }
            25..40 => self.load(node),
            40..46 => self.time_out_request(node),
            46..58 => self.send_failsafe_requests(node),
            58..59 => self.nodes[node].poll = None,
            59 if self.vanishing => {
                self.history.push(format!("{} the lock vanishes", self.time));
                self.lock = None;
            }
            59..68 => {
                // The lock holder may be promoted now or later.
                let (now, me) = (moment(self.time + FENCING_MARGIN), &mut self.nodes[node]);
                if !me.primary && me.lease.is_some_and(|lease| now < lease.valid_until()) {
                    me.primary = true;
                    self.promotions += 1;
                    self.history.push(format!("{} n{node} is a primary", self.time));
                }
            }
            _ if self.messages.is_empty() => {}
            chance => {
                let message = self.messages.swap_remove(self.rng.usize(..self.messages.len()));
                // Some messages are dropped, and some are duplicated.
                if chance >= 96 {
                    return;
                }
                if chance >= 93 {
                    self.messages.push(message);
                }
                self.deliver(message);
            }
        }
    }

    /// Returns the counts of promotions and failsafe extensions, or the history of a violation.
    fn run(mut self, steps: usize) -> Result<(u64, u64), String> {
        for _ in 0..steps {
            self.step();
            let primaries = self.nodes.iter().filter(|node| node.primary).count();
            if self.overlap || (primaries > 1 && !self.vanishing) {
                return Err(self.history.join("\n"));
            }
        }
        Ok((self.promotions, self.extensions))
    }
}

/// Must hold: X20, SAF1
#[test]
fn no_event_order_allows_two_primaries() {
    let (mut promotions, mut extensions) = (0_u64, 0_u64);
    for (seed, vanishing) in (0..SEEDS).flat_map(|seed| [(seed, false), (seed, true)]) {
        match Model::new(seed, Defect::None, vanishing).run(STEPS) {
            Ok((promoted, extended)) => (promotions, extensions) = (promotions + promoted, extensions + extended),
            Err(history) => panic!("seed {seed}, vanishing: {vanishing}:\n{history}"),
        }
    }
    // The model exercises both paths.
    assert!(promotions > SEEDS && extensions > SEEDS, "{promotions} promotions, {extensions} extensions");
}

#[test]
fn model_detects_every_injected_defect() {
    for defect in [
        Defect::PromisesDuringLockRequest,
        Defect::PromisesWhileHoldingLock,
        Defect::RequestsLockDespitePromise,
        Defect::EndsPromiseEarly,
        Defect::StartsLeaseAtLastResponse,
        Defect::AcceptsMajority,
    ] {
        let caught =
            (0..SEEDS).find(|seed| [false, true].into_iter().any(|vanishing| Model::new(*seed, defect, vanishing).run(STEPS).is_err()));
        assert!(caught.is_some(), "{defect:?} was not detected");
    }
}

/// Must hold: case 106, X20
#[test]
fn possible_lock_holder_refuses_failsafe_request() {
    let (ttl, now) = (duration(TTL), moment(0));
    let mut node = Exclusion::default();
    let request = node.begin(Wanted::New, ttl, now).expect("no promise is in force");
    assert_eq!(node.answer(call(1), ttl, now), Err(Claimed), "the lock request is in flight");
    node.settle(request, Settled::Unknown);
    assert_eq!(node.answer(call(1), ttl, now + 10 * ttl), Err(Claimed), "the outcome of the lock request is unknown");
    node.see(true, ttl, now);
    assert_eq!(node.answer(call(1), ttl, now), Err(Claimed), "a view shows this node as the lock holder");
    node.see(false, ttl, now);
    assert_eq!(node.answer(call(1), ttl, now), Ok(()));
}

#[test]
fn failsafe_request_is_accepted_after_lease_expiry() {
    let (ttl, now) = (duration(TTL), moment(0));
    let mut node = Exclusion::default();
    let request = node.begin(Wanted::New, ttl, now).expect("no promise is in force");
    node.settle(request, Settled::Ours(LeaderLease::granted(now, ttl)));
    // The store becomes unreachable, so the outcome of the renewal is unknown.
    let request = node.begin(Wanted::Again, ttl, now + ttl / 2).expect("no promise is in force");
    node.settle(request, Settled::Unknown);
    assert_eq!(node.answer(call(1), ttl, now + ttl / 2), Err(Claimed));
    assert_eq!(node.answer(call(1), ttl, now + ttl), Ok(()));
}

#[test]
fn failsafe_request_is_accepted_after_lock_refusal_or_release() {
    let (ttl, now) = (duration(TTL), moment(0));
    let mut node = Exclusion::default();
    let request = node.begin(Wanted::New, ttl, now).expect("no promise is in force");
    node.settle(request, Settled::NotOurs);
    assert_eq!(node.clone().answer(call(1), ttl, now), Ok(()));
    let request = node.begin(Wanted::New, ttl, now).expect("no promise is in force");
    node.settle(request, Settled::Ours(LeaderLease::granted(now, ttl)));
    node.let_go();
    assert_eq!(node.answer(call(1), ttl, now), Ok(()));
}

#[test]
fn promise_lasts_for_longest_ttl_leader_may_know() {
    let (ttl, now) = (duration(TTL), moment(0));
    let mut node = Exclusion::default();
    node.answer(call(1), ttl, now).expect("the node does not claim the lock");
    let just_before = moment(TTL - 1);
    for known in [ttl / 2, ttl] {
        assert_eq!(node.begin(Wanted::New, known, just_before).err().map(|promise| promise.to), Some(Arc::new(call(1))));
        assert!(node.promise(known, now + ttl).is_none());
    }
    assert!(node.promise(ttl * 2, now + ttl).is_some());
    // A later failsafe request does not shorten the promise either.
    node.answer(call(2), ttl / 4, now + ttl / 2).expect("the node does not claim the lock");
    assert_eq!(node.promise(ttl / 4, just_before).map(|promise| &*promise.to), Some(&call(2)));
    assert!(node.begin(Wanted::New, ttl / 4, now + ttl).is_ok());
}
