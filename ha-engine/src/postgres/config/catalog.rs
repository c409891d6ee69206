//! Parameter metadata that is available without a server, for reviewing a configuration. It covers all supported PostgreSQL versions.

use super::gucs::{self, Checked};

/// Returns the names of the server parameters, in lower case and in no particular order.
pub fn names() -> impl Iterator<Item = &'static str> {
    gucs::server_names()
}

/// Whether any supported version has the parameter `name`.
pub fn is_known(name: &str) -> bool {
    !gucs::definitions(name).is_empty()
}

/// Whether a change of `name` needs a restart in the newest version that has it.
pub fn needs_restart(name: &str) -> bool {
    gucs::definitions(name).last().is_some_and(|guc| guc.postmaster)
}

/// Describes how the agent handles a `value` that no version accepts. Returns `None` if the value is valid or the parameter is unknown.
pub fn effect_of_invalid(name: &str, value: &str) -> Option<String> {
    let effects = gucs::definitions(name).iter().map(|guc| match guc.check(name, value) {
        Checked::Kept => None,
        Checked::Clamped { value, .. } => Some(format!("is out of range; {value} is used")),
        Checked::Dropped(_) => {
            Some("is not valid for PostgreSQL; the last working value stays, or the parameter is left out of postgresql.conf".to_owned())
        }
    });
    effects.collect::<Option<Vec<_>>>()?.pop()
}
