//! Builds the nftables rules that inject packet loss.

use std::net::Ipv4Addr;

use crate::faults::Direction;

/// Packet loss between a host and `others`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Loss {
    pub(crate) others: Vec<Ipv4Addr>,
    /// Restricts the loss to connections with one of these ports at either end. Empty means all traffic.
    pub(crate) ports: Vec<u16>,
    pub(crate) direction: Direction,
    pub(crate) percent: u8,
}

/// Returns the rules for incoming and for outgoing packets.
pub(crate) fn rules<'a>(losses: impl IntoIterator<Item = &'a Loss>) -> (Vec<String>, Vec<String>) {
    let (mut incoming, mut outgoing) = (Vec::new(), Vec::new());
    for loss in losses {
        if loss.direction != Direction::Out {
            incoming.extend(loss.rules("saddr"));
        }
        if loss.direction != Direction::In {
            outgoing.extend(loss.rules("daddr"));
        }
    }
    (incoming, outgoing)
}

impl Loss {
    fn rules(&self, end: &str) -> Vec<String> {
        let others = set(&self.others);
        let chance = if self.percent < 100 { format!("numgen random mod 100 < {} ", self.percent) } else { String::new() };
        if self.ports.is_empty() {
            return vec![format!("ip {end} {others} {chance}drop")];
        }
        let ports = set(&self.ports);
        // The host is the client of some connections and the server of others.
        ["dport", "sport"].map(|port| format!("ip {end} {others} tcp {port} {ports} {chance}drop")).into()
    }
}

fn set(items: &[impl ToString]) -> String {
    let items: Vec<String> = items.iter().map(ToString::to_string).collect();
    format!("{{ {} }}", items.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outbound_loss_adds_no_inbound_rule() {
        let loss = Loss { others: vec![Ipv4Addr::new(10, 0, 0, 2)], ports: vec![], direction: Direction::Out, percent: 100 };
        assert_eq!(rules([&loss]), (vec![], vec!["ip daddr { 10.0.0.2 } drop".to_owned()]));
    }

    #[test]
    fn port_rules_match_source_and_destination_ports() {
        let others = vec![Ipv4Addr::new(10, 0, 0, 2), Ipv4Addr::new(10, 0, 0, 3)];
        let loss = Loss { others, ports: vec![2222], direction: Direction::In, percent: 30 };
        let expected = ["dport", "sport"]
            .map(|port| format!("ip saddr {{ 10.0.0.2, 10.0.0.3 }} tcp {port} {{ 2222 }} numgen random mod 100 < 30 drop"));
        assert_eq!(rules([&loss]), (expected.into(), vec![]));
    }
}
