//! Shared test fixtures.

use std::collections::BTreeMap;
use std::path::PathBuf;

use crate::settings::{Authentication, Credentials, PostgresSettings, ServerAddress};
use crate::types::observation::Upstream;

/// Returns the settings that a minimal configuration file yields for the node `pg1`.
pub(crate) fn settings() -> PostgresSettings {
    let listen = ServerAddress { hosts: vec!["127.0.0.1".to_owned()], port: 5432 };
    let authentication = Authentication {
        superuser: Credentials::new("postgres", "super"),
        replication: Credentials::new("replicator", "rep-pass"),
        rewind: None,
    };
    PostgresSettings {
        connect_address: Some("10.0.0.1:5432".to_owned()),
        pgpass: PathBuf::from("/home/pgpass"),
        parameters: BTreeMap::new(),
        use_pg_rewind: true,
        ..PostgresSettings::new("demo", "/data", listen, authentication)
    }
}

/// Returns a primary named `pg1` at `host`.
pub(crate) fn upstream(host: &str) -> Upstream {
    Upstream { name: "pg1".to_owned(), host: host.to_owned(), port: Some(5432), dbname: Some("postgres".to_owned()), remote: false }
}
