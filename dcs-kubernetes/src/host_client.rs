//! A `kube::Client` that the host program supplies, in place of this crate's own connections and credentials.

use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use dcs_core::Deadline;
use http::{Request, Response};
use kube::client::Body;

use crate::error::Failure;

/// `AssertUnwindSafe` keeps the auto traits of [`Config`](crate::Config). The client is only a handle to a task that owns its state.
#[derive(Clone)]
pub(crate) struct HostClient(Arc<AssertUnwindSafe<kube::Client>>);

impl HostClient {
    pub(crate) fn new(client: kube::Client) -> Self {
        Self(Arc::new(AssertUnwindSafe(client)))
    }

    /// Sends a request whose URI is only a path. The client adds the server and the credentials.
    pub(crate) async fn send(&self, request: Request<Body>, deadline: Deadline) -> Result<Response<Body>, Failure> {
        // The client's middleware is opaque, so no error proves that a write was not sent.
        let response = deadline.bound("wait for the API server's response", self.0.send(request)).await;
        response.map_err(Failure::no_response)?.map_err(Failure::no_response)
    }
}

impl PartialEq for HostClient {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for HostClient {}

impl fmt::Debug for HostClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HostClient").finish_non_exhaustive()
    }
}
