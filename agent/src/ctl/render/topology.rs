//! Arranges members as a replication tree.

use std::collections::{BTreeMap, BTreeSet};

use crate::format::cluster::ListedMember;

/// Orders the members as a tree and prefixes their names by depth: `pg0`, `+ pg1`, `  + pg2`.
///
/// The leader is the root. A member's parent is the replica named by its `replicatefrom` tag, or else the leader. Members in a cycle are
/// attached to the leader, so that all are shown.
pub(crate) fn arrange(members: Vec<ListedMember>) -> Vec<ListedMember> {
    let parents = parents(&members);
    let mut children: BTreeMap<Option<String>, Vec<ListedMember>> = BTreeMap::new();
    let mut arranged = Vec::with_capacity(members.len());
    for member in members {
        if member.leads() {
            arranged.push(member);
        } else {
            children.entry(parents.get(&member.name).cloned()).or_default().push(member);
        }
    }
    // Depth-first traversal, with the next member to output on top of the stack.
    let mut stack: Vec<_> = children.remove(&None).unwrap_or_default().into_iter().map(|member| (1, member)).collect();
    stack.reverse();
    while let Some((level, mut member)) = stack.pop() {
        let below = children.remove(&Some(member.name.clone())).unwrap_or_default();
        stack.extend(below.into_iter().rev().map(|child| (level + 1, child)));
        member.name = format!("{}+ {}", "  ".repeat(level - 1), member.name);
        arranged.push(member);
    }
    arranged
}

/// Maps each cascading member to its upstream replica.
fn parents(members: &[ListedMember]) -> BTreeMap<String, String> {
    let replicas: BTreeSet<&str> = members.iter().filter(|member| !member.leads()).map(|member| member.name.as_str()).collect();
    let upstreams: BTreeMap<&str, &str> = members
        .iter()
        .filter(|member| !member.leads())
        .filter_map(|member| Some((member.name.as_str(), member.replicate_from()?)))
        .filter(|(name, parent)| name != parent && replicas.contains(parent))
        .collect();
    let in_cycle = |name: &str| {
        let mut seen = BTreeSet::new();
        let mut at = name;
        while let Some(next) = upstreams.get(at) {
            if *next == name {
                return true;
            }
            if !seen.insert(*next) {
                return false;
            }
            at = next;
        }
        false
    };
    upstreams.iter().filter(|(name, _)| !in_cycle(name)).map(|(name, parent)| ((*name).to_owned(), (*parent).to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::arrange;
    use crate::ctl::testing::view;
    use crate::format::cluster::{Cluster, Modes};

    fn names(keys: &[(&str, &str)]) -> Vec<String> {
        arrange(Cluster::of(&view(keys), Modes::default()).members).into_iter().map(|member| member.name).collect()
    }

    #[test]
    fn cascading_replicas_are_nested_under_their_upstream() {
        let keys = [
            ("leader", "b"),
            ("members/a", r#"{"tags":{"replicatefrom":"c"}}"#),
            ("members/b", r#"{"tags":{"replicatefrom":"a"}}"#),
            ("members/c", r#"{"tags":{"replicatefrom":"b"}}"#),
            ("members/d", r#"{"tags":{"replicatefrom":"nobody"}}"#),
            ("members/e", r#"{"tags":{"replicatefrom":"e"}}"#),
            ("members/f", r#"{"tags":{"replicatefrom":"a"}}"#),
        ];
        assert_eq!(names(&keys), ["b", "+ c", "  + a", "    + f", "+ d", "+ e"]);
    }

    #[test]
    fn members_are_at_first_level_without_leader() {
        assert_eq!(names(&[("members/a", "{}"), ("members/b", "{}")]), ["+ a", "+ b"]);
    }

    /// Must hold: circles
    #[test]
    fn members_in_replicatefrom_cycle_are_shown() {
        let keys = [
            ("leader", "pg0"),
            ("members/pg0", "{}"),
            ("members/a", r#"{"tags":{"replicatefrom":"b"}}"#),
            ("members/b", r#"{"tags":{"replicatefrom":"a"}}"#),
            ("members/c", r#"{"tags":{"replicatefrom":"a"}}"#),
        ];
        assert_eq!(names(&keys), ["pg0", "+ a", "  + c", "+ b"]);
    }
}
