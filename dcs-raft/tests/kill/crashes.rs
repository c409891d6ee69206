//! Trials that kill nodes at random times under write load.

use std::time::Duration;

use crate::support::load::Load;
use crate::support::nodes::{Nodes, Options};
use crate::support::{TIMEOUT, eventually};

/// The default number of kill rounds in each of the two trials.
const ROUNDS: usize = 100;

/// The environment variable that overrides `ROUNDS`.
const ROUNDS_VARIABLE: &str = "QUORATE_KILL_ROUNDS";

/// The maximum time between two rounds, in the trial that kills one node at a time.
const MAX_KILL_INTERVAL: Duration = Duration::from_millis(300);

/// The minimum number of acknowledged writes between two kills of all nodes.
const WRITES: u64 = 4;

fn rounds() -> usize {
    let configured = std::env::var(ROUNDS_VARIABLE).ok();
    configured.map_or(ROUNDS, |text| text.parse().unwrap_or_else(|_| panic!("{ROUNDS_VARIABLE} is no number: {text}")))
}

/// Sleeps for a random time of up to `longest`.
async fn sleep_randomly(longest: Duration) {
    tokio::time::sleep(longest.mul_f64(fastrand::f64())).await;
}

pub(crate) async fn nodes_are_killed_one_at_a_time() {
    let nodes = Nodes::start(Options::quick(3)).await;
    let mut load = Load::start(&nodes, 3, 2);
    for _ in 0..rounds() {
        sleep_randomly(MAX_KILL_INTERVAL).await;
        let node = fastrand::usize(..nodes.len());
        nodes.kill(node);
        sleep_randomly(MAX_KILL_INTERVAL / 3).await;
        nodes.start_node(node);
        load.check();
    }
    assert_recovered(&nodes, load).await;
}

pub(crate) async fn all_nodes_are_killed_at_once() {
    let nodes = Nodes::start(Options::quick(3)).await;
    let mut load = Load::start(&nodes, 3, 2);
    for _ in 0..rounds() {
        let before = load.acknowledged();
        eventually("the cluster takes writes", TIMEOUT, || async {
            let acknowledged = load.acknowledged() - before;
            if acknowledged >= WRITES { Ok(()) } else { Err(format!("{acknowledged} were acknowledged")) }
        })
        .await;
        sleep_randomly(Duration::from_millis(20)).await;
        nodes.kill_all();
        for node in 0..nodes.len() {
            nodes.start_node(node);
        }
        load.check();
    }
    assert_recovered(&nodes, load).await;
}

/// Asserts that all nodes recover, agree with each other, and hold every acknowledged write.
async fn assert_recovered(nodes: &Nodes, load: Load) {
    let results = load.end().await;
    nodes.serve().await;
    nodes
        .until("all nodes have applied the same", |statuses| {
            let applied = |node: usize| statuses[node].as_ref().map(|status| (status.applied, status.commit, status.term));
            (0..nodes.len()).all(|node| applied(node).is_some() && applied(node) == applied(0))
        })
        .await;
    results.assert_durable(nodes).await;
    nodes.assert_no_errors_logged();
}
