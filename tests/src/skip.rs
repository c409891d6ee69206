//! Skips tests whose prerequisites are missing, and reports why.

use anyhow::Result;

use crate::agents::Agent;
use crate::stores::StoreKind;

/// Reports a skip and returns true if the selected agent is not Quorate. For tests of guarantees that only Quorate gives.
///
/// # Errors
///
/// If the environment selects an unknown agent.
pub fn unless_quorate(reason: &str) -> Result<bool> {
    let other = Agent::from_environment()? != Agent::Quorate;
    if other {
        report(reason);
    }
    Ok(other)
}

/// Reports a skip and returns true if `store` is unavailable on this machine or with the selected agent.
///
/// # Errors
///
/// If the environment selects an unknown agent.
pub fn unless_store_available(store: StoreKind) -> Result<bool> {
    if store == StoreKind::Raft {
        return unless_quorate("another agent does not have the embedded store");
    }
    let lacking = store.lacking();
    if let Some(reason) = &lacking {
        report(reason);
    }
    Ok(lacking.is_some())
}

/// Reports a skip and returns true if Patroni is not installed. Interoperability tests need the release from PyPI.
#[must_use]
pub fn unless_patroni_installed() -> bool {
    let found = Agent::Patroni.daemon();
    if let Err(reason) = &found {
        report(&format!("{reason:#}"));
    }
    found.is_err()
}

/// Reports that the current test was skipped, and why.
pub fn report(reason: &str) {
    not_run::this_test(reason);
}
