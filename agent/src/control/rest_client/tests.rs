use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use http::Method;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::time::Instant;

use super::RestClient;
use crate::config::{Environment, LocalConfig};
use crate::control::agents::Agents;

/// A fake agent that records each request and responds with 409 `busy`.
struct Agent {
    url: String,
    seen: Arc<Mutex<Vec<String>>>,
}

impl Agent {
    async fn start() -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}/reload", listener.local_addr()?);
        let seen = Arc::new(Mutex::new(Vec::new()));
        let requests = Arc::clone(&seen);
        tokio::spawn(async move {
            while let Ok((mut connection, _)) = listener.accept().await {
                let mut request = Vec::new();
                while !is_complete(&request) && connection.read_buf(&mut request).await.is_ok_and(|length| length > 0) {}
                let text = String::from_utf8_lossy(&request).into_owned();
                requests.lock().unwrap_or_else(PoisonError::into_inner).push(text);
                let response = b"HTTP/1.1 409 Conflict\r\ncontent-length: 4\r\nconnection: close\r\n\r\nbusy";
                let _ = connection.write_all(response).await;
            }
        });
        Ok(Self { url, seen })
    }

    fn last_request(&self) -> String {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner).pop().unwrap_or_default()
    }
}

fn is_complete(request: &[u8]) -> bool {
    let text = String::from_utf8_lossy(request).to_lowercase();
    let Some((head, body)) = text.split_once("\r\n\r\n") else { return false };
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok()).unwrap_or(0);
    body.len() >= length
}

fn client(yaml: &str) -> RestClient {
    // One environment variable can hold the whole configuration.
    let environment = Environment::read([("PATRONI_CONFIGURATION", yaml)]);
    let config = LocalConfig::load_unchecked(None, environment).expect("the configuration loads");
    RestClient::new(&config, false).expect("usable settings")
}

/// Must hold: T1-5
#[tokio::test]
async fn ctl_credentials_override_restapi_credentials() {
    let agent = Agent::start().await.expect("a free port");
    let restapi = "restapi: {authentication: {username: c, password: d}}\n";
    for (yaml, header) in [
        (format!("{restapi}ctl: {{authentication: {{username: a, password: b}}}}\n"), Some("authorization: basic ytpi")),
        (restapi.to_owned(), Some("authorization: basic yzpk")),
        ("scope: demo\n".to_owned(), None),
    ] {
        let response = client(&yaml).call(Method::POST, &agent.url, None).await.expect("the agent responds");
        assert_eq!((response.status, response.text.as_str()), (409, "busy"), "an error status is returned as a response");
        let request = agent.last_request().to_lowercase();
        assert_eq!(request.contains("authorization:"), header.is_some(), "{request}");
        assert!(header.is_none_or(|header| request.contains(header)), "{request}");
    }
}

#[tokio::test]
async fn request_body_is_sent_as_json() {
    let agent = Agent::start().await.expect("a free port");
    let body = json!({"pause": null});
    client("scope: demo\n").call(Method::PATCH, &agent.url, Some(&body)).await.expect("the agent responds");
    let request = agent.last_request();
    assert!(request.starts_with("PATCH /reload HTTP/1.1\r\n") && request.ends_with("\r\n\r\n{\"pause\":null}"), "{request}");
}

#[tokio::test]
async fn refused_connection_error_includes_url() {
    // Bound but not listening, so that no other test takes the port.
    let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
    socket.bind(([127, 0, 0, 1], 0).into()).expect("a free port");
    let address = socket.local_addr().expect("an address");
    let unreachable = client("scope: demo\n").call(Method::GET, &format!("http://{address}/patroni"), None).await;
    let reason = unreachable.expect_err("the port has no listener").to_string();
    assert!(reason.starts_with(&format!("http://{address}/patroni: ")) && reason.contains("refused"), "{reason}");
}

/// Without a connect timeout, each host that is down takes minutes.
#[tokio::test(start_paused = true)]
async fn connection_to_silent_host_times_out_after_five_seconds() {
    // The connection is never accepted, so the handshake gets no response.
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let url = format!("https://{}/patroni", listener.local_addr().expect("an address"));
    let client = client("ctl: {insecure: on}\n");
    let began = Instant::now();
    let reason = client.call(Method::GET, &url, None).await.expect_err("the handshake times out").to_string();
    assert!(reason.starts_with(&url), "{reason}");
    assert!(began.elapsed() < Duration::from_secs(6), "{:?}", began.elapsed());
}

#[tokio::test]
async fn unusable_certificate_fails_only_on_first_request() {
    let unusable = client("ctl: {cacert: /nowhere/ca.crt}\n");
    let reason = unusable.call(Method::GET, "http://127.0.0.1:1/", None).await.expect_err("the CA file is missing").to_string();
    assert!(reason.contains("/nowhere/ca.crt"), "{reason}");
}

/// Must hold: `--insecure`
#[test]
fn insecure_option_or_setting_disables_verification() {
    for (yaml, option, insecure) in [("{}", true, true), ("ctl: {insecure: on}", false, true), ("ctl: {insecure: off}", false, false)] {
        let environment = Environment::read([("PATRONI_CONFIGURATION", yaml)]);
        let config = LocalConfig::load_unchecked(None, environment).expect("the configuration loads");
        let client = RestClient::new(&config, option).expect("usable settings");
        assert!(matches!(client.http, super::Http::Own(settings, _) if settings.insecure == insecure), "{yaml}");
    }
}
