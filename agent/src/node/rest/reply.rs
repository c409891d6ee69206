//! Builds HTTP responses.

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use ha_engine::decide::COMPATIBLE_VERSION;
use http::header::{CONNECTION, CONTENT_TYPE, HeaderName, HeaderValue, SERVER, WWW_AUTHENTICATE};
use http::{Method, StatusCode};
use hyper::ext::ReasonPhrase;

use crate::config::{RestApiSettings, ServerTokens};
use crate::format::error_kind::{self, ErrorKind};
use crate::format::python;

const JSON: &str = "application/json";

/// Configured response headers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Decoration {
    server: Option<HeaderValue>,
    extra: Vec<(HeaderName, HeaderValue)>,
}

impl Decoration {
    /// Reads the headers from `settings`. Invalid ones are logged and skipped.
    pub(crate) fn new(settings: &RestApiSettings) -> Self {
        let mut extra = Vec::new();
        for (name, value) in &settings.extra_headers {
            match (HeaderName::try_from(name), HeaderValue::try_from(value)) {
                (Ok(name), Ok(value)) => extra.push((name, value)),
                _ => tracing::error!("`{name}: {value}` in restapi.http_extra_headers is not an HTTP header, ignoring it"),
            }
        }
        Self { server: server_header(settings.server_tokens), extra }
    }
}

/// Returns the `Server` header: none by default, or Patroni's if configured.
fn server_header(tokens: ServerTokens) -> Option<HeaderValue> {
    match tokens {
        ServerTokens::Original => None,
        ServerTokens::ProductOnly => Some(HeaderValue::from_static("Patroni")),
        ServerTokens::Minimal => HeaderValue::try_from(format!("Patroni/{COMPATIBLE_VERSION}")).ok(),
    }
}

/// A response.
#[derive(Debug)]
pub(crate) struct Reply {
    status: StatusCode,
    content: Content,
    headers: Vec<(HeaderName, HeaderValue)>,
}

#[derive(Debug)]
enum Content {
    /// A status line without a body.
    StatusOnly,
    /// A content type and a body.
    Body(&'static str, Bytes),
    /// An HTML page that explains an error. The connection is closed after it.
    ErrorPage { phrase: Option<String>, explanation: String },
}

impl Reply {
    /// Creates a response without a body, for load balancers.
    pub(crate) fn status_only(status: StatusCode) -> Self {
        Self { status, content: Content::StatusOnly, headers: Vec::new() }
    }

    /// Creates a response with a line of text. It is sent unescaped as `text/html`, so `text` must not contain HTML.
    pub(crate) fn text(status: StatusCode, text: impl Into<String>) -> Self {
        Self { status, content: Content::Body("text/html", Bytes::from(text.into())), headers: Vec::new() }
    }

    /// Creates a JSON response with Patroni's spacing, because scripts search for `"role": "primary"`.
    pub(crate) fn json(status: StatusCode, value: &impl serde::Serialize) -> Self {
        Self::rendered_json(status, rendered(value))
    }

    /// Creates a response from JSON that is already rendered.
    pub(crate) fn rendered_json(status: StatusCode, body: Bytes) -> Self {
        Self { status, content: Content::Body(JSON, body), headers: Vec::new() }
    }

    /// Creates a `text/plain` response, which is safe for arbitrary text.
    pub(super) fn plain(status: StatusCode, text: String) -> Self {
        Self { status, content: Content::Body("text/plain; charset=utf-8", Bytes::from(text)), headers: Vec::new() }
    }

    pub(super) fn octets(bytes: Vec<u8>) -> Self {
        Self { status: StatusCode::OK, content: Content::Body("application/octet-stream", bytes.into()), headers: Vec::new() }
    }

    /// Creates a response with a static file that is embedded in the binary.
    pub(super) fn file(content_type: &'static str, text: &'static str) -> Self {
        Self { status: StatusCode::OK, content: Content::Body(content_type, Bytes::from_static(text.as_bytes())), headers: Vec::new() }
    }

    /// Creates a response with Prometheus metrics.
    pub(crate) fn metrics(text: String) -> Self {
        Self { status: StatusCode::OK, content: Content::Body("text/plain", Bytes::from(text)), headers: Vec::new() }
    }

    /// Creates an HTML page that explains an error.
    pub(crate) fn error_page(status: StatusCode, explanation: impl Into<String>) -> Self {
        let content = Content::ErrorPage { phrase: None, explanation: explanation.into() };
        Self { status, content, headers: Vec::new() }
    }

    /// Creates the response for an unsupported `method`. `patronictl` matches this text to detect features.
    pub(crate) fn unsupported(method: &Method) -> Self {
        let phrase = Some(format!("Unsupported method ('{method}')"));
        let content = Content::ErrorPage { phrase, explanation: "Server does not support this operation".to_owned() };
        Self { status: StatusCode::NOT_IMPLEMENTED, content, headers: Vec::new() }
    }

    /// Adds a header.
    #[must_use]
    pub(crate) fn with_header(mut self, name: &'static str, value: impl Into<HeaderValue>) -> Self {
        self.headers.push((HeaderName::from_static(name), value.into()));
        self
    }

    /// Names the category of this error, if the status alone does not imply it.
    #[must_use]
    pub(super) fn with_kind(self, kind: ErrorKind) -> Self {
        self.with_header(error_kind::HEADER, header_of(kind))
    }

    /// Creates the 401 response for missing or wrong credentials.
    pub(crate) fn unauthorized(reason: &'static str) -> Self {
        let mut reply = Self::text(StatusCode::UNAUTHORIZED, reason);
        reply.headers.push((WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"Patroni\"")));
        reply
    }

    /// Returns the status code.
    pub(crate) fn status(&self) -> StatusCode {
        self.status
    }

    /// Converts to an HTTP response.
    pub(crate) fn into_response(self, decoration: &Decoration) -> Response {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = self.status;
        let headers = response.headers_mut();
        if let (Some(server), false) = (&decoration.server, matches!(self.content, Content::StatusOnly)) {
            headers.insert(SERVER, server.clone());
        }
        // A failed health check is no error of the request.
        let is_message = !matches!(self.content, Content::StatusOnly | Content::Body(JSON, _));
        if is_message && self.status.as_u16() >= 400 {
            headers.insert(error_kind::HEADER, header_of(ErrorKind::of_status(self.status.as_u16())));
        }
        for (name, value) in self.headers {
            headers.insert(name, value);
        }
        match self.content {
            Content::StatusOnly => {}
            Content::Body(content_type, body) => {
                headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
                for (name, value) in &decoration.extra {
                    headers.append(name, value.clone());
                }
                *response.body_mut() = Body::from(body);
            }
            Content::ErrorPage { phrase, explanation } => {
                headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/html;charset=utf-8"));
                headers.insert(CONNECTION, HeaderValue::from_static("close"));
                let standard = self.status.canonical_reason().unwrap_or("Error");
                *response.body_mut() = Body::from(page(self.status, phrase.as_deref().unwrap_or(standard), &explanation));
                if let Some(phrase) = phrase.and_then(|phrase| ReasonPhrase::try_from(phrase.into_bytes()).ok()) {
                    response.extensions_mut().insert(phrase);
                }
            }
        }
        response
    }
}

/// Renders `value` for [`Reply::rendered_json`].
pub(super) fn rendered(value: &impl serde::Serialize) -> Bytes {
    Bytes::from(python::json(&serde_json::json!(value)))
}

fn header_of(kind: ErrorKind) -> HeaderValue {
    HeaderValue::try_from(kind.to_header()).expect("the name of a kind is ASCII")
}

fn page(status: StatusCode, phrase: &str, explanation: &str) -> String {
    let (code, phrase, explanation) = (status.as_u16(), escaped(phrase), escaped(explanation));
    format!(
        "<!DOCTYPE html>\n<html lang=\"en\"><head><meta charset=\"utf-8\"><title>Error {code}</title></head>\n\
         <body><h1>Error {code}</h1><p>Message: {phrase}.</p><p>{explanation}.</p></body></html>\n"
    )
}

/// Escapes text for HTML.
fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
