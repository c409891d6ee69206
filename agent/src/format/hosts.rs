//! Counts the host failures that a group of members tolerates.

use std::collections::BTreeMap;

/// Returns how many hosts can fail in the worst case while `needed` members remain, or `None` if there are already too few members.
/// `hosts` yields the host of each member.
pub(crate) fn tolerated_losses<H: Ord>(hosts: impl IntoIterator<Item = H>, needed: usize) -> Option<usize> {
    let mut members_by_host = BTreeMap::<H, usize>::new();
    for host in hosts {
        *members_by_host.entry(host).or_default() += 1;
    }
    let mut sizes = Vec::from_iter(members_by_host.into_values());
    sizes.sort_unstable();
    let mut spare = sizes.iter().sum::<usize>().checked_sub(needed)?;
    let mut lost = 0;
    while let Some(rest) = sizes.pop().and_then(|largest| spare.checked_sub(largest)) {
        spare = rest;
        lost += 1;
    }
    Some(lost)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worst_case_loses_hosts_with_most_members_first() {
        for (hosts, needed, expected) in
            [("abc", 2, Some(1)), ("abcd", 3, Some(1)), ("abcde", 3, Some(2)), ("aab", 2, Some(0)), ("aabcd", 3, Some(1)), ("a", 2, None)]
        {
            assert_eq!(tolerated_losses(hosts.chars(), needed), expected, "{hosts} {needed}");
        }
    }
}
