//! The agent can connect to every server that libpq can connect to.

use std::collections::BTreeMap;
use std::process::Command;

use ha_engine::ports::postgres::*;
use ha_engine::settings::{Credentials, Secret};

use crate::lab::{Lab, Node, eventually, soon};

fn openssl(lab: &Lab, arguments: &str) {
    let output = Command::new("openssl").args(arguments.split_whitespace()).current_dir(lab.path()).output().expect("openssl");
    assert!(output.status.success(), "{arguments}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Whether an SQL and a replication connection to `server` succeed as the role `u`.
async fn logs_in(lab: &Lab, server: &Node, options: &[(&str, &str)]) -> (bool, bool) {
    let options: BTreeMap<_, _> = options.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    let user = Credentials { username: Some("u".to_owned()), password: Some(Secret::new("pässword")), options };
    let mut settings = lab.settings("client");
    (settings.postgresql.authentication.replication, settings.postgresql.authentication.rewind) = (user.clone(), Some(user));
    let client = lab.node_with(settings);
    let sql = client.postgres.slot_exists_on(&server.upstream(), "none", soon()).await;
    (sql.is_some(), client.postgres.position_of(&server.upstream(), soon()).await.is_some())
}

async fn unusual_tls_and_scram_settings(lab: Lab) {
    let mut settings = lab.settings("pg1");
    let own = [
        "hostssl all u all scram-sha-256",
        "hostssl replication u all scram-sha-256",
        "host all u all reject",
        "host replication u all reject",
    ];
    settings.postgresql.pg_hba =
        Some(own.map(str::to_owned).into_iter().chain(settings.postgresql.pg_hba.take().unwrap_or_default()).collect());
    let server = lab.node_with(settings);
    server.bootstrap().await;
    // Before PostgreSQL 16 the SCRAM iteration count is fixed.
    server.query("SET password_encryption = 'scram-sha-256'; SELECT set_config(name, '110000', false) FROM pg_settings WHERE name = 'scram_iterations'; \
                 CREATE ROLE u LOGIN REPLICATION PASSWORD 'pässword'").await;
    let key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
    for name in ["ca", "other"] {
        openssl(&lab, &format!("req -x509 {key} -subj /CN=ca -keyout {name}.key -out {name}.crt"));
    }
    let path = |name: &str| lab.path().join(name).display().to_string();
    let (ca, other) = (path("ca.crt"), path("other.crt"));
    let by_address = "subjectAltName=IP:127.0.0.1";
    for (number, (common_name, extensions, digest, curve, mode, binding, accepted)) in [
        ("db", by_address, "sha256", "prime256v1", "verify-full", "prefer", true),
        ("db", by_address, "sha256", "secp521r1", "verify-full", "prefer", true),
        ("db", by_address, "sha512", "prime256v1", "verify-full", "require", true),
        ("127.0.0.1", "subjectAltName=DNS:db", "sha256", "prime256v1", "verify-full", "disable", true),
        ("db", "subjectAltName=DNS:127.0.0.1", "sha256", "prime256v1", "verify-full", "prefer", true),
        ("db", "basicConstraints=CA:TRUE", "sha256", "prime256v1", "verify-ca", "prefer", true),
        ("db", "certificatePolicies=critical,1.2.3.4", "sha256", "prime256v1", "verify-ca", "prefer", true),
        ("127.0.0.1", "subjectAltName=IP:127.0.0.2", "sha256", "prime256v1", "verify-full", "prefer", false),
        ("db", "basicConstraints=CA:TRUE", "sha256", "prime256v1", "verify-full", "prefer", false),
        ("db", "basicConstraints=CA:TRUE\nextendedKeyUsage=clientAuth", "sha256", "prime256v1", "verify-ca", "prefer", false),
        ("db", "basicConstraints=CA:TRUE\n1.2.3.5=critical,ASN1:NULL", "sha256", "prime256v1", "verify-ca", "prefer", false),
    ]
    .into_iter()
    .enumerate()
    {
        std::fs::write(path("extensions"), extensions).expect("a file");
        openssl(&lab, &format!("req {key} -subj /CN={common_name} -keyout {number}.key -out server.csr"));
        openssl(
            &lab,
            &format!("x509 -req -in server.csr -CA ca.crt -CAkey ca.key -CAcreateserial -extfile extensions -{digest} -out {number}.crt"),
        );
        let (certificate, key) = (path(&format!("{number}.crt")), path(&format!("{number}.key")));
        let curves = "SELECT name FROM pg_settings WHERE name IN ('ssl_ecdh_curve', 'ssl_groups')";
        for (name, value) in [("ssl", "on"), ("ssl_cert_file", &certificate), ("ssl_key_file", &key), (&server.query(curves).await, curve)]
        {
            server.query(&format!("ALTER SYSTEM SET {name} = '{value}'")).await;
        }
        server.query("SELECT pg_reload_conf()").await;
        // Each query has a new backend, which shows the postmaster's settings.
        eventually("the server has the certificate", || async {
            let shown = server.query("SHOW ssl_cert_file").await;
            if shown == certificate { Ok(()) } else { Err(shown) }
        })
        .await;
        let with_root =
            async |root: &str| logs_in(&lab, &server, &[("sslmode", mode), ("sslrootcert", root), ("channel_binding", binding)]).await;
        assert_eq!(with_root(&ca).await, (accepted, accepted), "{common_name} {extensions} {digest} {curve} {mode}");
        assert_eq!(with_root(&other).await, (false, false), "another CA: {extensions}");
    }
}

async fn tls_and_plaintext_failure(lab: Lab) {
    use ha_engine::postgres::user_query::{Inquiry, Login};

    let mut settings = lab.settings("pg1");
    openssl(&lab, "req -x509 -newkey rsa:2048 -nodes -subj /CN=db -keyout server.key -out server.crt");
    let path = |name: &str| lab.path().join(name).display().to_string();
    let tls = [("ssl", "on".to_owned()), ("ssl_cert_file", path("server.crt")), ("ssl_key_file", path("server.key"))];
    let old = [("ssl_max_protocol_version", "TLSv1.2".to_owned()), ("ssl_ciphers", "AES256-SHA".to_owned())];
    settings.postgresql.parameters.extend(tls.into_iter().chain(old).map(|(name, value)| (name.to_owned(), value)));
    let address =
        ha_engine::endpoint::ConnUrl::parse(&format!("postgres://127.0.0.1:{}/postgres", settings.postgresql.listen.port)).expect("a URL");
    let server = lab.node_with(settings);
    server.bootstrap().await;
    let login = Login { user: Some("nobody".to_owned()), password: Some(Secret::new("x")), dbname: Some("postgres".to_owned()) };
    let error = Inquiry::open(&address, &login, soon()).await.expect_err("there is no such user").to_string();
    assert!(["with TLS: TLS handshake failed", "ssl_ciphers", "without TLS: "].iter().all(|part| error.contains(part)), "{error}");
}

crate::lab_tests! {
    tls_and_scram_variants_are_accepted_as_by_libpq => unusual_tls_and_scram_settings;
    sslmode_prefer_reports_the_tls_failure_too => tls_and_plaintext_failure;
}
