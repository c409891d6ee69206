//! Evaluates a node's preflight, and determines which of its findings prevent a restart or a promotion.

use ha_engine::ports::{Fault, Preflight, Rebuild, RebuildKind, Rejection};
use ha_engine::settings::{GlobalConfig, SyncMode};

use super::finding::Severity::{Critical, Info, Warning};
use super::finding::{Diagnostics, Finding, truncated};

pub(super) const SKIPPED: &str = "check.skipped";
pub(super) const RECOVERY: &str = "recovery.failing";
pub(super) const OWN_FILE: &str = "agent.config";
const START: &str = "start.failing";
const RELOAD: &str = "reload.failing";
const PROMOTION: &str = "promotion.failing";
const REJECTED: &str = "config.rejected";

pub(super) fn findings(preflight: &Preflight, is_leader: bool) -> Vec<Finding> {
    let fault = |(fault, error): &(Fault, String)| {
        let (code, effect, fix) = match fault {
            Fault::Start => (START, "its PostgreSQL would not start: ", "correct that before it restarts"),
            Fault::Reload => (RELOAD, "no reload takes effect, so it cannot change its role or its standbys: ", "correct the file"),
            Fault::Promotion => (PROMOTION, "it could not be promoted: ", "restore the program or the permissions"),
            Fault::Recovery => (RECOVERY, "as a standby, its PostgreSQL would exit on losing the primary: ", "install the program"),
            Fault::Program => ("program.missing", "", "install the program, or correct the setting"),
            Fault::Archive => ("archiver.backlog", "", "see PostgreSQL's log for the archiver's error"),
            Fault::StaleCluster => {
                ("debian.stale_cluster", "", "run those commands on one member at a time, before you remove the old version")
            }
            _ => ("sessions.failing", "some of its sessions would fail: ", "install what is missing, or correct the setting"),
        };
        (if is_leader && *fault == Fault::Reload { Critical } else { Warning }).finding(code, format!("{effect}{error}"), fix)
    };
    let rejected = |rejection: &Rejection| {
        let fix = "correct it with `quoratectl edit-config` or in the member's file, or install what is missing and reload";
        Warning.finding(if rejection.is_fatal { REJECTED } else { "config.invalid" }, rejection_text(rejection), fix)
    };
    let unchecked = preflight.unchecked.iter().map(|what| skipped(what));
    // The standbys have the same indexes.
    let rebuilds = if is_leader { rebuilds(&preflight.rebuilds) } else { Vec::new() };
    preflight.faults.iter().map(fault).chain(preflight.rejected.iter().map(rejected)).chain(rebuilds).chain(unchecked).collect()
}

fn rebuilds(all: &[Rebuild]) -> Vec<Finding> {
    let of_kind = |kind: RebuildKind, code: &str| {
        truncated(all.iter().filter(|rebuild| rebuild.kind == kind).map(|rebuild| Warning.finding(code, &rebuild.cause, &rebuild.remedy)))
    };
    let outdated = of_kind(RebuildKind::Upgrade, "index.outdated");
    let mut mismatches = of_kind(RebuildKind::Collation, "collation.mismatch");
    // Rebuilding for a collation mismatch first would clear the `index.outdated` findings without correcting any stored column.
    for finding in mismatches.iter_mut().filter(|_| !outdated.is_empty()) {
        finding.fix = format!("first follow the fix of each index.outdated; then, {}", finding.fix);
    }
    [outdated, mismatches].concat()
}

pub(crate) fn rejection_text(Rejection { setting, error, .. }: &Rejection) -> String {
    format!("PostgreSQL rejects the configured `{setting}`, so the last working one stays: {error}")
}

pub(super) fn skipped(what: &str) -> Finding {
    Info.finding(SKIPPED, format!("not checked: {what}"), "verify that yourself if it matters")
}

/// Whether a promotion waits for PostgreSQL to load a new `synchronous_standby_names`.
pub(crate) fn promotion_awaits_reload(cfg: &GlobalConfig) -> bool {
    cfg.synchronous_mode == SyncMode::Quorum || (cfg.synchronous_mode == SyncMode::On && cfg.synchronous_mode_strict)
}

impl Diagnostics {
    /// Returns a finding that makes a restart of the member's PostgreSQL unsafe.
    pub(crate) fn restart_obstacle(&self) -> Option<&Finding> {
        self.first_of(&[START, RELOAD, RECOVERY, REJECTED])
    }

    /// Returns a finding that makes an upgrade of the member's agent unsafe. A new agent reads the configuration file again.
    pub(crate) fn upgrade_obstacle(&self) -> Option<&Finding> {
        self.restart_obstacle().or_else(|| self.first_of(&[OWN_FILE]))
    }

    /// Returns the reason why the preflight did not test whether PostgreSQL would start.
    pub(crate) fn start_check_skip_reason(&self) -> Option<&str> {
        let skipped = self.findings.iter().find(|finding| finding.code == SKIPPED && finding.cause.contains("would start"));
        skipped.map(|finding| finding.cause.as_str())
    }

    /// Returns a finding that would prevent the member's promotion.
    pub(crate) fn promotion_obstacle(&self, awaits_reload: bool) -> Option<&Finding> {
        self.first_of(&[RECOVERY, PROMOTION]).or_else(|| self.first_of(&[RELOAD]).filter(|_| awaits_reload))
    }

    fn first_of(&self, codes: &[&str]) -> Option<&Finding> {
        codes.iter().find_map(|code| self.findings.iter().find(|finding| finding.code == *code))
    }
}
