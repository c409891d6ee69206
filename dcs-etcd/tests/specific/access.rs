//! Authentication with passwords and certificates, and the errors that rejected clients get.

use std::path::Path;
use std::time::Duration;

use dcs_core::{Deadline, ErrorKind, KeyValueStore, LockRenewal, Timing};
use dcs_etcd::{Config, Etcd};
use etcd_client::{Client, Permission};
use serde_json::{Value, json};

use crate::support::{Cluster, can_run};
use crate::{LEADER, WAIT_TIMEOUT, assert_acquires, load, load_by, renew, soon, store, store_with};
use store_servers::certificates::{CertificateDir, Files};
use store_servers::conformance::TIMING;
use store_servers::etcd::Options;
use store_servers::{eventually, report_not_run};

/// A short deadline, because a rejected connection is retried until the deadline passes.
const SHORT: Duration = Duration::from_secs(2);

/// A long `retry_timeout`, because handshakes are slow on a busy machine and each attempt gets only a fraction of it.
const SLOW_TIMING: Timing = Timing { retry_timeout: Duration::from_secs(15), ..TIMING };

/// Adds `root` and a user with full access under `/service/`.
pub(crate) async fn add_users(direct: &mut Client) {
    direct.user_add("root", "rootpw", None).await.expect("a user");
    direct.role_add("root").await.expect("a role");
    direct.user_grant_role("root", "root").await.expect("a grant");
    direct.user_add("quorate", "secret", None).await.expect("a user");
    direct.role_add("service").await.expect("a role");
    let all = Permission::read_write("/service/").with_prefix();
    direct.role_grant_permission("service", all).await.expect("a grant");
    direct.user_grant_role("quorate", "service").await.expect("a grant");
}

fn as_user(password: &str) -> Value {
    json!({"username": "quorate", "password": password})
}

#[tokio::test]
async fn authentication_requires_the_correct_password() {
    if !can_run("authentication_requires_the_correct_password") {
        return;
    }
    let cluster = Cluster::start(&Options::default()).await;
    let mut direct = cluster.direct().await;
    add_users(&mut direct).await;

    // Authentication is still disabled, and a client with credentials works anyway.
    let early = store_with(&cluster.section(as_user("secret")), SLOW_TIMING);
    let anonymous = store(&cluster);
    assert_acquires(&early, "early").await;
    load(&anonymous).await.expect("etcd asks for nothing");

    direct.auth_enable().await.expect("it can be enabled");
    let error = load(&anonymous).await.expect_err("a user is asked for");
    assert_eq!(error.kind, ErrorKind::Denied);
    assert!(error.chain().contains("user name is empty"), "{}", error.chain());

    let wrong = store_with(&cluster.section(as_user("wrong")), SLOW_TIMING);
    let error = load(&wrong).await.expect_err("the password is wrong");
    assert_eq!(error.kind, ErrorKind::Denied);
    assert!(error.chain().contains("invalid user ID or password"), "{}", error.chain());
    assert!(!format!("{wrong:?} {}", error.chain()).contains("wrong\""), "the password is told");

    // A client that connected earlier obtains a token on demand and keeps its lock.
    let renewal = renew(&early, "early").await.unwrap_or_else(|error| panic!("{}", error.chain()));
    assert!(matches!(renewal, LockRenewal::Kept(_)), "{renewal:?}");

    let good = store_with(&cluster.section(as_user("secret")), SLOW_TIMING);
    load(&good).await.unwrap_or_else(|error| panic!("{}", error.chain()));
    let elsewhere = good.put("/elsewhere", b"", dcs_core::Expect::Any, soon()).await.expect_err("it may not");
    assert_eq!((elsewhere.kind, elsewhere.fate), (ErrorKind::Denied, dcs_core::Fate::NotApplied));
    assert!(elsewhere.chain().contains("permission denied"), "{}", elsewhere.chain());

    // Restarting etcd invalidates all tokens.
    cluster.restart(0);
    cluster.serves(0).await;
    for store in [&early, &good] {
        load(store).await.unwrap_or_else(|error| panic!("{}", error.chain()));
    }
    let renewal = renew(&early, "early").await.unwrap_or_else(|error| panic!("{}", error.chain()));
    assert!(matches!(renewal, LockRenewal::Kept(_)), "{renewal:?}");
}

#[tokio::test]
async fn password_reload_keeps_the_lock() {
    if !can_run("password_reload_keeps_the_lock") {
        return;
    }
    let cluster = Cluster::start(&Options::default()).await;
    let mut direct = cluster.direct().await;
    add_users(&mut direct).await;
    direct.auth_enable().await.expect("it can be enabled");
    let a = store_with(&cluster.section(as_user("secret")), SLOW_TIMING);
    assert_acquires(&a, "a").await;

    let options = etcd_client::ConnectOptions::new().with_user("root", "rootpw");
    let mut root = Client::connect(cluster.hosts(), Some(options)).await.expect("root may");
    root.user_change_password("quorate", "new").await.expect("it can be changed");
    let error = load(&a).await.expect_err("the old password is no good any more");
    assert_eq!(error.kind, ErrorKind::Denied, "{}", error.chain());

    reload_access(&a, &cluster.section(as_user("new"))).await.expect("nothing is wrong with it");
    let renewal = renew(&a, "a").await.unwrap_or_else(|error| panic!("{}", error.chain()));
    assert!(matches!(renewal, LockRenewal::Kept(_)), "{renewal:?}");

    root.auth_disable().await.expect("it can be disabled");
    let renewal = renew(&a, "a").await.unwrap_or_else(|error| panic!("{}", error.chain()));
    assert!(matches!(renewal, LockRenewal::Kept(_)), "{renewal:?}");
}

/// Reloads the credentials and certificates from `section`.
async fn reload_access(store: &Etcd, section: &serde_json::Map<String, Value>) -> Result<(), String> {
    let config = Config::from_section(section).expect("a good one");
    store.set_access(&config).await.map_err(|error| error.to_string())
}

fn workshop(test: &str) -> Option<CertificateDir> {
    if !can_run(test) {
        return None;
    }
    let workshop = CertificateDir::open();
    if workshop.is_none() {
        report_not_run(test, "no `openssl` on the PATH; `apt-get install openssl` installs it");
    }
    workshop
}

fn trusting(ca: &Path) -> Value {
    json!({"cacert": ca})
}

fn presenting(ca: &Path, files: &Files) -> Value {
    json!({"cacert": ca, "cert": files.cert, "key": files.key})
}

fn on_localhost(options: Options) -> Options {
    Options { address: Some(std::net::Ipv4Addr::LOCALHOST.into()), ..options }
}

/// Asserts that the connection is rejected with all of `fragments` in the error. Retries, because a handshake can time out.
async fn assert_rejected(cluster: &Cluster, options: Value, fragments: &[&str]) {
    let a = store_with(&cluster.section(options), SLOW_TIMING);
    eventually("the reason is told", WAIT_TIMEOUT, || async {
        let error = load_by(&a, Deadline::after(SHORT)).await.expect_err("the connection must be refused");
        assert_eq!(error.kind, ErrorKind::Unavailable, "{}", error.chain());
        if fragments.iter().all(|fragment| error.chain().contains(*fragment)) { Ok(()) } else { Err(error.chain()) }
    })
    .await;
}

#[tokio::test]
async fn tls_with_client_certificates() {
    let Some(workshop) = workshop("tls_with_client_certificates") else { return };
    let ca = workshop.self_signed("authority", "DNS:authority");
    let names = "DNS:localhost,IP:127.0.0.1";
    let (server, client) = (workshop.signed_by(&ca, "server", names, "10"), workshop.signed_by(&ca, "client", "DNS:client", "10"));
    let options = Options { client_ca: Some(ca.cert.clone()), ..Options::with_tls(&server) };
    let cluster = Cluster::start(&on_localhost(options)).await;

    let a = store_with(&cluster.section(presenting(&ca.cert, &client)), SLOW_TIMING);
    assert_acquires(&a, "a").await;
    let renewal = renew(&a, "a").await.unwrap_or_else(|error| panic!("{}", error.chain()));
    assert!(matches!(renewal, LockRenewal::Kept(_)), "{renewal:?}");

    // The private key can be in the certificate file.
    let both = workshop.path().join("both.pem");
    let text = |path: &Path| std::fs::read_to_string(path).expect("it was written");
    std::fs::write(&both, text(&client.cert) + &text(&client.key)).expect("it can be written");
    let b = store_with(&cluster.section(json!({"cacert": ca.cert, "cert": both})), SLOW_TIMING);
    load(&b).await.unwrap_or_else(|error| panic!("{}", error.chain()));

    assert_rejected(&cluster, trusting(&ca.cert), &["the server may require a client certificate"]).await;
    let unknown = workshop.self_signed("stranger", "DNS:stranger");
    assert_rejected(&cluster, presenting(&ca.cert, &unknown), &["the server may have rejected the client certificate"]).await;

    let missing = store_with(&cluster.section(json!({"cacert": "/nonexistent/ca.crt"})), SLOW_TIMING);
    let error = load(&missing).await.expect_err("there is no such file");
    assert_eq!(error.kind, ErrorKind::Misconfigured);
    assert!(error.chain().contains("cannot read `/nonexistent/ca.crt`"), "{}", error.chain());
}

#[tokio::test]
async fn certificate_reload_keeps_lock_and_rejects_bad_files() {
    let Some(workshop) = workshop("certificate_reload_keeps_lock_and_rejects_bad_files") else { return };
    let ca = workshop.self_signed("authority", "DNS:authority");
    let signed = |name: &str, names: &str| workshop.signed_by(&ca, name, names, "10");
    let (server, first, second) = (signed("server", "IP:127.0.0.1"), signed("first", "DNS:first"), signed("second", "DNS:second"));
    let options = Options { client_ca: Some(ca.cert.clone()), ..Options::with_tls(&server) };
    let cluster = Cluster::start(&on_localhost(options)).await;
    let a = store_with(&cluster.section(presenting(&ca.cert, &first)), SLOW_TIMING);
    assert_acquires(&a, "a").await;

    // Deleting the first certificate prevents new connections, but does not affect the established one.
    std::fs::remove_file(&first.cert).expect("it is there");
    let missing = Files { cert: workshop.path().join("missing.crt"), ..second.clone() };
    let error = reload_access(&a, &cluster.section(presenting(&ca.cert, &missing))).await.expect_err("there is no such file");
    assert!(error.contains("missing.crt"), "{error}");
    let renewal = renew(&a, "a").await.unwrap_or_else(|error| panic!("{}", error.chain()));
    assert!(matches!(renewal, LockRenewal::Kept(_)), "{renewal:?}");

    reload_access(&a, &cluster.section(presenting(&ca.cert, &second))).await.expect("nothing is wrong with them");
    assert_eq!(a.server(), None, "the connection with the first certificate is still in use");
    let renewal = renew(&a, "a").await.unwrap_or_else(|error| panic!("{}", error.chain()));
    assert!(matches!(renewal, LockRenewal::Kept(_)), "{renewal:?}");
}

#[tokio::test]
async fn self_signed_certificate_serves_as_ca_server_and_client() {
    let Some(workshop) = workshop("self_signed_certificate_serves_as_ca_server_and_client") else { return };
    let one = workshop.self_signed("everything", "DNS:localhost,IP:127.0.0.1");
    let options = Options { client_ca: Some(one.cert.clone()), ..Options::with_tls(&one) };
    let cluster = Cluster::start(&on_localhost(options)).await;
    let a = store_with(&cluster.section(presenting(&one.cert, &one)), SLOW_TIMING);
    assert_acquires(&a, "a").await;
    let renewal = renew(&a, "a").await.unwrap_or_else(|error| panic!("{}", error.chain()));
    assert!(matches!(renewal, LockRenewal::Kept(_)), "{renewal:?}");
    assert!(a.get(LEADER, soon()).await.expect("etcd answers").is_some());
}

#[tokio::test]
async fn invalid_server_certificate_is_rejected_with_reason() {
    let Some(workshop) = workshop("invalid_server_certificate_is_rejected_with_reason") else { return };
    let ca = workshop.self_signed("authority", "DNS:authority");
    let other = workshop.self_signed("stranger", "DNS:stranger");
    let server = workshop.signed_by(&ca, "server", "DNS:etcd.example.com", "10");
    let cluster = Cluster::start(&on_localhost(Options::with_tls(&server))).await;

    assert_rejected(&cluster, trusting(&other.cert), &["UnknownIssuer"]).await;
    assert_rejected(&cluster, trusting(&ca.cert), &["not valid for name", "etcd.example.com"]).await;
    // Without `cacert`, the system trust store applies, and it does not contain the test CA.
    assert_rejected(&cluster, json!({}), &["UnknownIssuer"]).await;
    // A client configured for plain HTTP does not fall back to TLS.
    assert_rejected(&cluster, json!({"protocol": "http"}), &["the server may require TLS"]).await;
    drop(cluster);

    let expired = workshop.signed_by(&ca, "expired", "DNS:localhost,IP:127.0.0.1", "0");
    let cluster = Cluster::start(&on_localhost(Options::with_tls(&expired))).await;
    // The certificate is still valid during the second in which it was issued.
    eventually("it expires", WAIT_TIMEOUT, || async {
        let a = store_with(&cluster.section(trusting(&ca.cert)), SLOW_TIMING);
        let error = load_by(&a, Deadline::after(SHORT)).await.err();
        let text = error.map(|error| error.chain()).unwrap_or_default();
        if text.contains("expired") { Ok(()) } else { Err(text) }
    })
    .await;
}

#[tokio::test]
async fn certificate_common_name_selects_the_user() {
    let Some(workshop) = workshop("certificate_common_name_selects_the_user") else { return };
    let ca = workshop.self_signed("authority", "DNS:authority");
    let signed = |name: &str| workshop.signed_by(&ca, name, "DNS:localhost,IP:127.0.0.1", "10");
    let (server, known, unknown) = (signed("server"), signed("quorate"), signed("nobody"));
    let options = Options { client_ca: Some(ca.cert.clone()), ..Options::with_tls(&server) };
    let cluster = Cluster::start(&on_localhost(options)).await;
    let pem = |path: &Path| std::fs::read(path).expect("it was written");
    let tls = etcd_client::TlsOptions::new()
        .ca_certificate(etcd_client::Certificate::from_pem(pem(&ca.cert)))
        .identity(etcd_client::Identity::from_pem(pem(&unknown.cert), pem(&unknown.key)));
    let hosts: Vec<_> = cluster.hosts().iter().map(|host| format!("https://{host}")).collect();
    let options = etcd_client::ConnectOptions::new().with_tls(tls);
    let mut direct = Client::connect(hosts, Some(options)).await.expect("a client");
    add_users(&mut direct).await;
    direct.auth_enable().await.expect("it can be enabled");

    let a = store_with(&cluster.section(presenting(&ca.cert, &known)), SLOW_TIMING);
    assert_acquires(&a, "a").await;
    let renewal = renew(&a, "a").await.unwrap_or_else(|error| panic!("{}", error.chain()));
    assert!(matches!(renewal, LockRenewal::Kept(_)), "{renewal:?}");
    let b = store_with(&cluster.section(presenting(&ca.cert, &unknown)), SLOW_TIMING);
    let error = load(&b).await.expect_err("etcd does not know this user");
    assert_eq!(error.kind, ErrorKind::Denied, "{}", error.chain());
    // With a password, the certificate serves only for the TLS handshake and does not select the user.
    let mut both = presenting(&ca.cert, &unknown);
    both.as_object_mut().expect("it is one").extend(as_user("secret").as_object().expect("it is one").clone());
    load(&store_with(&cluster.section(both), SLOW_TIMING)).await.unwrap_or_else(|error| panic!("{}", error.chain()));
}
