use super::*;

/// An address that resolves to `sockets`; an IP address also resolves to itself.
fn endpoint(address: &str, sockets: &[&str]) -> Endpoint {
    let sockets = sockets.iter().chain([&address]).filter_map(|socket| socket.parse().ok());
    Endpoint::new(address.parse().unwrap(), sockets)
}

fn unresponsive(address: &str, sockets: &[&str]) -> Probe {
    Probe { endpoint: endpoint(address, sockets), response: None }
}

impl Probe {
    fn with_response(self, id: u64, self_addr: &str) -> Self {
        let identity = Identity { id: NodeId(id), address: self_addr.to_owned(), cluster: None, members: Vec::new(), partners: Vec::new() };
        Self { response: Some(Partner { identity, has_elected: false }), ..self }
    }

    fn in_cluster(mut self, cluster: u128, has_elected: bool) -> Self {
        let partner = self.response.as_mut().unwrap();
        (partner.identity.cluster, partner.has_elected) = (Some(ClusterId(cluster)), has_elected);
        self
    }
}

fn node(id: u64, address: &str) -> Probe {
    unresponsive(address, &[]).with_response(id, address)
}

/// Node `n` has the `self_addr` `10.0.0.n:1` and is listed as `dbn:1`.
fn named(n: u64, responds: bool) -> Probe {
    let address = format!("10.0.0.{n}:1");
    let probe = unresponsive(&format!("db{n}:1"), &[&address]);
    if responds { probe.with_response(n, &address) } else { probe }
}

fn roster(id: u64, self_addr: &str, probes: impl IntoIterator<Item = Probe>) -> Roster {
    Roster::new(NodeId(id), endpoint(self_addr, &[]), probes.into_iter().collect())
}

/// Id 0 stands for a placeholder.
fn nodes(nodes: &[(&str, u64)]) -> Vec<(String, Option<NodeId>)> {
    nodes.iter().map(|(address, id)| ((*address).to_owned(), (*id > 0).then_some(NodeId(*id)))).collect()
}

fn founded(cluster: u128, members: &[(&str, u64)]) -> Foundation {
    foundation(ClusterId(cluster), nodes(members), || NodeId(77))
}

#[track_caller]
fn assert_waits(step: Step, reason: &str) {
    assert!(matches!(&step, Step::Wait(text) if text.contains(reason)), "{step:?}");
}

#[test]
fn single_node_founds_cluster_immediately() {
    assert_eq!(roster(1, "a:1", []).next_step(true), Step::Found(nodes(&[("a:1", 1)])));
}

#[test]
fn lowest_address_founds_once_majority_responds() {
    assert_waits(
        roster(1, "a:1", [unresponsive("b:1", &[]), unresponsive("c:1", &[])]).next_step(false),
        "1 of 3 are reachable, missing: b:1, c:1",
    );
    let two_of_three = roster(1, "a:1", [node(2, "b:1"), unresponsive("c:1", &[])]);
    assert_waits(two_of_three.next_step(true), "missing: c:1");
    assert_eq!(two_of_three.next_step(false), Step::Found(nodes(&[("a:1", 1), ("b:1", 2), ("c:1", 0)])));
}

#[test]
fn higher_address_waits_for_the_founder() {
    let step = roster(2, "b:1", [unresponsive("a:1", &[]), node(3, "c:1")]).next_step(false);
    assert_waits(step, "a:1 has the lowest address and must found it, but does not answer");
}

#[test]
fn node_joins_a_partners_existing_cluster() {
    let step = roster(1, "a:1", [node(2, "b:1"), node(3, "c:1").in_cluster(7, false)]).next_step(true);
    assert_eq!(step, Step::JoinThrough("c:1".to_owned()));
    let step = roster(1, "a:1", [node(2, "b:1").in_cluster(1, false), node(3, "c:1").in_cluster(7, true)]).next_step(true);
    assert_eq!(step, Step::JoinThrough("c:1".to_owned()), "a cluster that has held an election comes first");
}

#[test]
fn missing_node_gets_a_placeholder_id() {
    let foundation = founded(9, &[("a:1", 1), ("b:1", 0)]);
    assert_eq!(foundation.members[1], Member { id: NodeId(77), address: "b:1".to_owned(), absent: true });
    assert!(!foundation.members[0].absent);
}

/// The partners are listed by host name, and the test covers every combination of working links.
#[test]
fn link_failures_never_produce_two_founders() {
    // One bit for each directed link.
    for links in 0..1_u32 << 9 {
        let founds = |n: &u64| {
            let probes = (1..=3).map(|other| named(other, other == *n || links >> (3 * (n - 1) + other - 1) & 1 == 1));
            match roster(*n, &format!("10.0.0.{n}:1"), probes).next_step(false) {
                Step::Found(voters) => {
                    assert_eq!(voters.len(), 3);
                    true
                }
                _ => false,
            }
        };
        let founders: Vec<u64> = (1..=3).filter(founds).collect();
        let first_has_majority = links & 0b110 != 0;
        assert_eq!(founders, Vec::from_iter(first_has_majority.then_some(1)), "{links:09b}");
    }
}

#[test]
fn node_with_several_addresses_counts_once() {
    let probes = [
        named(1, true),
        named(2, true),
        node(2, "10.0.0.2:1"),
        named(3, false),
        unresponsive("10.0.0.3:1", &[]),
        unresponsive("DB3.:1", &[]),
    ];
    let Step::Found(voters) = roster(1, "10.0.0.1:1", probes).next_step(false) else { panic!("two of three are a majority") };
    assert_eq!(voters.iter().map(|(_, id)| *id).collect::<Vec<_>>(), [Some(NodeId(1)), Some(NodeId(2)), None]);
    // Three names of one partner are no majority of four.
    let probes =
        [named(2, true), node(2, "10.0.0.2:1"), unresponsive("b:1", &[]).with_response(2, "10.0.0.2:1"), named(3, false), named(4, false)];
    assert!(!roster(1, "10.0.0.1:1", probes).has_majority());
}

#[test]
fn missing_higher_address_does_not_block_founding() {
    let probes = [unresponsive("10.0.0.2:1", &[]).with_response(2, "db2:1"), unresponsive("10.0.0.3:1", &[])];
    let step = Roster::new(NodeId(1), endpoint("db1:1", &["10.0.0.1:1"]), probes.into()).next_step(false);
    assert_eq!(step, Step::Found(nodes(&[("10.0.0.3:1", 0), ("db1:1", 1), ("db2:1", 2)])));
}

/// Debian maps the machine's own name to 127.0.1.1, where a node that is bound to its `self_addr` does not listen.
#[test]
fn own_loopback_alias_is_not_a_partner() {
    let step = roster(1, "10.0.0.1:1", [unresponsive("db1:1", &["127.0.1.1:1"]), named(2, true), named(3, true)]).next_step(true);
    assert_eq!(step, Step::Found(nodes(&[("10.0.0.1:1", 1), ("10.0.0.2:1", 2), ("10.0.0.3:1", 3)])));
}

#[test]
fn shared_dns_name_does_not_hide_missing_nodes() {
    let all = unresponsive("all:1", &["10.0.0.1:1", "10.0.0.2:1", "10.0.0.3:1"]);
    for all in [all.clone(), all.with_response(1, "10.0.0.1:1")] {
        assert_waits(roster(1, "10.0.0.1:1", [all, named(2, false), named(3, false)]).next_step(false), "1 of 3 are");
    }
}

#[test]
fn duplicate_id_or_address_blocks_founding() {
    assert_waits(roster(1, "a:1", [node(1, "b:1"), node(1, "c:1")]).next_step(false), "is a copy of the other");
    let same_address = unresponsive("b:1", &[]).with_response(2, "0.0.0.0:1");
    assert_waits(roster(1, "0.0.0.0:1", [same_address]).next_step(false), "two nodes have the `raft.self_addr` 0.0.0.0:1");
}

#[test]
fn only_defective_superseded_or_outdated_foundations_are_discarded() {
    let sound = founded(5, &[("a:1", 1), ("b:1", 2), ("c:1", 0)]);
    let objection = |probes: Vec<Probe>| roster(1, "a:1", probes).objection(&sound);
    assert_eq!(objection(vec![unresponsive("b:1", &[]), node(3, "c:1")]), None);
    assert_eq!(objection(vec![node(2, "b:1").in_cluster(5, false), node(3, "c:1").in_cluster(6, false)]), None);
    assert_eq!(objection(vec![node(2, "b:1").in_cluster(5, true), node(3, "c:1").in_cluster(4, true)]), None);
    for rival in [node(3, "c:1").in_cluster(4, false), node(3, "c:1").in_cluster(6, true)] {
        assert_eq!(objection(vec![rival]).unwrap(), "c:1 belongs to another cluster");
    }
    for changed in [node(9, "b:1"), node(2, "d:1")] {
        assert!(objection(vec![changed]).unwrap().contains("has changed its `raft.self_addr` or lost its files"));
    }
    assert_eq!(defect(&sound), None);
    assert!(defect(&founded(5, &[("a:1", 1), ("b:1", 2), ("c:1", 0), ("d:1", 0)])).unwrap().starts_with("2 of its 4 voters"));
}
