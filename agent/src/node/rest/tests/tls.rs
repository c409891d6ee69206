//! Tests of HTTPS, with and without client certificates.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use tempfile::TempDir;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

use crate::client::http::HttpClientSettings;
use crate::config::{CtlSettings, RestApiSettings, RestTimeouts, RestTls, VerifyClient};
use crate::node::rest::connection::Acceptor;
use crate::node::rest::testing::{Node, TEST_TIMEOUT, is_kept_waiting, settings};
use crate::node::rest::tls;

/// A self-signed certificate that serves as CA, server and client certificate, and its key.
struct Files {
    cert: PathBuf,
    key: PathBuf,
}

fn self_signed_files(directory: &TempDir, name: &str) -> Files {
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let files = Files { cert: directory.path().join(format!("{name}.crt")), key: directory.path().join(format!("{name}.key")) };
    std::fs::write(&files.cert, params.self_signed(&key).unwrap().pem()).unwrap();
    std::fs::write(&files.key, key.serialize_pem()).unwrap();
    files
}

fn https(files: &Files, ca: &Path, verify_client: VerifyClient) -> RestApiSettings {
    let tls = RestTls {
        certfile: files.cert.clone(),
        keyfile: Some(files.key.clone()),
        keyfile_password: None,
        cafile: Some(ca.to_owned()),
        ciphers: Some("ECDHE+AESGCM".to_owned()),
    };
    RestApiSettings { tls: Some(tls), verify_client, ..settings() }
}

fn client(ca: &Path, identity: Option<&Files>) -> reqwest::Client {
    let settings = HttpClientSettings {
        ca: Some(ca.to_owned()),
        cert: identity.map(|files| files.cert.clone()),
        key: identity.map(|files| files.key.clone()),
        ..HttpClientSettings::default()
    };
    settings.client().unwrap()
}

impl Node {
    async fn https(&self, client: &reqwest::Client, method: &str, target: &str) -> Option<(u16, String)> {
        let response = self.send_with(client, "https", method, target, None).await.ok()?;
        Some((response.status, response.body))
    }
}

#[tokio::test]
async fn agent_verifies_peers_when_a_ca_is_configured() {
    let directory = TempDir::new().unwrap();
    let (files, other) = (self_signed_files(&directory, "node"), self_signed_files(&directory, "other"));
    let node = Node::with(&https(&files, &files.cert, VerifyClient::None)).await;
    for (ca, insecure, succeeds) in
        [(Some(&files), false, true), (Some(&other), false, false), (Some(&other), true, true), (None, false, true)]
    {
        let ctl = CtlSettings { cacert: ca.map(|files| files.cert.clone()), insecure, ..CtlSettings::default() };
        let client = HttpClientSettings::for_peers(ctl.clone()).client().unwrap();
        assert_eq!(node.https(&client, "GET", "/patroni").await.is_some(), succeeds, "{ctl:?}");
    }
}

/// Must hold: R1-3
#[tokio::test]
async fn optional_certificates_are_needed_only_for_changes() {
    let directory = TempDir::new().unwrap();
    let (files, untrusted) = (self_signed_files(&directory, "node"), self_signed_files(&directory, "stranger"));
    let node = Node::with(&https(&files, &files.cert, VerifyClient::Optional)).await;
    let (bare, known) = (client(&files.cert, None), client(&files.cert, Some(&files)));
    assert_eq!(node.https(&bare, "GET", "/patroni").await.unwrap().0, 200);
    assert_eq!(node.https(&bare, "POST", "/reload").await, Some((403, "client certificate required".to_owned())));
    assert_eq!(node.https(&known, "POST", "/reload").await, Some((202, "reload scheduled".to_owned())));
    let unknown = client(&files.cert, Some(&untrusted));
    assert_eq!(node.https(&unknown, "GET", "/patroni").await, None);
}

/// Must hold: C9-1
#[tokio::test]
async fn required_certificates_are_needed_for_every_request() {
    let directory = TempDir::new().unwrap();
    let files = self_signed_files(&directory, "node");
    let node = Node::with(&https(&files, &files.cert, VerifyClient::Required)).await;
    assert_eq!(node.https(&client(&files.cert, None), "GET", "/patroni").await, None);
    let known = client(&files.cert, Some(&files));
    assert_eq!(node.https(&known, "GET", "/patroni").await.unwrap().0, 200);
    assert_eq!(node.https(&known, "POST", "/reload").await.unwrap().0, 202);
}

#[tokio::test]
async fn verify_client_none_needs_no_client_certificate() {
    let directory = TempDir::new().unwrap();
    let files = self_signed_files(&directory, "node");
    let node = Node::with(&https(&files, &files.cert, VerifyClient::None)).await;
    assert_eq!(node.https(&client(&files.cert, None), "POST", "/reload").await.unwrap().0, 202);
}

#[tokio::test]
async fn openssl_certificate_works_as_ca_server_and_client() {
    let directory = TempDir::new().unwrap();
    let files = Files { cert: directory.path().join("node.crt"), key: directory.path().join("node.key") };
    let made = Command::new("openssl")
        .args(["req", "-nodes", "-new", "-x509", "-newkey", "rsa:2048", "-subj", "/CN=batman"])
        .args(["-addext", "subjectAltName=IP:127.0.0.1", "-out"])
        .arg(&files.cert)
        .arg("-keyout")
        .arg(&files.key)
        .output();
    match made {
        Err(error) => return not_run::this_test(&format!("cannot run `openssl`: {error}")),
        Ok(output) => assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr)),
    }
    let node = Node::with(&https(&files, &files.cert, VerifyClient::Required)).await;
    let known = client(&files.cert, Some(&files));
    assert_eq!(node.https(&known, "POST", "/reload").await.unwrap().0, 202);
}

/// Must hold: C8-1, R1-6
#[tokio::test]
async fn reload_serves_renewed_certificate_on_same_listener() {
    let directory = TempDir::new().unwrap();
    let old = self_signed_files(&directory, "node");
    let settings = https(&old, &old.cert, VerifyClient::None);
    let node = Node::with(&settings).await;
    let trusting_old = client(&old.cert, None);
    assert_eq!(node.https(&trusting_old, "GET", "/liveness").await.unwrap().0, 200);
    let new = self_signed_files(&directory, "node");
    let trusting_new = client(&new.cert, None);
    assert_eq!(node.https(&trusting_new, "GET", "/liveness").await, None);
    node.server.reload(&settings, RestTimeouts::default()).await.unwrap();
    assert_eq!(node.server.local_addr().await, node.address);
    assert_eq!(node.https(&trusting_new, "GET", "/liveness").await.unwrap().0, 200);
    assert_eq!(node.https(&trusting_old, "GET", "/liveness").await, None);
}

/// Must hold: R1-6
#[tokio::test]
async fn watcher_skips_partial_certificate_and_loads_renewed_one() {
    let directory = TempDir::new().unwrap();
    let files = self_signed_files(&directory, "node");
    let settings = https(&files, &files.cert, VerifyClient::None);
    let mut watched = tls::WatchedFiles::new(&settings).await.unwrap();
    let acceptor = Acceptor::new(tls::config(&settings).await.unwrap(), RestTimeouts::default());
    let first = acceptor.tls().unwrap();
    let whole = std::fs::read(&files.cert).unwrap();
    std::fs::write(&files.cert, &whole[..whole.len() / 2]).unwrap();
    assert!(watched.reload_if_changed(&acceptor).await, "the files have changed");
    assert!(Arc::ptr_eq(&first, &acceptor.tls().unwrap()));
    let watch = tls::watch(Some(watched), acceptor.clone(), Duration::from_millis(20)).unwrap();
    self_signed_files(&directory, "node");
    let renewed = async {
        while Arc::ptr_eq(&first, &acceptor.tls().unwrap()) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, renewed).await.expect("the new certificate is served");
    watch.abort();
}

#[tokio::test]
async fn reload_with_damaged_key_keeps_previous_certificate() {
    let directory = TempDir::new().unwrap();
    let files = self_signed_files(&directory, "node");
    let settings = https(&files, &files.cert, VerifyClient::None);
    let node = Node::with(&settings).await;
    let trusting = client(&files.cert, None);
    std::fs::write(&files.key, "nonsense").unwrap();
    let error = node.server.reload(&settings, RestTimeouts::default()).await.unwrap_err();
    let cause = std::error::Error::source(&error).unwrap().to_string();
    assert!(cause.contains("node.key"), "{cause}");
    assert_eq!(node.https(&trusting, "GET", "/liveness").await.unwrap().0, 200);
}

#[tokio::test]
async fn tls_can_be_turned_on_and_off() {
    let directory = TempDir::new().unwrap();
    let files = self_signed_files(&directory, "node");
    let node = Node::start().await;
    let trusting = client(&files.cert, None);
    node.server.reload(&https(&files, &files.cert, VerifyClient::None), RestTimeouts::default()).await.unwrap();
    assert_eq!(node.https(&trusting, "GET", "/liveness").await.unwrap().0, 200);
    node.server.reload(&settings(), RestTimeouts::default()).await.unwrap();
    assert_eq!(node.get("/liveness").await.status, 200);
}

#[tokio::test]
async fn silent_clients_do_not_block_other_handshakes() {
    let directory = TempDir::new().unwrap();
    let files = self_signed_files(&directory, "node");
    let node = Node::with(&https(&files, &files.cert, VerifyClient::None)).await;
    let mut silent = Vec::new();
    for _ in 0..50 {
        silent.push(TcpStream::connect(node.address).await.unwrap());
    }
    assert_eq!(node.https(&client(&files.cert, None), "GET", "/liveness").await.unwrap().0, 200);
    assert!(silent.iter().all(is_kept_waiting), "the request was served before any silent client timed out");
    // The server closes the silent connections after the handshake timeout.
    let mut response = Vec::new();
    let closed = tokio::time::timeout(TEST_TIMEOUT, silent[0].read_to_end(&mut response)).await;
    assert!(closed.is_ok() && response.is_empty());
}

#[tokio::test]
async fn handshake_timeout_closes_only_connections_past_their_limit() {
    let directory = TempDir::new().unwrap();
    let files = self_signed_files(&directory, "node");
    let settings = https(&files, &files.cert, VerifyClient::None);
    let node = Node::with(&settings).await;
    node.server.reload(&settings, RestTimeouts { handshake: TEST_TIMEOUT, request: TEST_TIMEOUT }).await.unwrap();
    let earlier = TcpStream::connect(node.address).await.unwrap();
    assert_eq!(node.https(&client(&files.cert, None), "GET", "/liveness").await.unwrap().0, 200);

    node.server.reload(&settings, RestTimeouts { handshake: Duration::from_secs(1), request: TEST_TIMEOUT }).await.unwrap();
    let mut silent = TcpStream::connect(node.address).await.unwrap();
    tokio::time::timeout(TEST_TIMEOUT, silent.read_to_end(&mut Vec::new())).await.expect("the server closes").unwrap();
    assert!(is_kept_waiting(&earlier), "the earlier connection keeps the timeout that it started with");
}
