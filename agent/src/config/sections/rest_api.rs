//! The `restapi` section.

use std::path::PathBuf;
use std::time::Duration;

use dcs_core::tls::{ClientCertificates, ServerTls};
use ha_engine::settings::{Secret, values};
use serde_json::{Map, Value};

use super::address::{split_host_port, url};
use crate::config::error::KeyError;
use crate::config::section::Section;

/// A user name and a password for HTTP basic authentication.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BasicAuth {
    /// The user name.
    pub username: String,
    /// The password.
    pub password: Secret,
}

/// The listen address of the REST API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestListen {
    /// The host as configured, for messages.
    pub host: String,
    /// The port.
    pub port: u16,
}

impl RestListen {
    /// Whether the host is a wildcard for all IPv6 and IPv4 addresses.
    pub fn is_any(&self) -> bool {
        self.host.is_empty() || self.host == "*"
    }
}

/// Files and settings for TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestTls {
    /// The certificate (and its chain).
    pub certfile: PathBuf,
    /// The key, if it is not in `certfile`.
    pub keyfile: Option<PathBuf>,
    /// The key's passphrase.
    pub keyfile_password: Option<Secret>,
    /// The CA of accepted client certificates.
    pub cafile: Option<PathBuf>,
    /// Cipher suites in OpenSSL syntax.
    pub ciphers: Option<String>,
}

/// Whether clients must present a certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum VerifyClient {
    /// No certificate is requested.
    #[default]
    None,
    /// A certificate is required only for modifying requests.
    Optional,
    /// A certificate is required for every request.
    Required,
}

/// The content of the `Server` header.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ServerTokens {
    /// Quorate's own banner.
    #[default]
    Original,
    /// `Patroni`.
    ProductOnly,
    /// `Patroni/VERSION`.
    Minimal,
}

/// The parsed `restapi` section.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestApiSettings {
    /// The listen address.
    pub listen: RestListen,
    /// The `host:port` that other members and clients connect to. The default is `listen`.
    pub connect_address: String,
    /// The credentials that modifying requests need, if any.
    pub authentication: Option<BasicAuth>,
    /// The TLS settings. Without them, the server uses plain HTTP.
    pub tls: Option<RestTls>,
    /// Whether clients must present a certificate.
    pub verify_client: VerifyClient,
    /// Addresses, networks and host names that may send modifying requests; unrestricted if empty.
    pub allowlist: Vec<String>,
    /// Whether cluster members are allowed regardless of `allowlist`.
    pub allowlist_include_members: bool,
    /// Extra headers for every response. Includes `https_extra_headers` if TLS is on.
    pub extra_headers: Vec<(String, String)>,
    /// The listen backlog.
    pub request_queue_size: u32,
    /// A hint for the minimum number of concurrent requests.
    pub thread_pool_size: usize,
    /// The content of the `Server` header.
    pub server_tokens: ServerTokens,
}

impl RestApiSettings {
    /// Returns the server's TLS settings, or `None` for plain HTTP.
    pub(crate) fn to_server_tls(&self) -> Option<ServerTls> {
        let tls = self.tls.as_ref()?;
        Some(ServerTls {
            cert: tls.certfile.clone(),
            key: tls.keyfile.clone(),
            key_password: tls.keyfile_password.as_ref().map(|password| password.expose().to_owned()),
            ca: tls.cafile.clone(),
            clients: match self.verify_client {
                VerifyClient::None => ClientCertificates::Ignored,
                VerifyClient::Optional => ClientCertificates::Optional,
                VerifyClient::Required => ClientCertificates::Required,
            },
        })
    }

    /// Returns the published URL: `http(s)://HOST:PORT/patroni`.
    pub fn api_url(&self) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        url(scheme, &self.connect_address, "patroni")
    }

    /// Reads the section from the root of the local configuration. Also returns warnings.
    pub(crate) fn read(root: &Section<'_>) -> Result<(Self, Vec<String>), KeyError> {
        let mut warnings = Vec::new();
        let Some(section) = root.section("restapi")? else { return Err(root.missing("restapi")) };
        let listen_text = match section.text("listen")? {
            Some(text) => text,
            None => {
                let mut error = section.missing("listen");
                error.problem = "Can not find \"restapi.listen\" config".to_owned();
                return Err(error);
            }
        };
        let (host, port) = split_host_port(&listen_text, None).map_err(|error| {
            section.error(
                "listen",
                format!("Invalid \"restapi\" config: expected <HOST>:<PORT> for \"listen\", but got \"{listen_text}\" ({error})"),
                Some("for example `listen: 0.0.0.0:8008`".to_owned()),
            )
        })?;
        let certfile = section.path("certfile")?;
        let tls = match certfile {
            None => None,
            Some(certfile) => Some(RestTls {
                certfile,
                keyfile: section.path("keyfile")?,
                keyfile_password: section.text("keyfile_password")?.map(Secret::new),
                cafile: section.path("cafile")?,
                ciphers: section.text("ciphers")?,
            }),
        };
        let verify_client = match section.text("verify_client")?.map(|word| word.to_lowercase()).as_deref() {
            None | Some("none") => VerifyClient::None,
            Some("optional") => VerifyClient::Optional,
            Some("required") => VerifyClient::Required,
            Some(other) => {
                warnings.push(format!("Bad value in the \"restapi.verify_client\": {other}"));
                VerifyClient::None
            }
        };
        let server_tokens = match section.text("server_tokens")?.map(|word| word.to_lowercase()).as_deref() {
            None | Some("original") => ServerTokens::Original,
            Some("productonly") => ServerTokens::ProductOnly,
            Some("minimal") => ServerTokens::Minimal,
            Some(other) => {
                warnings.push(format!(
                    "restapi.server_tokens is set to {other}; allowed are Original, Minimal and ProductOnly. Using Original"
                ));
                ServerTokens::Original
            }
        };
        let request_queue_size = section.integer("request_queue_size")?.unwrap_or(5).clamp(0, 1 << 20);
        let settings = Self {
            listen: RestListen { host, port },
            connect_address: section.text("connect_address")?.unwrap_or(listen_text),
            authentication: basic_auth(&section)?,
            extra_headers: extra_headers(&section, tls.is_some())?,
            tls,
            verify_client,
            allowlist: section.texts("allowlist")?.unwrap_or_default(),
            allowlist_include_members: section.switch("allowlist_include_members"),
            request_queue_size: u32::try_from(request_queue_size).unwrap_or(5),
            thread_pool_size: pool_size(section.get("thread_pool_size"), "restapi.thread_pool_size", &mut warnings),
            server_tokens,
        };
        Ok((settings, warnings))
    }

    /// Returns `restapi.cafile`, the CA for verifying members if `ctl` names none.
    pub(crate) fn cafile(root: &Section<'_>) -> Result<Option<PathBuf>, KeyError> {
        root.section("restapi")?.map_or(Ok(None), |section| section.path("cafile"))
    }
}

/// How long the REST API waits for a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RestTimeouts {
    /// The timeout of the TLS handshake.
    pub(crate) handshake: Duration,
    /// The timeout for the head of a request, and separately for its body.
    pub(crate) request: Duration,
}

impl Default for RestTimeouts {
    fn default() -> Self {
        Self { handshake: Duration::from_secs(5), request: Duration::from_secs(10) }
    }
}

impl RestTimeouts {
    /// The upper bound in seconds, which keeps deadlines from overflowing.
    const MAX_SECONDS: i64 = 86_400;

    /// Reads the timeouts from the local configuration. An invalid value falls back to its default, with a warning.
    pub(crate) fn read(tree: &Map<String, Value>, warnings: &mut Vec<String>) -> Self {
        let mut read = |key: &str, default: Duration| {
            let configured = tree.get("restapi").and_then(|section| section.get(key));
            let Some(value) = configured.filter(|value| !value.is_null()) else { return default };
            let Some(seconds) = values::int(value, None) else {
                warnings.push(format!("Failed to parse restapi.{key} value \"{}\", using {}", values::text(value), default.as_secs()));
                return default;
            };
            Duration::from_secs(seconds.clamp(1, Self::MAX_SECONDS).unsigned_abs())
        };
        let Self { handshake, request } = Self::default();
        Self { handshake: read("handshake_timeout", handshake), request: read("request_timeout", request) }
    }
}

/// Reads a section's `authentication`, which needs both keys, or the legacy `auth: USER:PASSWORD`.
pub(crate) fn basic_auth(section: &Section<'_>) -> Result<Option<BasicAuth>, KeyError> {
    let Some(authentication) = section.section("authentication")? else {
        let Some(text) = section.text("auth")? else { return Ok(None) };
        return match text.split_once(':') {
            Some((username, password)) => Ok(Some(BasicAuth { username: username.to_owned(), password: Secret::new(password) })),
            None => Err(section.wrong_type("auth", "USER:PASSWORD")),
        };
    };
    let username = authentication.required_text("username")?;
    let password = authentication.required_text("password")?;
    Ok(Some(BasicAuth { username, password: Secret::new(password) }))
}

/// Returns the extra headers for every response. With TLS, an HTTPS header replaces an HTTP header of the same name.
fn extra_headers(section: &Section<'_>, tls: bool) -> Result<Vec<(String, String)>, KeyError> {
    let mut headers: Vec<(String, String)> = Vec::new();
    for key in ["http_extra_headers", "https_extra_headers"] {
        if key == "https_extra_headers" && !tls {
            continue;
        }
        let Some(configured) = section.section(key)? else { continue };
        for name in configured.map().keys() {
            let value = configured.text(name)?.unwrap_or_default();
            headers.retain(|(known, _)| known != name);
            headers.push((name.clone(), value));
        }
    }
    Ok(headers)
}

/// Returns the configured thread pool size, at least 5. A missing or invalid value yields 5.
pub(crate) fn pool_size(value: Option<&Value>, key: &str, warnings: &mut Vec<String>) -> usize {
    let Some(value) = value else { return 5 };
    match values::int(value, None) {
        Some(size) => usize::try_from(size).unwrap_or(5).max(5),
        None => {
            warnings.push(format!("Failed to parse {key} value {}, using 5", values::text(value)));
            5
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn timeouts_are_clamped_and_invalid_ones_use_default() {
        for (section, expected) in [
            (json!({}), (5, 10, 0)),
            (json!({"handshake_timeout": 3, "request_timeout": "30"}), (3, 30, 0)),
            (json!({"handshake_timeout": -4, "request_timeout": 1_000_000}), (1, 86_400, 0)),
            (json!({"handshake_timeout": null, "request_timeout": "soon"}), (5, 10, 1)),
        ] {
            let (tree, mut warnings) = (json!({"restapi": section}), Vec::new());
            let timeouts = RestTimeouts::read(tree.as_object().unwrap(), &mut warnings);
            assert_eq!((timeouts.handshake.as_secs(), timeouts.request.as_secs(), warnings.len()), expected, "{tree}");
        }
    }
}
