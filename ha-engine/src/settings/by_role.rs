//! Settings that depend on the node's role: `parameters_primary`, `pg_hba_replica` and so on.

use std::sync::Arc;

use dcs_core::model::Role;
use serde_json::Value;

use super::value::guc_text;
use super::{EffectiveSettings, PostgresSettings, cluster_wide, values};

/// Returns the suffix of the keys that apply in `role`.
pub(crate) const fn suffix(role: Role) -> Option<&'static str> {
    match role {
        Role::Primary | Role::Promoted => Some("primary"),
        Role::Replica | Role::Demoted => Some("replica"),
        Role::StandbyLeader => Some("standby_leader"),
        Role::Uninitialized => None,
    }
}

/// Whether any role has settings of its own.
pub(crate) fn is_used(settings: &PostgresSettings) -> bool {
    settings.replica_method_sections.keys().any(|key| ["parameters_", "pg_hba_", "pg_ident_"].iter().any(|prefix| key.starts_with(prefix)))
}

/// Returns `settings` as they apply in `role`. Overrides of parameters that must match on all members are ignored.
pub(crate) fn resolve(settings: &Arc<EffectiveSettings>, role: Role) -> Arc<EffectiveSettings> {
    let Some(suffix) = suffix(role).filter(|_| is_used(&settings.postgresql)) else { return Arc::clone(settings) };
    let own = |key: &str| settings.postgresql.replica_method_sections.get(&format!("{key}_{suffix}"));
    let mut resolved = EffectiveSettings::clone(settings);
    let postgresql = &mut resolved.postgresql;
    for (name, value) in own("parameters").and_then(Value::as_object).into_iter().flatten() {
        if let (None, Some(value)) = (cluster_wide::find(name), guc_text(value)) {
            postgresql.parameters.retain(|known, _| !known.eq_ignore_ascii_case(name));
            postgresql.parameters.insert(name.clone(), value);
        }
    }
    for (key, lines) in [("pg_hba", &mut postgresql.pg_hba), ("pg_ident", &mut postgresql.pg_ident)] {
        if let Some(own) = own(key).and_then(Value::as_array) {
            *lines = Some(own.iter().map(values::text).collect());
        }
    }
    Arc::new(resolved)
}

/// Returns `settings` as they apply in each role that a member of this cluster can have, without duplicates.
pub(crate) fn variants(settings: &Arc<EffectiveSettings>) -> Vec<Arc<EffectiveSettings>> {
    let leader = if settings.global.standby_cluster.is_some() { Role::StandbyLeader } else { Role::Primary };
    let mut all = vec![resolve(settings, leader), resolve(settings, Role::Replica)];
    all.dedup_by(|one, other| one.postgresql == other.postgresql);
    all
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::settings::{Authentication, BootstrapSettings, InCode, ServerAddress};

    #[test]
    fn each_role_resolves_to_its_own_settings() {
        let listen = ServerAddress { hosts: vec!["a".to_owned()], port: 5432 };
        let mut postgresql = PostgresSettings::new("demo", "data", listen, Authentication::default());
        postgresql.parameters.insert("work_mem".to_owned(), "base".to_owned());
        (postgresql.pg_hba, postgresql.pg_ident) = (Some(vec!["base".to_owned()]), Some(vec!["base".to_owned()]));
        for role in ["primary", "replica", "standby_leader"] {
            let own = [("parameters", json!({"work_mem": role, "port": 1})), ("pg_hba", json!([role])), ("pg_ident", json!([role]))];
            postgresql.replica_method_sections.extend(own.map(|(key, value)| (format!("{key}_{role}"), value)));
        }
        let settings = InCode::new("a".into(), "demo", "", BootstrapSettings::default(), postgresql).unwrap().settings();
        for (role, expected) in [
            (Role::Primary, "primary"),
            (Role::Promoted, "primary"),
            (Role::Replica, "replica"),
            (Role::Demoted, "replica"),
            (Role::StandbyLeader, "standby_leader"),
            (Role::Uninitialized, "base"),
        ] {
            let resolved = &resolve(&settings, role).postgresql;
            let lines = Some(vec![expected.to_owned()]);
            assert_eq!((&*resolved.parameters["work_mem"], &resolved.pg_hba, &resolved.pg_ident), (expected, &lines, &lines));
            assert_eq!(resolved.parameters["port"], "5432");
        }
    }
}
