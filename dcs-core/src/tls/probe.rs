//! Detects TLS on one side only. A server then just closes the connection, as a proxy without servers does.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{ClientTls, Verify};
use crate::host_port::Bracketed;

/// The time limit of one exchange.
const LIMIT: Duration = Duration::from_millis(800);

/// How to recognize a store's server in plain text. No credentials are sent.
#[derive(Clone, Copy, Debug)]
pub struct Probe {
    /// A harmless request.
    pub request: &'static str,
    /// The beginning of the response.
    pub response: &'static str,
    /// The option that turns TLS on.
    pub option: &'static str,
}

impl Probe {
    /// Describes the mismatch if a server speaks only the other protocol, and none speaks the configured one. Each of `servers` is a host,
    /// a port, and whether TLS is configured.
    pub async fn mismatch(self, servers: Vec<(String, u16, bool)>) -> Option<String> {
        let spoken = join_all(servers.iter().map(|(host, port, _)| self.protocols(host, *port))).await;
        let mut problem = None;
        for ((host, port, wants_tls), (tls, plain)) in servers.iter().zip(spoken) {
            let (configured, other, what) = if *wants_tls { (tls, plain, "does not use") } else { (plain, tls, "requires") };
            if configured {
                return None;
            }
            problem = problem.or(other.then(|| format!("{}:{port} {what} TLS; correct the option `{}`", Bracketed(host), self.option)));
        }
        problem
    }

    /// Whether the server responds to TLS, and to plain text.
    async fn protocols(self, host: &str, port: u16) -> (bool, bool) {
        let tls = async { exchange(host, port, &client_hello(host)?, 2).await };
        let (tls, plain) = tokio::join!(tls, exchange(host, port, self.request.as_bytes(), self.response.len()));
        // The header of an alert or handshake record.
        (matches!(tls.as_deref(), Some([0x15 | 0x16, 3])), plain.as_deref() == Some(self.response.as_bytes()))
    }
}

fn client_hello(host: &str) -> Option<Vec<u8>> {
    let config = ClientTls { verify: Verify::Nothing, ..ClientTls::default() }.config().ok()?;
    let mut hello = Vec::new();
    rustls::ClientConnection::new(Arc::new(config), host.to_owned().try_into().ok()?).ok()?.write_tls(&mut hello).ok()?;
    Some(hello)
}

/// The first `length` bytes of the response to `request`.
async fn exchange(host: &str, port: u16, request: &[u8], length: usize) -> Option<Vec<u8>> {
    let exchange = async {
        let (mut stream, mut response) = (crate::names::connect(host, port).await?, vec![0; length]);
        stream.write_all(request).await?;
        stream.read_exact(&mut response).await.map(|_| response)
    };
    tokio::time::timeout(LIMIT, exchange).await.ok()?.ok()
}
