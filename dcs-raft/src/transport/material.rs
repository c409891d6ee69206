//! Keys and certificates, loaded or generated from the security settings.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use dcs_core::BoxError;
use dcs_core::tls::{ClientCertificates, ClientTls, ServerTls, TlsError, Verify};
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{ClientConfig, DigitallySignedStruct, PeerIncompatible, ServerConfig, SignatureScheme};

use super::key_cache;
use super::kind::Kind;
use super::proof::ProofKey;

/// The ALPN protocol name. It prevents redirecting a session to another service that uses the same certificate.
pub(super) const APPLICATION: &[u8] = b"quorate-raft";

/// The settings that protect connections. They must match on all nodes.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct SecuritySettings {
    /// The shared secret of all nodes and clients.
    pub password: Option<String>,
    /// The certificate files for mutual TLS.
    pub tls: Option<TlsFiles>,
}

/// The files for mutual TLS: each side presents its certificate and verifies the peer's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The certificate, followed by any intermediates. It must name the host at which the other nodes reach this one, and allow both
    /// server and client authentication.
    pub cert: PathBuf,
    /// The private key. If `None`, the key is read from the certificate file.
    pub key: Option<PathBuf>,
    /// The CA that signs the certificates of all nodes.
    pub ca: PathBuf,
}

/// The security settings are invalid.
#[derive(Debug, thiserror::Error)]
pub enum SecurityError {
    /// The password is set but empty.
    #[error("`raft.password` is empty")]
    EmptyPassword,
    /// The certificate files cannot be loaded.
    #[error("cannot use the files in `raft.tls`")]
    Files(#[from] TlsError),
    /// Key generation failed.
    #[error("cannot generate a TLS key for Raft connections")]
    Key(#[source] BoxError),
}

/// The keys and TLS configuration for new connections, until the next reload.
pub(super) struct Material {
    pub(super) kind: Kind,
    pub(super) tls: Option<Tls>,
    pub(super) proof: Option<ProofKey>,
}

/// The TLS configurations for outgoing and incoming connections.
pub(super) struct Tls {
    pub(super) client: Arc<ClientConfig>,
    pub(super) server: Arc<ServerConfig>,
    /// Whether the peer's certificate is verified against its host name.
    pub(super) verifies_name: bool,
}

impl Material {
    /// Reads the files and derives the key. With a password, this blocks for a few hundred milliseconds.
    pub(super) fn prepare(settings: &SecuritySettings) -> Result<Self, SecurityError> {
        let SecuritySettings { password, tls } = settings;
        if password.as_ref().is_some_and(String::is_empty) {
            return Err(SecurityError::EmptyPassword);
        }
        let kind = Kind::of(password.is_some(), tls.is_some());
        let private_key = tls.as_ref().map(|files| files.key.as_deref().unwrap_or(&files.cert));
        let proof = password.as_deref().map(|password| key_cache::proof_key(password, private_key));
        let tls = match tls {
            Some(files) => Some(from_files(files)?),
            None if proof.is_some() => Some(with_generated_key().map_err(SecurityError::Key)?),
            None => None,
        };
        Ok(Self { kind, tls, proof })
    }
}

fn from_files(files: &TlsFiles) -> Result<Tls, TlsError> {
    let TlsFiles { cert, key, ca } = files.clone();
    let client =
        ClientTls { ca: Some(ca.clone()), cert: Some(cert.clone()), key: key.clone(), verify: Verify::Full, ..ClientTls::default() };
    let server = ServerTls { cert, key, ca: Some(ca), clients: ClientCertificates::Required, ..ServerTls::default() };
    Ok(finished(client.config()?, server.config()?, true))
}

/// TLS with a freshly generated key. Only the password proof authenticates the peer.
fn with_generated_key() -> Result<Tls, BoxError> {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let key = {
        use ::aws_lc_rs::rand::SystemRandom;
        use ::aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair};
        let key = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, &SystemRandom::new())?;
        provider.key_provider.load_private_key(PrivatePkcs8KeyDer::from(key.as_ref().to_vec()).into())?
    };
    let public = key.public_key().ok_or("the TLS provider cannot export the public key")?;
    let shown = CertifiedKey::new(vec![CertificateDer::from(public.as_ref().to_vec())], key);
    let server = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&[&TLS13])?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(Arc::new(shown))));
    let mut client = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyKey(provider.signature_verification_algorithms)))
        .with_no_client_auth();
    client.enable_sni = false;
    Ok(finished(client, server, false))
}

/// Disables session resumption, so that reloaded settings apply to the next connection.
fn finished(mut client: ClientConfig, mut server: ServerConfig, verifies_name: bool) -> Tls {
    client.resumption = Resumption::disabled();
    client.alpn_protocols = vec![APPLICATION.to_vec()];
    server.send_tls13_tickets = 0;
    server.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    server.alpn_protocols = vec![APPLICATION.to_vec()];
    Tls { client: Arc::new(client), server: Arc::new(server), verifies_name }
}

/// A dummy server name, which rustls requires even when no name is verified.
pub(super) fn no_name() -> ServerName<'static> {
    ServerName::IpAddress(std::net::Ipv4Addr::UNSPECIFIED.into())
}

/// Accepts any public key whose private key the peer holds. The password proof authenticates the peer.
#[derive(Debug)]
struct AnyKey(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AnyKey {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature_with_raw_key(message, &SubjectPublicKeyInfoDer::from(cert.as_ref()), dss, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

impl fmt::Debug for SecuritySettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { password, tls } = self;
        f.debug_struct("SecuritySettings").field("password", &password.as_ref().map(|_| "..")).field("tls", tls).finish()
    }
}

impl fmt::Debug for Material {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Material").field("kind", &self.kind).finish_non_exhaustive()
    }
}
