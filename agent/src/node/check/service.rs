//! Compares the service that a standby would give its clients with that of the leader. Does no I/O.

use std::collections::BTreeSet;

use ha_engine::ports::{HbaRule, Service, WalStatus};

use super::finding::Severity::{Info, Warning};
use super::finding::{Finding, RuleDigest, ServiceProfile};

/// Returns the part of `service` that a node publishes. The members' rules may list each other, so the digests omit the members' `hosts`.
/// Permanent slots are left out, because they have their own findings.
pub(super) fn profile(service: &Service, hosts: &BTreeSet<String>, wal: &WalStatus) -> ServiceProfile {
    let text =
        |rule: &HbaRule| rule.host.iter().filter(|host| hosts.contains(*host)).fold(rule.text.clone(), |text, host| text.replace(host, ""));
    let digest = |rule: &HbaRule| RuleDigest {
        line: rule.line,
        checksum: crc32fast::hash(text(rule).as_bytes()),
        is_for_replication: rule.is_for_replication,
        rejects: rule.rejects,
    };
    let mut seen = BTreeSet::new();
    let modes = [
        ("`archive_mode`", service.archives),
        ("an `archive_command` or `archive_library`", service.archives && !service.lacks_archive_command),
        ("`default_transaction_read_only` off", !service.is_read_only),
        ("`ssl`", service.has_tls),
    ];
    let modes = modes.into_iter().filter(|(_, is_on)| *is_on);
    let libraries = service.preloaded.iter().map(|name| format!("the preloaded library {name}"));
    ServiceProfile {
        hba: service.hba.as_ref().map(|rules| rules.iter().map(digest).filter(|rule| seen.insert(rule.checksum)).collect()),
        hba_checksum: service
            .hba
            .as_ref()
            .map(|rules| crc32fast::hash(rules.iter().map(|rule| &*rule.text).collect::<String>().as_bytes())),
        collations: service.collations.clone(),
        logical_slots: service.logical_slots.clone().into_iter().filter(|(slot, _)| !wal.logical_slots.contains_key(slot)).collect(),
        features: modes.map(|(name, _)| name.to_owned()).chain(libraries).collect(),
        page_format: service.page_format.clone(),
    }
}

pub(super) fn differences(leader: &ServiceProfile, standby: &ServiceProfile) -> Vec<Finding> {
    let rules = leader.hba.as_ref().zip(standby.hba.as_ref()).filter(|_| leader.hba_checksum != standby.hba_checksum);
    let access = rules.and_then(|(leader, standby)| hba(leader, standby));
    let features = leader.features.difference(&standby.features).map(|feature| {
        Warning.finding("feature.missing", format!("the leader runs with {feature}, and it does not"), "configure it like the leader")
    });
    let slots = leader.logical_slots.iter().filter(|(slot, _)| !standby.logical_slots.contains_key(*slot)).map(|(slot, is_ignored)| {
        let cause = format!("it lacks the leader's logical slot {slot}, so that consumer would fail if it took over");
        let fix = "list the slot under `slots` to have it copied, or under `ignore_slots` to accept that";
        (if *is_ignored { Info } else { Warning }).finding("slot.unreplicated", cause, fix)
    });
    let format = standby.page_format.difference(&leader.page_format, "the leader").map(|difference| {
        let cause = format!("{difference}, so a major upgrade is refused, and a rewind may be");
        Warning.finding("format.differs", cause, "run `pg_checksums` on the stopped standby, or reinitialize it")
    });
    access.into_iter().chain(collation(leader, standby)).chain(format).chain(features).chain(slots).collect()
}

/// Returns a finding if a collation's version differs. That also affects a standby that never leads, because it uses the leader's indexes.
pub(super) fn collation(leader: &ServiceProfile, standby: &ServiceProfile) -> Option<Finding> {
    leader.collations.iter().find_map(|(name, leader_version)| {
        let own = standby.collations.get(name).filter(|own| *own != leader_version)?;
        let cause =
            format!("it has version {own} of a collation ({name}) and the leader {leader_version}, so its indexes may give wrong results");
        Some(Warning.finding("collation.differs", cause, "install the leader's C library and ICU, or reindex after a switchover"))
    })
}

/// Compares two lists of `pg_hba.conf` rules. The first matching rule decides a login, so the order matters. A missing replication rule
/// is only a note, because the login probes test those rules.
fn hba(leader: &[RuleDigest], standby: &[RuleDigest]) -> Option<Finding> {
    let mut rest = standby.iter();
    let missing = leader.iter().find(|rule| !rule.is_for_replication && !rest.any(|own| own.checksum == rule.checksum));
    let is_among = |rule: &RuleDigest, rules: &[RuleDigest]| rules.iter().any(|other| other.checksum == rule.checksum);
    let extra = standby.iter().filter(|rule| !is_among(rule, leader)).min_by_key(|rule| !rule.rejects);
    let (severity, cause) = match (missing, extra) {
        (Some(rule), _) => (Warning, format!("line {} of the leader's pg_hba.conf is missing from its own, or out of order", rule.line)),
        (None, Some(rule)) => {
            (if rule.rejects { Warning } else { Info }, format!("the leader lacks line {} of its pg_hba.conf", rule.line))
        }
        (None, None) => {
            (Info, format!("it lacks line {} of the leader's pg_hba.conf", leader.iter().find(|rule| !is_among(rule, standby))?.line))
        }
    };
    Some(severity.finding("hba.differs", cause, "give all members the same `pg_hba`, so that the same clients can log in after a failover"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hba_difference_warns_only_if_it_can_lock_out_clients() {
        let rule =
            |letter: char| RuleDigest { line: 1, checksum: letter.into(), is_for_replication: letter == 'r', rejects: letter == 'x' };
        let rules = |letters: &str| letters.chars().map(rule).collect::<Vec<_>>();
        let cases = [("abr", None), ("rab", None), ("ab", Some(Info)), ("acbr", Some(Info)), ("br", Some(Warning)), ("bar", Some(Warning))];
        for (standby, expected) in cases.into_iter().chain([("cxabr", Some(Warning))]) {
            assert_eq!(hba(&rules("abr"), &rules(standby)).map(|finding| finding.severity), expected, "{standby}");
        }
    }

    #[test]
    fn identical_hba_files_match_despite_different_digests() {
        let with = |checksum, file| {
            let rule = RuleDigest { line: 1, checksum, is_for_replication: false, rejects: false };
            ServiceProfile { hba: Some(vec![rule]), hba_checksum: Some(file), ..ServiceProfile::default() }
        };
        assert_eq!([7, 8].map(|file| differences(&with(1, 7), &with(2, file)).len()), [0, 1]);
    }

    #[test]
    fn collation_differs_only_if_both_members_report_it() {
        let with =
            |version: &str| ServiceProfile { collations: [("en_US".to_owned(), version.to_owned())].into(), ..ServiceProfile::default() };
        for (standby, count) in [(with("2.28"), 0), (ServiceProfile::default(), 0), (with("2.17"), 1)] {
            assert_eq!(differences(&with("2.28"), &standby).len(), count, "{standby:?}");
        }
    }
}
