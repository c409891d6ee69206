//! What the simulation has found, each as the shortest script that showed it.

use std::time::Duration;

use simulation::{Fault, Mode, Outcome, Scenario, Tag, What, Whom, run};

const A: Whom = Whom::Node("a");
const B: Whom = Whom::Node("b");

const fn fault(at: u64, lasts: u64, what: What) -> Fault {
    Fault { at: Duration::from_secs(at), lasts: Duration::from_secs(lasts), what }
}

/// Plays a scenario in which every invariant held.
fn play(scenario: &Scenario) -> Outcome {
    let outcome = run(scenario, true);
    assert!(outcome.violations.is_empty(), "{}\n{}", outcome.history.join("\n"), outcome.violations.join("\n"));
    outcome
}

/// A standby whose disk did not write any more was named in `/sync` for what it had received, and could have lost that.
#[test]
fn a_standby_is_named_as_the_leader_only_for_what_is_on_its_disk() {
    for mode in [Mode::On, Mode::Quorum] {
        play(&Scenario::with(mode, vec![fault(5, 40, What::DiskStalls(B)), fault(9, 1, What::Failover(B))]));
    }
}

/// An agent that was started while the store was away left the primary of its predecessor alone for as long as that took.
#[test]
fn a_primary_that_outlived_its_agent_is_stopped_while_the_store_is_away() {
    let faults = vec![fault(5, 8, What::AgentDies(A)), fault(6, 120, What::CutFromStore(A))];
    let outcome = play(&Scenario::with(Mode::Async, faults));
    let stopped = outcome.history.iter().any(|line| line.contains("whose leader lock cannot be confirmed: stopping it"));
    assert!(stopped, "{}", outcome.history.join("\n"));
}

/// A primary that was cut off believed in maintenance mode all through a failover. In the next one it took the free lock, and the others were
/// rewound to it.
/// Must hold: X21
#[test]
fn in_maintenance_mode_a_primary_that_has_missed_a_failover_does_not_take_the_lock() {
    let faults = vec![
        fault(5, 20, What::Paused),
        fault(20, 80, What::Isolated(A)),
        fault(80, 70, What::Paused),
        fault(90, 1, What::PostgresDies(Whom::Leader)),
    ];
    let outcome = play(&Scenario::with(Mode::On, faults));
    assert!(outcome.history.iter().any(|line| line.contains("My timeline 1 is behind last known cluster timeline 2")));
}

/// A standby went with its upstream to a timeline that was given up later, and waited there for ever.
#[test]
fn a_cascading_standby_is_rewound_when_its_upstream_was() {
    let mut scenario = Scenario::with(Mode::Async, vec![fault(5, 40, What::Paused), fault(20, 1, What::PromotedByHand(B))]);
    scenario.setup.tags.push(("c", Tag::ReplicateFrom("b")));
    play(&scenario);
}

/// `c` has never received the timeline of `b`, and gave its own the same number: `b` could only be built anew.
/// Must hold: X28
#[test]
fn a_node_that_has_missed_a_timeline_does_not_use_its_number() {
    let faults = vec![
        fault(1, 100, What::CutReplication(Whom::Node("c"))),
        fault(5, 120, What::MachineDies(A)),
        fault(50, 70, What::MachineDies(B)),
    ];
    let outcome = play(&Scenario::with(Mode::Async, faults));
    assert_eq!(outcome.promotions.iter().map(|(_, who, timeline)| (*who, *timeline)).collect::<Vec<_>>(), [("b", 2), ("c", 3)]);
}
