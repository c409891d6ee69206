//! Access to the servers and nodes: certificates, credentials, ACLs, chroot paths and addresses.

use std::net::Ipv6Addr;
use std::path::Path;

use dcs_core::{Consistency, ErrorKind, Expect, KeyValueStore};
use dcs_zookeeper::Config;
use serde_json::{Value, json};
use store_servers::certificates::{CertificateDir, Files};
use store_servers::zookeeper::Options;
use store_servers::{Servers, report_not_run};
use zookeeper_client::{Acl, Acls, AuthId, Client, CreateMode, Permission};

use crate::{
    LEADER, MEMBER, PREFIX, TIMING, acquire, can_run, direct, existing, is_kept, load, long_deadline, renew, session, store, store_with,
};

/// A test CA that signs certificates and starts servers that use them.
struct Authority {
    workshop: CertificateDir,
    files: Files,
}

impl Authority {
    fn make(test: &str) -> Option<Self> {
        if !can_run(test) {
            return None;
        }
        let Some(workshop) = CertificateDir::open() else {
            report_not_run(test, "no `openssl` on the PATH; `apt-get install openssl` installs it");
            return None;
        };
        let files = workshop.self_signed("authority", "DNS:authority");
        Some(Self { workshop, files })
    }

    fn sign(&self, name: &str, names: &str) -> Files {
        self.workshop.signed_by(&self.files, name, names, "10")
    }

    /// Starts a TLS server on `localhost`, because a certificate cannot cover all of 127.0.0.0/8.
    async fn server(&self, names: &str, client_ca: bool) -> Servers {
        let options = Options {
            client_ca: client_ca.then(|| self.files.cert.clone()),
            address: Some(std::net::Ipv4Addr::LOCALHOST.into()),
            ..Options::with_tls(&self.sign("server", names))
        };
        options.start().await.expect("ZooKeeper starts")
    }
}

fn section(servers: &Servers, ca: &Path, more: Value) -> Value {
    let mut section = json!({"hosts": format!("localhost:{}", servers.addresses()[0].port()), "use_ssl": true, "cacert": ca});
    let all = section.as_object_mut().expect("it is one");
    all.extend(more.as_object().cloned().expect("it is one"));
    section
}

fn with(files: &Files) -> Value {
    json!({"cert": files.cert, "key": files.key})
}

/// Creates a store and waits until a load succeeds. The first TLS handshakes of a Java server are slow.
async fn connect_ok(section: &Value) -> dcs_zookeeper::ZooKeeper {
    let store = store_with(section, TIMING);
    let timeout = std::time::Duration::from_secs(60);
    store_servers::eventually("it lets us in", timeout, || async { load(&store).await.map_err(|error| error.chain()) }).await;
    store
}

async fn connect_error(section: &Value) -> (ErrorKind, String) {
    let outcome = store_with(section, TIMING).read(PREFIX, Consistency::Relaxed, long_deadline()).await;
    let error = outcome.expect_err("it is refused");
    (error.kind, error.chain())
}

#[tokio::test]
async fn mutual_tls_works_and_failures_state_their_cause() {
    let Some(authority) = Authority::make("mutual_tls_works_and_failures_state_their_cause") else { return };
    let servers = authority.server("DNS:localhost", true).await;
    let ca = &authority.files.cert;
    let client = authority.sign("client", "DNS:client");

    let good = connect_ok(&section(&servers, ca, with(&client))).await;
    acquire(&good, "a").await;
    assert!(is_kept(&renew(&good, "a").await));

    let (kind, message) = connect_error(&section(&servers, ca, json!({}))).await;
    assert_eq!(kind, ErrorKind::Unavailable);
    assert!(message.contains("Certificate"), "{message}");

    let untrusted = authority.workshop.self_signed("stranger", "DNS:localhost");
    let (_, message) = connect_error(&section(&servers, &untrusted.cert, with(&client))).await;
    assert!(message.contains("UnknownIssuer"), "{message}");

    let (kind, message) = connect_error(&section(&servers, Path::new("/nowhere/ca.crt"), with(&client))).await;
    assert_eq!(kind, ErrorKind::Misconfigured);
    assert!(message.contains("cannot read `/nowhere/ca.crt`"), "{message}");
}

#[tokio::test]
async fn host_name_is_checked_unless_verify_is_off() {
    let Some(authority) = Authority::make("host_name_is_checked_unless_verify_is_off") else { return };
    let servers = authority.server("DNS:elsewhere", false).await;
    let ca = &authority.files.cert;
    connect_ok(&section(&servers, ca, json!({"verify": false}))).await;
    let (_, message) = connect_error(&section(&servers, ca, json!({}))).await;
    assert!(message.contains("elsewhere") || message.contains("not valid for name"), "{message}");
    let untrusted = authority.workshop.self_signed("stranger", "DNS:localhost");
    let (_, message) = connect_error(&section(&servers, &untrusted.cert, json!({"verify": false}))).await;
    assert!(message.contains("UnknownIssuer"), "{message}");
}

#[tokio::test]
async fn encrypted_client_key_requires_its_password() {
    let Some(authority) = Authority::make("encrypted_client_key_requires_its_password") else { return };
    let servers = authority.server("DNS:localhost", true).await;
    let client = authority.sign("client", "DNS:client").encrypted("secret");
    let with =
        |password| section(&servers, &authority.files.cert, json!({"cert": client.cert, "key": client.key, "key_password": password}));
    connect_ok(&with("secret")).await;
    let (kind, message) = connect_error(&with("another")).await;
    assert_eq!(kind, ErrorKind::Misconfigured);
    assert!(message.contains("cannot be decrypted"), "{message}");
}

#[tokio::test]
async fn new_nodes_get_exactly_the_configured_acls() {
    let Some(authority) = Authority::make("new_nodes_get_exactly_the_configured_acls") else { return };
    let servers = authority.server("DNS:localhost", true).await;
    let ca = &authority.files.cert;
    let (ours, other) = (authority.sign("ours", "DNS:ours"), authority.sign("other", "DNS:other"));
    let mut all = with(&ours);
    all["set_acls"] = json!({"CN=ours": ["all"], "CN=other": ["READ", "create"], "ip:192.0.2.0/24": ["READ"]});
    let a = connect_ok(&section(&servers, ca, all)).await;
    acquire(&a, "a").await;
    a.put_bound(MEMBER, b"{}", long_deadline()).await.expect("written");
    a.put("/service/demo/config", b"{}", Expect::Any, long_deadline()).await.expect("written");

    let b = store_with(&section(&servers, ca, with(&other)), TIMING);
    assert_eq!(existing(&b, LEADER).await.value, b"a");
    for key in ["/service/demo/config", MEMBER] {
        let error = b.put(key, b"stolen", Expect::Any, long_deadline()).await.expect_err("it may not write");
        assert_eq!((error.kind, error.fate), (ErrorKind::Denied, dcs_core::Fate::NotApplied));
        assert!(error.chain().contains("set_acls") || error.chain().contains("ACLs"), "{}", error.chain());
    }
    assert!(b.put("/service/demo/history", b"[]", Expect::Absent, long_deadline()).await.expect("it may create").is_applied());

    let tls = zookeeper_client::TlsOptions::new()
        .with_pem_ca(&std::fs::read_to_string(ca).expect("a file"))
        .expect("a certificate")
        .with_pem_identity(&std::fs::read_to_string(&ours.cert).expect("a file"), &std::fs::read_to_string(&ours.key).expect("a file"))
        .expect("a key");
    let host = format!("localhost:{}", servers.addresses()[0].port());
    let client = Client::connector().with_tls(tls).secure_connect(&host).await.expect("let in");
    let expected = [
        Acl::new(Permission::ALL, AuthId::new("x509", "CN=ours")),
        Acl::new(Permission::READ | Permission::CREATE, AuthId::new("x509", "CN=other")),
        Acl::new(Permission::READ, AuthId::new("ip", "192.0.2.0/24")),
    ];
    for path in ["/service", "/service/demo", LEADER, MEMBER, "/service/demo/config"] {
        assert_eq!(client.get_acl(path).await.expect("it may look").0, expected, "{path}");
    }
}

#[tokio::test]
async fn credentials_are_reloadable_and_sent_to_every_server() {
    if !can_run("credentials_are_reloadable_and_sent_to_every_server") {
        return;
    }
    let servers = Options::three().start().await.expect("ZooKeeper starts");
    let owner = direct(&servers).await;
    owner.auth("digest", b"quorate:secret").await.expect("told");
    let acls = Acls::creator_all();
    for path in ["/service", "/service/demo"] {
        owner.create(path, b"", &CreateMode::Persistent.with_acls(acls)).await.expect("made");
    }
    let with_password = |password: &str| json!({"hosts": servers.hosts(), "auth_data": {"digest": format!("quorate:{password}")}});

    let error = load(&store(&servers)).await.expect_err("it may not look");
    assert_eq!(error.kind, ErrorKind::Denied);
    assert!(error.chain().contains("auth_data"), "{}", error.chain());
    let a = store_with(&with_password("wrong"), TIMING);
    assert_eq!(a.acquire_lock(LEADER, "a", long_deadline()).await.expect_err("it may not create").kind, ErrorKind::Denied);

    // A reload with the correct password keeps the session.
    let before = session(&a);
    let right = with_password("secret");
    a.set_access(&Config::from_section(right.as_object().expect("it is one")).expect("a good section")).await.expect("taken over");
    acquire(&a, "a").await;
    assert_eq!(session(&a), before);

    // The credentials are also sent to the next server after a failover.
    let used = a.server().expect("a server is in use");
    servers.kill(servers.hosts().iter().position(|host| *host == used).expect("it is one of them"));
    store_servers::eventually("the lock is renewed elsewhere", TIMING.retry_timeout * 3, || async {
        renew(&a, "a").await.map_err(|error| error.chain())
    })
    .await;
    assert_ne!(a.server(), Some(used));
    assert_eq!(session(&a), before);
}

#[tokio::test]
async fn unknown_auth_scheme_is_denied_permanently() {
    if !can_run("unknown_auth_scheme_is_denied_permanently") {
        return;
    }
    let servers = Options::default().start().await.expect("ZooKeeper starts");
    let section = json!({"hosts": servers.hosts(), "auth_data": {"nonsense": "x"}});
    let (kind, message) = connect_error(&section).await;
    assert_eq!(kind, ErrorKind::Denied, "{message}");
    assert!(message.contains("auth_data"), "{message}");
}

#[tokio::test]
async fn chroot_path_applies_to_all_operations() {
    if !can_run("chroot_path_applies_to_all_operations") {
        return;
    }
    let servers = Options::default().start().await.expect("ZooKeeper starts");
    let a = store_with(&json!({"hosts": format!("{}/apps/pg", servers.hosts()[0])}), TIMING);
    acquire(&a, "a").await;
    a.put_bound(MEMBER, b"{}", long_deadline()).await.expect("written");
    let snapshot = a.read(PREFIX, Consistency::Linearizable, long_deadline()).await.expect("a read");
    let mut keys: Vec<_> = snapshot.entries.iter().map(|entry| entry.key.as_str()).collect();
    keys.sort_unstable();
    assert_eq!(keys, [LEADER, MEMBER]);
    assert!(load(&store(&servers)).await.is_ok_and(|count| count == 0));
    assert!(direct(&servers).await.check_stat(&format!("/apps/pg{LEADER}")).await.expect("asked").is_some());

    let cursor = a.wait_for_changes(PREFIX, snapshot.cursor, long_deadline()).await.expect("the watch is set").cursor;
    let other = store_with(&json!({"hosts": format!("{}/apps/pg", servers.hosts()[0])}), TIMING);
    other.put("/service/demo/config", b"{}", Expect::Any, long_deadline()).await.expect("written");
    let changes = a.wait_for_changes(PREFIX, cursor, long_deadline()).await.expect("a change");
    assert_eq!(changes.keys.iter().map(|change| change.key.as_str()).collect::<Vec<_>>(), ["/service/demo/config"]);
    a.delete_prefix(PREFIX, long_deadline()).await.expect("deleted");
    assert_eq!(load(&a).await.expect("a load"), 0);
}

#[tokio::test]
async fn ipv6_and_names_with_several_addresses_work() {
    if !can_run("ipv6_and_names_with_several_addresses_work") {
        return;
    }
    let options = Options { address: Some(Ipv6Addr::LOCALHOST.into()), ..Options::default() };
    let Ok(servers) = options.start().await else {
        report_not_run("ipv6_and_names_with_several_addresses_work", "there is no IPv6 here");
        return;
    };
    let address = servers.addresses()[0];
    for host in [address.to_string(), format!("localhost:{}", address.port())] {
        let store = store_with(&json!({"hosts": host}), TIMING);
        match load(&store).await {
            Ok(_) => assert_eq!(store.server(), Some(host)),
            // On some systems `localhost` does not resolve to the IPv6 address.
            Err(error) => assert!(host.starts_with("localhost") && error.chain().contains("refused"), "{}", error.chain()),
        }
    }
}
