//! Builds a member's Consul service definition from its record. No I/O.

use std::time::Duration;

use dcs_core::model::{MemberRecord, Role, ServerState};
use reqwest::Url;

use crate::api::{HealthCheck, Service};
use crate::config::Registration;

/// The DNS limit of 253 characters, minus `replica.` and `.service.consul`. As in Patroni, the longer `standby-leader.` is ignored.
const MAX_NAME_LEN: usize = 230;

/// The desired state of the service in Consul's catalog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Desired {
    /// Register this service.
    Registered(Box<Service>),
    /// Deregister the service.
    Absent,
    /// Leave the catalog as it is.
    Unchanged,
    /// The state cannot be determined, because the named field of the member record is missing or invalid.
    Undetermined(&'static str),
}

/// Derives the service name from the scope, replacing characters that are invalid in DNS.
pub(crate) fn service_name(scope: &str) -> String {
    let mut name = String::new();
    for character in scope.to_lowercase().chars() {
        match character {
            'a'..='z' | '0'..='9' | '-' => name.push(character),
            '.' | '_' | ' ' => name.push('-'),
            other => name.push_str(&format!("u{:04}", u32::from(other))),
        }
    }
    name.truncate(MAX_NAME_LEN);
    name
}

/// Returns the ID under which the service is registered with the Consul agent.
pub(crate) fn service_id(scope: &str, member: &str) -> String {
    format!("{scope}/{member}")
}

/// Returns the desired registration for a member, given its published `record` and the TTL of its session.
pub(crate) fn desired(scope: &str, member: &str, record: &MemberRecord, settings: &Registration, session_ttl: Duration) -> Desired {
    if record.state.as_deref() == Some(ServerState::Stopped.as_str()) {
        return Desired::Absent;
    }
    let Some(role) = record.role() else { return Desired::Undetermined("its role") };
    if !record.is_running() || !matches!(role, Role::Primary | Role::Replica | Role::StandbyLeader) {
        return Desired::Unchanged;
    }
    let role_name = role.as_str().replace('_', "-");
    let Some(mut check) = record.api_url.as_deref().and_then(|url| Url::parse(url).ok()) else {
        return Desired::Undetermined("a usable `api_url`");
    };
    check.set_path(&role_name);
    let connection = record.conn_url.as_deref().and_then(|url| Url::parse(url).ok());
    let Some((Some(host), port)) = connection.as_ref().map(|url| (url.host_str(), url.port())) else {
        return Desired::Undetermined("a usable `conn_url`");
    };
    let mut tags = settings.tags.clone();
    tags.push(role_name);
    if role == Role::Primary {
        // The former name of the role, which existing DNS queries still use.
        tags.push("master".to_owned());
    }
    Desired::Registered(Box::new(Service {
        id: service_id(scope, member),
        name: service_name(scope),
        address: host.trim_matches(['[', ']']).to_owned(),
        port,
        tags,
        check: HealthCheck {
            http: check.into(),
            interval: settings.check_interval.clone(),
            deregister_critical_service_after: format!("{:?}s", session_ttl.as_secs_f64() * 10.0),
            tls_server_name: settings.check_tls_server_name.clone(),
        },
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SESSION_TTL: Duration = Duration::from_secs(15);

    fn settings() -> Registration {
        Registration { enabled: true, tags: vec!["a".to_owned()], check_interval: "5s".to_owned(), check_tls_server_name: None }
    }

    fn record(role: Role, state: &str) -> MemberRecord {
        MemberRecord {
            role: Some(role.as_str().to_owned()),
            state: Some(state.to_owned()),
            api_url: Some("https://10.0.0.1:8008/patroni".to_owned()),
            conn_url: Some("postgres://10.0.0.1:5432/postgres".to_owned()),
            ..MemberRecord::default()
        }
    }

    fn of(record: &MemberRecord) -> Desired {
        desired("demo", "n1", record, &settings(), SESSION_TTL)
    }

    fn registered(record: &MemberRecord) -> Service {
        match of(record) {
            Desired::Registered(service) => *service,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn scope_is_converted_to_a_valid_dns_name() {
        let cases = [("demo", "demo"), ("My_Cluster.1", "my-cluster-1"), ("a b", "a-b"), ("ö/x", "u0246u0047x"), ("日", "u26085")];
        for (scope, name) in cases {
            assert_eq!(service_name(scope), name);
        }
        assert_eq!(service_name(&"x".repeat(300)).len(), 230);
    }

    #[test]
    fn role_determines_tags_and_health_check() {
        let cases = [
            (Role::Primary, vec!["a", "primary", "master"], "https://10.0.0.1:8008/primary"),
            (Role::Replica, vec!["a", "replica"], "https://10.0.0.1:8008/replica"),
            (Role::StandbyLeader, vec!["a", "standby-leader"], "https://10.0.0.1:8008/standby-leader"),
        ];
        for (role, tags, check) in cases {
            let service = registered(&record(role, "running"));
            assert_eq!((service.id.as_str(), service.name.as_str()), ("demo/n1", "demo"));
            assert_eq!((service.address.as_str(), service.port), ("10.0.0.1", Some(5432)));
            assert_eq!(service.tags, tags);
            assert_eq!(service.check.http, check);
            assert_eq!(service.check.deregister_critical_service_after, "150.0s");
        }
    }

    #[test]
    fn ipv6_address_is_registered_without_brackets() {
        let conn_url = Some("postgres://[fd00::1]:5433/postgres".to_owned());
        let service = registered(&MemberRecord { conn_url, ..record(Role::Replica, "running") });
        assert_eq!((service.address.as_str(), service.port), ("fd00::1", Some(5433)));
    }

    #[test]
    fn registration_requires_running_state_and_serving_role() {
        assert_eq!(of(&record(Role::Primary, "stopped")), Desired::Absent);
        assert_eq!(of(&record(Role::Replica, "starting")), Desired::Unchanged);
        assert_eq!(of(&record(Role::Demoted, "running")), Desired::Unchanged);
        assert_eq!(of(&record(Role::Uninitialized, "initdb failed")), Desired::Unchanged);
        assert_eq!(of(&MemberRecord { role: None, ..record(Role::Replica, "running") }), Desired::Undetermined("its role"));
        let no_urls = MemberRecord { api_url: None, ..record(Role::Replica, "running") };
        assert_eq!(of(&no_urls), Desired::Undetermined("a usable `api_url`"));
        let damaged = MemberRecord { conn_url: Some("nonsense".to_owned()), ..record(Role::Replica, "running") };
        assert_eq!(of(&damaged), Desired::Undetermined("a usable `conn_url`"));
    }
}
