//! Connections between nodes, and from clients to nodes.
//!
//! ```text
//!   connecting side                                    accepting side
//!      PREAMBLE  magic, version, kind of security  ──►    anything else: closed silently
//!                                                  ◄──  PREAMBLE; both compare, both report a mismatch
//!      ═══════════════════ TLS 1.3, if there is a password or `tls` ════════════════════
//!                                                  ◄──  ready
//!      proof of the password, for this connection  ──►
//!                                                  ◄──  proof of the password, for this connection
//!      Hello                                       ──►
//!                                                  ◄──  Welcome
//!      PeerFrame …                                 ──►    a node: one way, without responses
//!   or (number, Request) …                         ◄─►  (number, Response) …
//! ```
//!
//! | settings | who may connect | what protects the bytes |
//! | --- | --- | --- |
//! | neither | any host | nothing; a checksum against damage |
//! | `password` | holders of the password | TLS 1.3 with a key generated at start |
//! | `tls` | holders of a certificate from the CA | TLS 1.3 with the certificates |
//! | both | holders of both | TLS 1.3 with the certificates |
//!
//! A node sends to each peer over its own outgoing connection ([`PeerLinks`]), and receives over the peers' incoming connections
//! ([`Listener`]). Clients, and nodes that have no cluster yet, use a [`ClientConnection`].

mod address;
mod client;
mod endpoint;
mod error;
mod frame;
mod key_cache;
mod kind;
mod link;
mod listener;
mod log_limiter;
mod material;
mod preamble;
mod proof;
mod queue;
mod secure;
mod socket;
#[cfg(test)]
mod tests;

pub use self::address::Address;
pub use self::client::{ClientConnection, RequestError};
pub(crate) use self::endpoint::Endpoint;
pub use self::error::TransportError;
pub use self::key_cache::cache_keys_in;
pub use self::link::{LinkStatus, LocalNode, PeerLinks};
pub use self::listener::{Accept, Introduction, Limits, Listener};
pub use self::material::{SecurityError, SecuritySettings, TlsFiles};
pub use self::queue::LinkReport;
pub use self::secure::Security;

/// A task that is aborted when its owner is dropped.
#[derive(Debug)]
struct Task(tokio::task::JoinHandle<()>);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Locks a mutex and ignores poisoning. No code in this module panics while holding a lock.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
