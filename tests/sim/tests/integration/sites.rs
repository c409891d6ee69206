//! Tests of `quorate.sync_second_site`. The checker reports every acknowledged row that no other site has, and every row that is lost.

use std::time::Duration;

use simulation::{Fault, FaultKind, Mode, Name, Outcome, Scenario, Target, run};

type Sites = &'static [&'static [Name]];

const TOPOLOGIES: [Sites; 4] =
    [&[&["a", "b"], &["c"]], &[&["a", "b"], &["c", "d"]], &[&["a"], &["b"], &["c"]], &[&["a", "b"], &["c", "d"], &["e"]]];

/// When the site is lost, and for how long.
const LOSS: (Duration, Duration) = (Duration::from_secs(20), Duration::from_secs(120));

fn play(mut scenario: Scenario, sites: Sites) -> Outcome {
    (scenario.nodes, scenario.setup.sites) = (sites.concat().len(), sites);
    let outcome = run(&scenario, true);
    let context = format!("seed {} in mode {} with {sites:?}", scenario.seed, scenario.mode);
    assert!(outcome.violations.is_empty(), "{}\n{context}: {}", outcome.history.join("\n"), outcome.violations.join("\n"));
    outcome
}

/// Builds faults in which the site's machines fail and return without their data. `cut_first` cuts replication just before.
fn loss_of(site: &[Name], all: &[Name], cut_first: bool) -> Vec<Fault> {
    let (at, lasts) = LOSS;
    let second = Duration::from_secs(1);
    let dies = site.iter().map(|name| Fault { at, lasts, kind: FaultKind::MachineDies(Target::Node(name)) });
    let wiped = site.iter().map(|name| Fault { at: at + second, lasts: second, kind: FaultKind::DataLost(Target::Node(name)) });
    let others = all.iter().filter(|name| cut_first && !site.contains(name));
    let cut = others.map(|name| Fault { at: at - second, lasts: 2 * second, kind: FaultKind::CutReplication(Target::Node(name)) });
    cut.chain(dies).chain(wiped).collect()
}

#[test]
fn losing_any_one_site_loses_no_acknowledged_commit() {
    for (sites, mode) in TOPOLOGIES.into_iter().flat_map(|sites| [(sites, Mode::Strict), (sites, Mode::Quorum)]) {
        for (site, cut_first) in sites.iter().flat_map(|site| [(site, false), (site, true)]) {
            let outcome = play(Scenario::with(mode, loss_of(site, &sites.concat(), cut_first)), sites);
            let context = format!("{mode}, {site:?} of {sites:?}");
            let (lost, back) = (outcome.complete_at + LOSS.0, outcome.complete_at + LOSS.0 + LOSS.1);
            assert!(outcome.acknowledged.iter().any(|at| *at < lost), "{context}: there is nothing to lose");
            let promoted = outcome.promotions.iter().any(|(at, _, _)| (lost..back).contains(at));
            assert_eq!(promoted, site.contains(&"a"), "{context}: {:?}", outcome.promotions);
            let writes = outcome.acknowledged.iter().any(|at| (lost + Duration::from_secs(5)..back).contains(at));
            assert_eq!(writes, sites.len() > 2, "{context}: commits go on if and only if two sites remain");
        }
    }
}

#[test]
fn every_commit_reaches_a_second_site_under_random_faults() {
    for (seed, mode) in (0..3).flat_map(|seed| [(seed, Mode::Strict), (seed, Mode::Quorum)]) {
        let mut scenario = Scenario::random(seed, mode, Duration::from_secs(300));
        // A tag may leave a site without an eligible standby, and a standby cluster has no synchronous mode.
        (scenario.setup.tags, scenario.setup.standby) = (Vec::new(), false);
        let sites = TOPOLOGIES.into_iter().find(|sites| sites.concat().len() == scenario.nodes).expect("three to five nodes");
        assert!(!play(scenario, sites).acknowledged.is_empty());
    }
}
