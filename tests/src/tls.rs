//! One self-signed certificate for all PostgreSQL servers and PgBouncers of a test.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use store_servers::certificates::{CertificateDir, Files};

use crate::process::Account;

/// A certificate and key. The files are removed when this is dropped.
#[derive(Debug)]
pub struct ServerKeys {
    files: Files,
    _directory: CertificateDir,
}

impl ServerKeys {
    /// Generates the certificate and key, readable by the user that runs the servers.
    pub fn create() -> Result<Self> {
        let directory = CertificateDir::open().context("`openssl` is not installed")?;
        let files = directory.self_signed("server", "DNS:server");
        Account::unprivileged()?.write(&files.key, &fs::read_to_string(&files.key)?)?;
        for (path, mode) in [(directory.path(), 0o755), (&files.cert, 0o644), (&files.key, 0o600)] {
            fs::set_permissions(path, Permissions::from_mode(mode))?;
        }
        Ok(Self { files, _directory: directory })
    }

    /// The dynamic configuration that turns TLS on.
    pub fn dynamic(&self) -> Value {
        json!({"postgresql": {"parameters": {"ssl": "on", "ssl_cert_file": self.files.cert, "ssl_key_file": self.files.key}}})
    }

    /// The settings with which PgBouncer requires TLS on all TCP connections.
    pub fn for_pgbouncer(&self) -> String {
        let (cert, key) = (self.files.cert.display(), self.files.key.display());
        format!("server_tls_sslmode = require\nclient_tls_sslmode = require\nclient_tls_cert_file = {cert}\nclient_tls_key_file = {key}")
    }
}
