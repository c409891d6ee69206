//! The TLS setup shared by all components, so that a certificate that works in one place works in every other.
//!
//! ```text
//!   ClientTls ──► rustls::ClientConfig    etcd, Consul, Raft peers, other agents' REST API, PostgreSQL
//!   ClientParts ──► the same              Kubernetes, whose configuration has certificates inline
//!   ServerTls ──► rustls::ServerConfig    our REST API, Raft
//! ```
//!
//! Many deployments use one certificate from a plain `openssl req -x509` (`CA:TRUE`) as CA, server and client certificate. A
//! certificate that is itself a configured trust anchor is therefore accepted from servers and clients, once its validity period,
//! its name and the peer's possession of its key have been checked.
//!
//! `ClientTls` and `ServerTls` read their files with blocking I/O when they build a configuration.

mod der;
mod libpq;
mod p521;
mod pem;
#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub mod probe;
#[cfg(test)]
mod tests;
mod verify;
mod version_one;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use aws_lc_rs::digest;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, alg_id};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ServerConfig};

pub use self::pem::private_key;
use self::verify::{Anchors, ClientVerifier, ServerVerifier};

/// How a client verifies the server's certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Verify {
    /// Verifies the chain up to a trust anchor, and that the certificate matches the requested host.
    #[default]
    Full,
    /// Verifies only the chain, and accepts any name (`verify-ca`).
    Chain,
    /// Verifies nothing: the connection is encrypted, but the server is not authenticated.
    Nothing,
}

/// The TLS settings of a client.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct ClientTls {
    /// The certificates to trust; those of the operating system if absent.
    pub ca: Option<PathBuf>,
    /// Files with the revocation lists of those authorities. A server whose issuer has no list in them is accepted.
    pub crls: Vec<PathBuf>,
    /// The client certificate, followed by any intermediate certificates.
    pub cert: Option<PathBuf>,
    /// The client's private key; read from the certificate file if absent.
    pub key: Option<PathBuf>,
    /// The password of the key.
    pub key_password: Option<String>,
    /// How the server's certificate is verified.
    pub verify: Verify,
}

/// A server's policy for client certificates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientCertificates {
    /// Clients are not asked for a certificate.
    #[default]
    Ignored,
    /// A certificate that is presented must be valid.
    Optional,
    /// Every client must present a valid certificate.
    Required,
}

/// The TLS settings of a server.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct ServerTls {
    /// The server certificate, followed by any intermediate certificates.
    pub cert: PathBuf,
    /// The server's private key; read from the certificate file if absent.
    pub key: Option<PathBuf>,
    /// The password of the key.
    pub key_password: Option<String>,
    /// The authorities trusted to sign client certificates; those of the operating system if absent.
    pub ca: Option<PathBuf>,
    /// The policy for client certificates.
    pub clients: ClientCertificates,
}

/// Certificates or keys cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read.
    #[error("cannot read `{path}`")]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: std::io::Error,
    },
    /// A file contains no certificate.
    #[error("there is no certificate in `{path}`; it must be in PEM form (`-----BEGIN CERTIFICATE-----`)")]
    NoCertificate {
        /// The file.
        path: PathBuf,
    },
    /// A file contains no private key.
    #[error("there is no private key in `{path}`; it must be in PEM form (`-----BEGIN PRIVATE KEY-----`)")]
    NoPrivateKey {
        /// The file.
        path: PathBuf,
    },
    /// A file's content is malformed.
    #[error("`{path}` is damaged: {problem}")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// A description of the damage.
        problem: String,
    },
    /// A key is encrypted, and no password is configured.
    #[error(
        "the private key in `{path}` is encrypted, and no password is configured for it\n\nhint: where there is no setting for one, write a plain copy that only the agent may read, with `openssl pkey -in {path} -out PLAIN.key`"
    )]
    NoPassword {
        /// The file.
        path: PathBuf,
    },
    /// The configured password does not decrypt the key.
    #[error("the private key in `{path}` cannot be decrypted with the password that is configured for it")]
    WrongPassword {
        /// The file.
        path: PathBuf,
    },
    /// A key is encrypted with a legacy OpenSSL scheme.
    #[error(
        "the private key in `{path}` is encrypted in a way that is not supported\n\nhint: convert it with `openssl pkcs8 -topk8 -v2 aes256 -in {path} -out NEW.key`; the password may stay"
    )]
    UnknownEncryption {
        /// The file.
        path: PathBuf,
    },
    /// No certificate of a file can be a trust anchor.
    #[error("no certificate in `{path}` can be used as a trust anchor")]
    NoAnchor {
        /// The file.
        path: PathBuf,
    },
    /// Client certificates must be verified, but no trust anchor is available.
    #[error("client certificates are to be verified, but no CA file is configured and the operating system has none")]
    NoSystemAnchors,
    /// The certificate and the key do not match, or are of an unsupported type.
    #[error("the certificate in `{cert}` cannot be used with the key in `{key}`")]
    Identity {
        /// The file of the certificate.
        cert: PathBuf,
        /// The file of the key.
        key: PathBuf,
        /// The underlying rustls error.
        #[source]
        source: rustls::Error,
    },
    /// The settings cannot be used together.
    #[error("cannot set up TLS")]
    Setup(#[source] Box<dyn std::error::Error + Send + Sync>),
}

/// The TLS settings of a client whose certificates are already in memory instead of in files.
#[derive(Debug, Default)]
pub struct ClientParts {
    /// The certificates to trust; those of the operating system if absent.
    pub anchors: Option<Vec<CertificateDer<'static>>>,
    /// The client certificate, followed by any intermediate certificates, and its private key.
    pub identity: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
    /// How the server's certificate is verified.
    pub verify: Verify,
}

impl ClientParts {
    /// Builds the rustls configuration.
    ///
    /// # Errors
    ///
    /// The certificate and the key do not match.
    pub fn config(self) -> Result<ClientConfig, TlsError> {
        let anchors = match (self.verify, self.anchors) {
            (Verify::Nothing, _) => Anchors::none(),
            (_, Some(certificates)) => Anchors::new(certificates),
            (_, None) => system_anchors(),
        };
        let verifier = ServerVerifier::new(anchors, Vec::new(), self.verify, &provider()).map_err(setup)?;
        let builder = client_builder(verifier, provider())?;
        match self.identity {
            None => Ok(builder.with_no_client_auth()),
            Some((chain, key)) => Ok(builder.with_client_cert_resolver(identity(chain, key).map_err(setup)?)),
        }
    }
}

fn client_builder(
    verifier: ServerVerifier,
    provider: Arc<CryptoProvider>,
) -> Result<rustls::ConfigBuilder<ClientConfig, rustls::client::WantsClientCert>, TlsError> {
    Ok(ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(setup)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier)))
}

impl ClientTls {
    /// Reads the files and builds the rustls configuration.
    ///
    /// # Errors
    ///
    /// A file is missing, damaged or unusable; the error names it.
    pub fn config(&self) -> Result<ClientConfig, TlsError> {
        self.config_with(false)
    }

    /// Like [`ClientTls::config`], for a connection to PostgreSQL: host names match by libpq's rules, a server certificate may have
    /// `CA:TRUE` or critical policies, and the curve P-521 is offered.
    ///
    /// # Errors
    ///
    /// As for [`ClientTls::config`].
    pub fn config_like_libpq(&self) -> Result<ClientConfig, TlsError> {
        self.config_with(true)
    }

    fn config_with(&self, like_libpq: bool) -> Result<ClientConfig, TlsError> {
        let anchors = match (self.verify, &self.ca) {
            (Verify::Nothing, _) => Anchors::none(),
            (_, Some(path)) => anchors_in(path)?,
            // An empty system store is not an error here, because TLS may never be used. Every handshake then fails instead.
            (_, None) => system_anchors(),
        };
        let mut lists = Vec::new();
        for path in self.crls.iter().filter(|_| self.verify != Verify::Nothing) {
            let more = pem::revocation_lists(path)?;
            // Validates each file separately, so that the error can name the damaged one.
            ServerVerifier::new(anchors.clone(), more.clone(), self.verify, &provider())
                .map_err(|problem| TlsError::Damaged { path: path.clone(), problem: problem.to_string() })?;
            lists.extend(more);
        }
        let mut provider = provider();
        let mut verifier = ServerVerifier::new(anchors, lists, self.verify, &provider).map_err(setup)?;
        if like_libpq {
            verifier.like_libpq = true;
            Arc::make_mut(&mut provider).kx_groups.push(&p521::Group);
        }
        let builder = client_builder(verifier, provider)?;
        let Some(cert) = &self.cert else { return Ok(builder.with_no_client_auth()) };
        Ok(builder.with_client_cert_resolver(identity_in(cert, self.key.as_deref(), self.key_password.as_deref())?))
    }
}

impl ServerTls {
    /// Reads the files and builds the rustls configuration.
    ///
    /// # Errors
    ///
    /// A file is missing, damaged or unusable; the error names it.
    pub fn config(&self) -> Result<ServerConfig, TlsError> {
        let provider = provider();
        let builder = ServerConfig::builder_with_provider(Arc::clone(&provider)).with_safe_default_protocol_versions().map_err(setup)?;
        let builder = if self.clients == ClientCertificates::Ignored {
            builder.with_no_client_auth()
        } else {
            let anchors = self.ca.as_deref().map_or_else(|| Ok(system_anchors()), anchors_in)?;
            if anchors.is_empty() {
                return Err(TlsError::NoSystemAnchors);
            }
            let required = self.clients == ClientCertificates::Required;
            let verifier = ClientVerifier::new(anchors, required, provider).map_err(setup)?;
            builder.with_client_cert_verifier(Arc::new(verifier))
        };
        Ok(builder.with_cert_resolver(identity_in(&self.cert, self.key.as_deref(), self.key_password.as_deref())?))
    }

    /// All files that the configuration is built from, so that the caller can detect changes.
    pub fn files(&self) -> Vec<&Path> {
        [Some(&self.cert), self.key.as_ref(), self.ca.as_ref()].into_iter().flatten().map(PathBuf::as_path).collect()
    }
}

impl TlsError {
    /// Formats the error and its causes on one line, for a self-contained log message.
    pub fn chain(&self) -> String {
        crate::chain(self)
    }
}

impl std::fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { ca, crls, cert, key, key_password: _, verify } = self;
        f.debug_struct("ClientTls")
            .field("ca", ca)
            .field("crls", crls)
            .field("cert", cert)
            .field("key", key)
            .field("verify", verify)
            .finish_non_exhaustive()
    }
}

impl std::fmt::Debug for ServerTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { cert, key, key_password: _, ca, clients } = self;
        f.debug_struct("ServerTls").field("cert", cert).field("key", key).field("ca", ca).field("clients", clients).finish_non_exhaustive()
    }
}

/// The `tls-server-end-point` channel binding (RFC 5929, 4.1) for a server's `certificate`; `None` if the certificate is malformed.
pub fn server_end_point(certificate: &CertificateDer<'_>) -> Option<Vec<u8>> {
    let hash = signature_hash(der::CertFields::read(certificate)?.signature.algorithm);
    Some(digest::digest(hash.unwrap_or(&digest::SHA256), certificate).as_ref().to_vec())
}

/// The validity of each certificate in the PEM file `path`, in seconds since the epoch. Blocks.
///
/// # Errors
///
/// The file cannot be read or has no certificate.
#[doc(hidden)]
pub fn validities(path: &Path) -> Result<Vec<std::ops::Range<i64>>, TlsError> {
    let certificates = pem::certificates(path)?;
    Ok(certificates.iter().filter_map(validity_of).collect())
}

/// The validity of `certificate`, in seconds since the epoch; `None` if it is malformed.
#[doc(hidden)]
pub fn validity_of(certificate: &CertificateDer<'_>) -> Option<std::ops::Range<i64>> {
    der::CertFields::read(certificate).map(|cert_fields| cert_fields.not_before..cert_fields.not_after)
}

/// Whether the server is certain to compute the same [`server_end_point`]. For Ed25519, for example, none is defined.
pub fn has_known_end_point(certificate: &CertificateDer<'_>) -> bool {
    der::CertFields::read(certificate).is_some_and(|cert_fields| signature_hash(cert_fields.signature.algorithm).is_some())
}

fn signature_hash(signed_with: &[u8]) -> Option<&'static digest::Algorithm> {
    let known = [
        (&digest::SHA256, [alg_id::RSA_PKCS1_SHA256, alg_id::RSA_PSS_SHA256, alg_id::ECDSA_SHA256]),
        (&digest::SHA384, [alg_id::RSA_PKCS1_SHA384, alg_id::RSA_PSS_SHA384, alg_id::ECDSA_SHA384]),
        (&digest::SHA512, [alg_id::RSA_PKCS1_SHA512, alg_id::RSA_PSS_SHA512, alg_id::ECDSA_SHA512]),
    ];
    known.into_iter().find(|(_, algorithms)| algorithms.iter().any(|algorithm| **algorithm == *signed_with)).map(|(hash, _)| hash)
}

/// Loads the local certificate and its key. The key is read from the certificate file if `key` is `None`.
fn identity_in(cert: &Path, key: Option<&Path>, password: Option<&str>) -> Result<Arc<SingleCertAndKey>, TlsError> {
    let key = key.unwrap_or(cert);
    let unfit = |source| TlsError::Identity { cert: cert.to_owned(), key: key.to_owned(), source };
    identity(pem::certificates(cert)?, private_key(key, password)?).map_err(unfit)
}

/// Checks that the key matches the certificate. rustls has the same check, but it does not support version 1 certificates.
fn identity(chain: Vec<CertificateDer<'static>>, key: PrivateKeyDer<'static>) -> Result<Arc<SingleCertAndKey>, rustls::Error> {
    let key = provider().key_provider.load_private_key(key)?;
    let cert_fields = chain.first().and_then(|own| der::CertFields::read(own)).ok_or(rustls::CertificateError::BadEncoding)?;
    if key.public_key().is_some_and(|public| *public != *cert_fields.key_info) {
        return Err(rustls::InconsistentKeys::KeyMismatch.into());
    }
    Ok(Arc::new(CertifiedKey::new(chain, key).into()))
}

/// The crypto provider that all components use.
fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

fn setup(error: impl std::error::Error + Send + Sync + 'static) -> TlsError {
    TlsError::Setup(Box::new(error))
}

fn anchors_in(path: &Path) -> Result<Anchors, TlsError> {
    let anchors = Anchors::new(pem::certificates(path)?);
    if anchors.is_empty() { Err(TlsError::NoAnchor { path: path.to_owned() }) } else { Ok(anchors) }
}

fn system_anchors() -> Anchors {
    Anchors::new(rustls_native_certs::load_native_certs().certs)
}
