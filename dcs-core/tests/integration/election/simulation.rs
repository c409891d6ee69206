//! Simulates five candidates with lost, duplicated and delayed requests, partitions and process restarts. Two candidates must never
//! hold a valid lease at the same time. Each seed reproduces one history.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use dcs_core::adapter::KeyValueDcs;
use dcs_core::election::{Election, Leadership};
use dcs_core::fault::{Connection, FaultyStore, Odds, Plan};
use dcs_core::keys::ClusterPath;
use dcs_core::memory::Server;
use dcs_core::{LeaderLease, Moment};
use tokio::time::timeout;

use super::{ATTEMPT, TIMING, server};

const CANDIDATES: usize = 5;
const STEPS: usize = 40;

/// The last lease that each candidate acted on, and the violations found.
#[derive(Default)]
struct LeaseLog {
    leases: [Option<LeaderLease>; CANDIDATES],
    leaderships: usize,
    lost: usize,
    violations: Vec<String>,
}

impl LeaseLog {
    fn record(&mut self, candidate: usize, lease: LeaderLease, now: Moment) {
        if !lease.is_valid(now) {
            self.violations.push(format!("{now:?}: candidate {candidate} was given {lease:?}"));
        }
        for (other, held) in self.leases.iter().enumerate() {
            if other != candidate && held.is_some_and(|held| held.is_valid(now)) {
                self.violations.push(format!("{now:?}: candidates {other} and {candidate} both lead"));
            }
        }
        self.leases[candidate] = Some(lease);
    }
}

/// One candidate, across all of its process restarts.
struct Candidate {
    index: usize,
    rng: fastrand::Rng,
    server: Arc<Server>,
    log: Arc<Mutex<LeaseLog>>,
    odds: Odds,
    processes: u64,
}

impl Candidate {
    /// Starts a new process with its own connection and a previously unused name.
    fn start_process(&mut self) -> (Election, Plan) {
        self.processes += 1;
        let plan = Plan::by_chance(ATTEMPT, self.rng.u64(..), self.odds);
        let clock = Arc::clone(self.server.clock());
        let store = FaultyStore::new(self.server.client(TIMING), plan.clone());
        let name = format!("candidate{}.{}", self.index, self.processes);
        let dcs = KeyValueDcs::new(store, Arc::clone(&clock), ClusterPath::new(None, "task"), name.as_str().into(), TIMING)
            .with_seed(self.rng.u64(..));
        (Election::start(Arc::new(dcs), name.into(), clock, TIMING), plan)
    }

    fn span(&mut self, longest: u64) -> Duration {
        Duration::from_millis(self.rng.u64(1..longest))
    }

    async fn simulate(mut self) {
        let (mut election, mut plan) = self.start_process();
        for _ in 0..STEPS {
            let time_limit = self.span(60_000);
            match self.rng.u32(0..100) {
                0..60 => {
                    if let Ok(Ok(leadership)) = timeout(time_limit, election.campaign()).await {
                        self.log.lock().unwrap().leaderships += 1;
                        self.lead(leadership, &plan).await;
                    }
                }
                60..75 => self.cut(&plan).await,
                // The process dies: its requests no longer reach the store, and it stops acting as leader.
                75..85 => {
                    plan.set_connection(Connection::Cut);
                    self.log.lock().unwrap().leases[self.index] = None;
                    (election, plan) = self.start_process();
                }
                _ => tokio::time::sleep(time_limit).await,
            }
        }
        plan.set_odds(Odds::default());
    }

    /// Acts as leader for a random number of steps, or until the leadership is lost.
    async fn lead(&mut self, leadership: Leadership, plan: &Plan) {
        let clock = Arc::clone(self.server.clock());
        for _ in 0..self.rng.u32(1..30) {
            let Ok(lease) = leadership.lease() else { break };
            self.log.lock().unwrap().record(self.index, lease, clock.now());
            if self.rng.u32(0..20) == 0 {
                self.cut(plan).await;
            }
            let pause = self.span(6_000);
            if let Ok(lost) = timeout(pause, leadership.lost()).await {
                let now = clock.now();
                let mut log = self.log.lock().unwrap();
                log.lost += 1;
                if leadership.lease() != Err(lost) {
                    log.violations.push(format!("{now:?}: candidate {} has found again what it had lost", self.index));
                }
                break;
            }
        }
        match self.rng.u32(0..3) {
            // The candidate stops its work and resigns.
            0 => {
                self.log.lock().unwrap().leases[self.index] = None;
                let _ = timeout(self.span(10_000), leadership.resign()).await;
            }
            // The candidate drops the leadership, but its background work continues until the lease ends.
            1 => drop(leadership),
            // The candidate keeps working while the leadership lasts.
            _ => drop(leadership.hold(tokio::time::sleep(self.span(30_000))).await),
        }
    }

    async fn cut(&mut self, plan: &Plan) {
        plan.set_connection(if self.rng.bool() { Connection::Cut } else { Connection::Silent });
        tokio::time::sleep(self.span(40_000)).await;
        plan.set_connection(Connection::Up);
    }
}

async fn history(seed: u64) -> LeaseLog {
    let server = server();
    let log = Arc::new(Mutex::new(LeaseLog::default()));
    let odds = Odds {
        drop_request: 0.05,
        drop_answer: 0.05,
        duplicate: 0.05,
        refuse: 0.05,
        late: 0.05,
        delay: 0.2,
        longest: Duration::from_secs(8),
    };
    let candidates = (0..CANDIDATES).map(|index| {
        let rng = fastrand::Rng::with_seed(seed ^ (index as u64 + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15));
        Candidate { index, rng, server: Arc::clone(&server), log: Arc::clone(&log), odds, processes: 0 }.simulate()
    });
    futures::future::join_all(candidates).await;
    // After any history, a new candidate must be able to lead once the last lock has expired.
    let (last, _) =
        Candidate { index: 0, rng: fastrand::Rng::with_seed(seed), server, log: Arc::clone(&log), odds: Odds::default(), processes: 1_000 }
            .start_process();
    if timeout(TIMING.ttl * 3, last.campaign()).await.is_err() {
        log.lock().unwrap().violations.push("nobody can lead any more".to_owned());
    }
    std::mem::take(&mut *log.lock().unwrap())
}

fn run(seed: u64) -> LeaseLog {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(history(seed))
}

#[test]
fn two_candidates_never_lead_at_the_same_time() {
    // `QUORATE_SEED` replays one history, and `QUORATE_SEEDS` runs more of them.
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let (first, last) = match number("QUORATE_SEED") {
        Some(seed) => (seed, seed),
        None => (0, number("QUORATE_SEEDS").unwrap_or(60)),
    };
    let (mut leaderships, mut lost) = (0, 0);
    for seed in first..=last {
        let log = run(seed);
        assert!(log.violations.is_empty(), "QUORATE_SEED={seed}: {:#?}", log.violations);
        leaderships += log.leaderships;
        lost += log.lost;
    }
    let histories = (last - first + 1) as usize;
    println!("{histories} histories, {leaderships} leaderships, {lost} of them lost");
    assert!(leaderships > 5 * histories && lost > histories, "{leaderships} leaderships, {lost} lost: the histories show nothing");
}

#[test]
fn same_seed_reproduces_election_history() {
    let (one, other) = (run(7), run(7));
    assert_eq!((one.leases, one.leaderships, one.lost), (other.leases, other.leaderships, other.lost));
}
