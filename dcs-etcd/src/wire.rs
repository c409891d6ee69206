//! The protocol-independent connection interface that server rotation uses.

use std::fmt;

use async_trait::async_trait;
use dcs_core::{BoxError, Timing};

use crate::config::Access;
use crate::endpoint::Endpoint;
use crate::failure::Failure;
use crate::history::Header;
use crate::target::Target;

/// One connection to one server.
#[async_trait]
pub(crate) trait Wire: fmt::Debug + Send + Sync + Sized + 'static {
    /// The store's name in the configuration, in errors and in logs.
    const STORE: &'static str;

    /// Connects, and authenticates if the protocol does so per connection. The caller applies the timeout.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future closes the partly established connection.
    async fn open(target: Target, serial: u64, access: Access, timing: Timing) -> Result<Self, Failure>;

    /// Returns the server that this connection leads to.
    fn target(&self) -> &Target;

    /// Distinguishes this connection from every other one of this client.
    fn serial(&self) -> u64;

    /// Records that a response has arrived, which confirms that the peer is an etcd server.
    fn mark_responded(&self);

    /// Adds a likely cause to a failure for which the server gave no reason.
    fn explain(&self, failure: Failure) -> Failure;

    /// Fetches the client addresses of all members from this server.
    async fn members(&self) -> Result<Vec<Endpoint>, BoxError>;
}

/// A response that reports its server's cluster ID, Raft term and revision.
pub(crate) trait HasHeader {
    /// Returns `None` if the response has no header.
    fn header(&self) -> Option<Header>;
}
