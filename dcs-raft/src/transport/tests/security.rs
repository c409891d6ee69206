//! Tests for authentication and man-in-the-middle attacks.

use dcs_core::tls::ClientTls;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::certificates::Authority;
use super::*;
use crate::transport::kind::Kind;
use crate::transport::material::{APPLICATION, Material, Tls, no_name};
use crate::transport::preamble;

const HOST: &str = "127.0.0.1";

fn password(password: &str) -> SecuritySettings {
    SecuritySettings { password: Some(password.to_owned()), tls: None }
}

fn only_tls(tls: TlsFiles) -> SecuritySettings {
    SecuritySettings { password: None, tls: Some(tls) }
}

/// TLS with the key of an attacker who does not know the password.
async fn attacker_keys() -> Tls {
    let material = tokio::task::spawn_blocking(|| Material::prepare(&password("a guess"))).await.unwrap();
    material.unwrap().tls.unwrap()
}

#[tokio::test]
async fn every_security_mode_delivers_frames_and_requests() {
    let authority = Authority::new("ca");
    let tls = authority.signs(HOST);
    for (password, tls) in [(None, None), (Some("secret"), None), (None, Some(tls.clone())), (Some("secret"), Some(tls))] {
        let security = security(password, tls).await;
        let mut server = TestServer::open(&security).await;
        let links = links_to(&server.address(), &security);
        links.send(NodeId(2), raft(1));
        links.send(NodeId(2), raft(2));
        assert_eq!(server.next_frame().await, (NodeId(1), raft(1)));
        assert_eq!(server.next_frame().await, (NodeId(1), raft(2)));
        server.serves(&security).await;
    }
}

#[tokio::test]
async fn wrong_password_is_rejected_and_logged_on_both_sides() {
    let (logs, _guard) = Logs::capture();
    let (ours, theirs) = (security(Some("secret"), None).await, security(Some("Secret"), None).await);
    let server = TestServer::open(&ours).await;
    let error = server.client_refused(&theirs).await;
    assert!(matches!(error, TransportError::Password), "{error}");
    logs.shows("rejected a Raft connection: peer authentication failed: `raft.password` differs").await;

    let links = links_to(&server.address(), &theirs);
    logs.shows("cannot connect to a Raft peer: peer authentication failed: `raft.password` differs").await;
    assert!(!is_connected(&links));
    server.serves(&ours).await;
    assert!(!logs.text().to_lowercase().contains("secret"), "{}", logs.text());
}

#[tokio::test]
async fn security_mode_mismatch_error_names_both_modes() {
    let authority = Authority::new("ca");
    let kinds = [
        (plain().await, "neither password nor TLS"),
        (security(Some("secret"), None).await, "a password and no TLS certificates"),
        (security(None, Some(authority.signs(HOST))).await, "TLS certificates and no password"),
        (security(Some("secret"), Some(authority.signs(HOST))).await, "a password and TLS certificates"),
    ];
    for (accepting, accepting_mode) in &kinds {
        for (connecting, connecting_mode) in &kinds {
            let (logs, _guard) = Logs::capture();
            let server = TestServer::open(accepting).await;
            if accepting_mode == connecting_mode {
                server.serves(connecting).await;
                continue;
            }
            let error = server.client_refused(connecting).await.to_string();
            assert!(error.contains(&format!("this side is configured with {connecting_mode}, the peer with {accepting_mode}")), "{error}");
            logs.shows(&format!("this side is configured with {accepting_mode}, the peer with {connecting_mode}")).await;
        }
    }
}

#[tokio::test]
async fn both_sides_reject_certificate_from_another_ca() {
    let (logs, _guard) = Logs::capture();
    let (ours, theirs) = (Authority::new("ours"), Authority::new("theirs"));
    let server = TestServer::open(&security(None, Some(ours.signs(HOST))).await).await;

    let untrusted = TlsFiles { ca: ours.ca().to_owned(), ..theirs.signs(HOST) };
    let error = server.client_refused(&*security(None, Some(untrusted)).await).await;
    assert!(matches!(error, TransportError::Tls(_)) && error.chain().contains("alert"), "{}", error.chain());
    logs.shows("invalid peer certificate").await;

    let distrustful = TlsFiles { ca: theirs.ca().to_owned(), ..ours.signs(HOST) };
    let error = server.client_refused(&*security(None, Some(distrustful)).await).await;
    assert!(error.chain().contains("invalid peer certificate"), "{}", error.chain());
}

#[tokio::test]
async fn client_without_certificate_is_rejected() {
    let (logs, _guard) = Logs::capture();
    let authority = Authority::new("ca");
    let secured = security(None, Some(authority.signs(HOST))).await;
    let server = TestServer::open(&secured).await;
    let mut tcp = TcpStream::connect(server.listener.local_address()).await.unwrap();
    preamble::connect(&mut tcp, Kind::of(false, true), test_deadline()).await.unwrap();
    let mut bare = ClientTls { ca: Some(authority.ca().to_owned()), ..ClientTls::default() }.config().unwrap();
    bare.alpn_protocols = vec![APPLICATION.to_vec()];
    let mut tls = TlsConnector::from(Arc::new(bare)).connect(HOST.try_into().unwrap(), tcp).await.unwrap();
    let error = tls.read_u8().await.unwrap_err().to_string();
    assert!(error.contains("alert"), "{error}");
    logs.shows("peer sent no certificates").await;
    server.serves(&secured).await;
}

#[tokio::test]
async fn missing_alpn_or_tls_1_2_is_rejected() {
    let authority = Authority::new("ca");
    let files = authority.signs(HOST);
    let secured = security(None, Some(files.clone())).await;
    let server = TestServer::open(&secured).await;
    for (application, version) in [(None, &rustls::version::TLS13), (Some(APPLICATION), &rustls::version::TLS12)] {
        let mut tcp = TcpStream::connect(server.listener.local_address()).await.unwrap();
        preamble::connect(&mut tcp, Kind::of(false, true), test_deadline()).await.unwrap();
        let mut other = client_of(version, &files);
        other.alpn_protocols = application.map(<[u8]>::to_vec).into_iter().collect();
        let mut tls = TlsConnector::from(Arc::new(other)).connect(HOST.try_into().unwrap(), tcp).await.unwrap();
        assert!(tls.read_u8().await.is_err(), "it goes on with {application:?} over {version:?}");
    }
    server.serves(&secured).await;
}

fn client_of(version: &'static rustls::SupportedProtocolVersion, files: &TlsFiles) -> rustls::ClientConfig {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(&files.ca).unwrap()).unwrap();
    rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_protocol_versions(&[version])
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(
            vec![CertificateDer::from_pem_file(&files.cert).unwrap()],
            PrivateKeyDer::from_pem_file(&files.cert).unwrap(),
        )
        .unwrap()
}

#[tokio::test]
async fn certificate_for_another_host_is_rejected() {
    let authority = Authority::new("ca");
    let server = TestServer::open(&security(None, Some(authority.signs("db9"))).await).await;
    let error = server.client_refused(&*security(None, Some(authority.signs(HOST))).await).await;
    assert!(error.chain().contains("not valid for name"), "{}", error.chain());
}

#[tokio::test]
async fn valid_certificate_with_wrong_password_is_rejected() {
    let tls = Authority::new("ca");
    let server = TestServer::open(&security(Some("secret"), Some(tls.signs(HOST))).await).await;
    let error = server.client_refused(&*security(Some("guess"), Some(tls.signs(HOST))).await).await;
    assert!(matches!(error, TransportError::Password), "{error}");
}

#[tokio::test]
async fn correct_password_with_untrusted_certificate_is_rejected() {
    let (ours, theirs) = (Authority::new("ours"), Authority::new("theirs"));
    let server = TestServer::open(&security(Some("secret"), Some(ours.signs(HOST))).await).await;
    let untrusted = TlsFiles { ca: ours.ca().to_owned(), ..theirs.signs(HOST) };
    let error = server.client_refused(&*security(Some("secret"), Some(untrusted)).await).await;
    assert!(matches!(error, TransportError::Tls(_)), "{error}");
}

#[tokio::test]
async fn both_sides_reject_man_in_the_middle() {
    let (logs, _guard) = Logs::capture();
    let secured = security(Some("secret"), None).await;
    let server = TestServer::open(&secured).await;
    let between = TcpListener::bind((HOST, 0)).await.unwrap();
    let address = Address::from(between.local_addr().unwrap());
    let server_address = server.listener.local_address();
    let keys = attacker_keys().await;
    let relay = Task(tokio::spawn(async move {
        let (mut near, _) = between.accept().await.unwrap();
        let mut far = TcpStream::connect(server_address).await.unwrap();
        let mut bytes = [0; preamble::LENGTH];
        near.read_exact(&mut bytes).await.unwrap();
        far.write_all(&bytes).await.unwrap();
        far.read_exact(&mut bytes).await.unwrap();
        near.write_all(&bytes).await.unwrap();
        // Both handshakes succeed, because keys are not verified. Then every byte is relayed unchanged.
        let mut near = TlsAcceptor::from(keys.server).accept(near).await.unwrap();
        let mut far = TlsConnector::from(keys.client).connect(no_name(), far).await.unwrap();
        let _ended = copy_bidirectional(&mut near, &mut far).await;
    }));
    let error = ClientConnection::open(&address, &secured, test_deadline()).await.unwrap_err();
    assert!(matches!(error, TransportError::Password), "{error}");
    logs.shows("rejected a Raft connection: peer authentication failed: `raft.password` differs").await;
    drop(relay);
    server.serves(&secured).await;
}

#[tokio::test]
async fn client_rejects_reflected_password_proof() {
    let secured = security(Some("secret"), None).await;
    let pretender = TcpListener::bind((HOST, 0)).await.unwrap();
    let address = Address::from(pretender.local_addr().unwrap());
    let keys = attacker_keys().await;
    let _task = Task(tokio::spawn(async move {
        let (mut tcp, _) = pretender.accept().await.unwrap();
        let mut bytes = [0; preamble::LENGTH];
        tcp.read_exact(&mut bytes).await.unwrap();
        tcp.write_all(&bytes).await.unwrap();
        let mut tls = TlsAcceptor::from(keys.server).accept(tcp).await.unwrap();
        tls.write_all(&[1]).await.unwrap();
        let mut proof = [0; 32];
        tls.read_exact(&mut proof).await.unwrap();
        // Without the password, the server can only reflect the client's proof.
        tls.write_all(&[&[1], &proof[..]].concat()).await.unwrap();
        let _ended = tls.read(&mut proof).await;
    }));
    let error = ClientConnection::open(&address, &secured, test_deadline()).await.unwrap_err();
    assert!(matches!(error, TransportError::Password), "{error}");
}

/// Relays one connection, and returns the bytes that the connecting side sent.
async fn record(listener: TcpListener, server: std::net::SocketAddr) -> Vec<u8> {
    let (mut near, _) = listener.accept().await.unwrap();
    let mut far = TcpStream::connect(server).await.unwrap();
    let ((mut from_near, mut to_near), (mut from_far, mut to_far)) = (near.split(), far.split());
    let mut recorded = Vec::new();
    let mut bytes = [0; 4096];
    let forward = async {
        while let Ok(length @ 1..) = from_near.read(&mut bytes).await {
            recorded.extend_from_slice(&bytes[..length]);
            to_far.write_all(&bytes[..length]).await.unwrap();
        }
    };
    tokio::select! {
        () = forward => {}
        _ = tokio::io::copy(&mut from_far, &mut to_near) => {}
    }
    recorded
}

#[tokio::test]
async fn replayed_session_is_rejected() {
    let tls = Authority::new("ca");
    for (password, tls) in [(Some("secret"), None), (None, Some(tls.signs(HOST)))] {
        let secured = security(password, tls).await;
        let mut server = TestServer::open(&secured).await;
        let relay = TcpListener::bind((HOST, 0)).await.unwrap();
        let address = Address::from(relay.local_addr().unwrap());
        let recording = tokio::spawn(record(relay, server.listener.local_address()));
        let links = links_to(&address, &secured);
        links.send(NodeId(2), raft(1));
        assert_eq!(server.next_frame().await, (NodeId(1), raft(1)), "it works while it is recorded");
        drop(links);
        let recorded = test_deadline().bound("the recording", recording).await.unwrap().unwrap();

        let (logs, _guard) = Logs::capture();
        let mut again = TcpStream::connect(server.listener.local_address()).await.unwrap();
        again.write_all(&recorded).await.unwrap();
        until_closed(&mut again).await;
        logs.shows("rejected a Raft connection: TLS failed").await;
        server.serves(&secured).await;
        assert!(server.frames.try_recv().is_err(), "a recorded frame was taken");
    }
}

async fn until_closed(io: &mut (impl AsyncRead + Unpin)) {
    let mut bytes = Vec::new();
    // A reset and a clean close are both acceptable.
    let _ended = test_deadline().bound("the end of the connection", io.read_to_end(&mut bytes)).await.unwrap();
}

#[tokio::test]
async fn reloaded_certificates_affect_only_new_connections() {
    let (old, new) = (Authority::new("old"), Authority::new("new"));
    let files = old.signs(HOST);
    let (server_security, client) = (security(None, Some(files.clone())).await, security(None, Some(old.signs(HOST))).await);
    let server = TestServer::open(&server_security).await;
    let connection = server.client(&client).await;

    // Overwrite the files at their configured paths.
    let replacement = new.signs(HOST);
    std::fs::copy(&replacement.cert, &files.cert).unwrap();
    std::fs::copy(&replacement.ca, &files.ca).unwrap();
    server.serves(&client).await;
    server_security.reload(only_tls(files)).await.unwrap();

    assert!(matches!(server.client_refused(&client).await, TransportError::Tls(_)));
    client.reload(only_tls(replacement)).await.unwrap();
    server.serves(&client).await;
    assert_eq!(connection.request(&echo("still there"), test_deadline()).await.unwrap(), echoed("still there"));
}

#[tokio::test]
async fn reloaded_password_applies_to_next_connection() {
    let (server_security, client) = (security(Some("old"), None).await, security(Some("old"), None).await);
    let server = TestServer::open(&server_security).await;
    server_security.reload(password("new")).await.unwrap();
    assert!(matches!(server.client_refused(&client).await, TransportError::Password));
    client.reload(password("new")).await.unwrap();
    server.serves(&client).await;
}

#[tokio::test]
async fn failed_reload_keeps_previous_settings() {
    let authority = Authority::new("ca");
    let files = authority.signs(HOST);
    let secured = security(None, Some(files.clone())).await;
    let server = TestServer::open(&secured).await;
    std::fs::write(&files.cert, "not a certificate").unwrap();
    let error = secured.reload(only_tls(files)).await.unwrap_err();
    assert!(std::error::Error::source(&error).unwrap().to_string().contains("127.0.0.1.crt"), "{error:?}");
    server.serves(&secured).await;
}

#[tokio::test]
async fn empty_password_is_rejected() {
    let error = Security::new(password("")).await.unwrap_err();
    assert!(matches!(error, SecurityError::EmptyPassword), "{error}");
}

#[tokio::test]
async fn debug_output_hides_the_password() {
    let settings = password("hunter2");
    let shown = format!("{settings:?} {:?}", Security::new(settings.clone()).await.unwrap());
    assert!(!shown.contains("hunter2"), "{shown}");
}
