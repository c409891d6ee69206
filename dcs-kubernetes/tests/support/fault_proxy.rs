//! A proxy for the Kubernetes API that counts requests and injects faults into them.
//!
//! Clients connect over plain HTTP, using an ordinary kubeconfig that names the proxy as the server.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderMap, Method, Response, StatusCode, Uri};
use dcs_core::conformance::proxy::Listener;
use dcs_core::{BootClock, BoxError, Clock, Moment};
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use store_servers::Servers;

/// The kinds of request that the proxy distinguishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// A read of one of the cluster's objects.
    Get,
    /// A list of objects or pods.
    List,
    /// A watch of objects or pods.
    Watch,
    /// A patch of one of the cluster's objects.
    Patch,
    /// The creation of one of the cluster's objects.
    Create,
    /// A patch of a pod.
    PatchPod,
    /// The creation of a Service.
    CreateService,
    /// Any deletion.
    Delete,
}

/// A fault to inject into a request.
#[derive(Clone, Debug)]
pub enum Fault {
    /// Responds with this status and body, without forwarding the request.
    Respond(u16, &'static str),
    /// Forwards the request, then replaces the server's response with this status.
    ApplyThenFail(u16),
    /// Responds with this status and these headers, without forwarding the request.
    Headers(u16, &'static [(&'static str, &'static str)]),
    /// Forwards the request and adds this header to the response.
    AddHeader(&'static str, &'static str),
    /// Responds with 401 to requests that carry this token.
    RejectToken(String),
}

#[derive(Debug)]
struct Rule {
    request: Request,
    fault: Fault,
    /// The number of remaining injections.
    times: usize,
    /// When the fault was last injected.
    injected_at: Option<Moment>,
}

#[derive(Debug)]
struct Shared {
    server: String,
    client: reqwest::Client,
    rules: Mutex<Vec<Rule>>,
    seen: Mutex<Vec<(Request, u16)>>,
}

/// A running proxy, which stops when it is dropped.
#[derive(Debug)]
pub struct FaultProxy {
    listener: Listener,
    shared: Arc<Shared>,
}

impl FaultProxy {
    pub async fn start(servers: &Servers) -> Result<Self, BoxError> {
        let plan = servers.plan(0);
        let authority = plan.files.iter().find(|(name, _)| *name == "ca.crt").ok_or("it is no API server")?;
        let authority = reqwest::Certificate::from_pem(&authority.1)?;
        let client = reqwest::Client::builder().tls_certs_only([authority]).no_proxy().build()?;
        let shared =
            Arc::new(Shared { server: format!("https://{}", plan.address), client, rules: Mutex::default(), seen: Mutex::default() });
        let app = TowerToHyperService::new(Router::new().fallback(handle).with_state(Arc::clone(&shared)));
        let listener = Listener::start(move |client| http1::Builder::new().serve_connection(TokioIo::new(client), app.clone())).await?;
        Ok(Self { listener, shared })
    }

    pub fn address(&self) -> SocketAddr {
        self.listener.address()
    }

    /// Injects `fault` into the next `times` requests of this kind.
    pub fn inject(&self, request: Request, fault: Fault, times: usize) {
        self.rules().push(Rule { request, fault, times, injected_at: None });
    }

    /// Removes all faults, so that every request is forwarded again.
    pub fn heal(&self) {
        self.rules().clear();
    }

    /// Returns the request kinds that still have a fault pending.
    pub fn pending(&self) -> Vec<Request> {
        self.rules().iter().filter(|rule| rule.times > 0).map(|rule| rule.request).collect()
    }

    /// Returns when a fault was last injected into a request of this kind.
    pub fn last_injected_at(&self, request: Request) -> Option<Moment> {
        self.rules().iter().filter(|rule| rule.request == request).filter_map(|rule| rule.injected_at).max()
    }

    /// Returns the number of requests of this kind that received a response.
    pub fn count(&self, request: Request) -> usize {
        self.seen().iter().filter(|(seen, _)| *seen == request).count()
    }

    /// Returns the kinds of the requests that received this status code.
    pub fn requests_with_status(&self, code: u16) -> Vec<Request> {
        self.seen().iter().filter(|(_, seen)| *seen == code).map(|(request, _)| *request).collect()
    }

    fn rules(&self) -> MutexGuard<'_, Vec<Rule>> {
        self.shared.rules.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn seen(&self) -> MutexGuard<'_, Vec<(Request, u16)>> {
        self.shared.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn kind(method: &Method, uri: &Uri) -> Option<Request> {
    let path: Vec<_> = uri.path().split('/').filter(|part| !part.is_empty()).collect();
    let resource = *path.get(4)?;
    let one = path.len() > 5;
    let watches = uri.query().is_some_and(|query| query.contains("watch=true"));
    Some(match (method.as_str(), resource, one) {
        ("GET", _, false) if watches => Request::Watch,
        ("GET", _, false) => Request::List,
        ("GET", _, true) => Request::Get,
        ("PATCH", "pods", _) => Request::PatchPod,
        ("PATCH", _, _) => Request::Patch,
        ("POST", "services", _) => Request::CreateService,
        ("POST", _, _) => Request::Create,
        ("DELETE", _, _) => Request::Delete,
        _ => return None,
    })
}

fn respond(code: u16, body: impl Into<Body>) -> Response<Body> {
    let mut response = Response::new(body.into());
    *response.status_mut() = StatusCode::from_u16(code).expect("a code");
    response
}

async fn handle(State(shared): State<Arc<Shared>>, method: Method, uri: Uri, headers: HeaderMap, body: Bytes) -> Response<Body> {
    let kind = kind(&method, &uri);
    let fault = kind.and_then(|kind| fault_for(&shared, kind, &headers));
    let response = match fault {
        Some(Fault::Respond(code, text)) => respond(code, text),
        Some(Fault::Headers(code, more)) => {
            let mut response = respond(code, "{}");
            for (name, value) in more {
                response.headers_mut().insert(*name, value.parse().expect("a header"));
            }
            response
        }
        Some(Fault::RejectToken(_)) => respond(401, r#"{"kind":"Status","code":401,"reason":"Unauthorized","message":"Unauthorized"}"#),
        Some(Fault::ApplyThenFail(code)) => {
            let _ = forward(&shared, &method, &uri, &headers, body).await;
            respond(code, "it was done, and you are not told")
        }
        Some(Fault::AddHeader(name, value)) => {
            let mut response = forward(&shared, &method, &uri, &headers, body).await;
            response.headers_mut().insert(name, value.parse().expect("a header"));
            response
        }
        None => forward(&shared, &method, &uri, &headers, body).await,
    };
    if let Some(kind) = kind {
        shared.seen.lock().unwrap_or_else(PoisonError::into_inner).push((kind, response.status().as_u16()));
    }
    response
}

fn fault_for(shared: &Shared, kind: Request, headers: &HeaderMap) -> Option<Fault> {
    let mut rules = shared.rules.lock().unwrap_or_else(PoisonError::into_inner);
    let rule = rules.iter_mut().find(|rule| {
        let applies = match &rule.fault {
            Fault::RejectToken(token) => headers.get("authorization").is_some_and(|value| *value == *format!("Bearer {token}")),
            _ => true,
        };
        rule.request == kind && rule.times > 0 && applies
    })?;
    rule.times -= 1;
    rule.injected_at = Some(BootClock.now());
    Some(rule.fault.clone())
}

async fn forward(shared: &Shared, method: &Method, uri: &Uri, headers: &HeaderMap, body: Bytes) -> Response<Body> {
    let mut request = shared.client.request(method.clone(), format!("{}{uri}", shared.server)).body(body);
    for name in ["authorization", "content-type", "accept"] {
        if let Some(value) = headers.get(name) {
            request = request.header(name, value);
        }
    }
    let Ok(response) = request.send().await else { return respond(502, "the API server does not answer") };
    let code = response.status().as_u16();
    // Stream the body, so that watch events are forwarded as they arrive.
    let pieces = futures::stream::unfold(response, |mut response| async move {
        let piece = response.chunk().await.ok().flatten()?;
        Some((Ok::<_, Infallible>(piece), response))
    });
    respond(code, Body::from_stream(pieces))
}
