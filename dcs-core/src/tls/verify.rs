//! Server and client certificate verifiers that also accept a certificate which is itself a trust anchor.
//!
//! `rustls-webpki` rejects a server or client certificate with `CA:TRUE`. That suits the web, but not the common setup in which one
//! file from `openssl req -x509` is copied to every node as CA, server and client certificate. Such a certificate is accepted if it is
//! byte for byte one of the configured anchors. The peer must still prove possession of the key, and the validity period and name
//! are checked as usual.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{VerifierBuilderError, WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};

use super::Verify;
use super::der::CertFields;
use super::libpq::Leaf;
use super::version_one::{self, verify_tls12_signature, verify_tls13_signature};

/// The configured trust anchors.
#[derive(Clone)]
pub(super) struct Anchors {
    /// The same certificates, as issuers for chain building.
    pub(super) store: Arc<RootCertStore>,
    certificates: Arc<[CertificateDer<'static>]>,
}

impl Anchors {
    /// Trusts nothing.
    pub(super) fn none() -> Self {
        Self { store: Arc::new(RootCertStore::empty()), certificates: Arc::new([]) }
    }

    /// Trusts `certificates`; those that cannot be parsed are left out.
    pub(super) fn new(certificates: Vec<CertificateDer<'static>>) -> Self {
        let mut store = RootCertStore::empty();
        let usable: Vec<_> = certificates.into_iter().filter(|certificate| store.add(certificate.clone()).is_ok()).collect();
        Self { store: Arc::new(store), certificates: usable.into() }
    }

    /// Whether nothing is trusted.
    pub(super) fn is_empty(&self) -> bool {
        self.certificates.is_empty()
    }

    fn contains(&self, certificate: &CertificateDer<'_>) -> bool {
        self.certificates.iter().any(|anchor| anchor == certificate)
    }
}

impl fmt::Debug for Anchors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} trust anchors", self.certificates.len())
    }
}

/// Checks the validity period of a certificate that needs no chain.
fn check_time(cert_fields: &CertFields<'_>, now: UnixTime) -> Result<(), Error> {
    let seconds = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    let unix = |seconds: i64| UnixTime::since_unix_epoch(Duration::from_secs(seconds.max(0).unsigned_abs()));
    if seconds < cert_fields.not_before {
        let not_before = unix(cert_fields.not_before);
        return Err(CertificateError::NotValidYetContext { time: now, not_before }.into());
    }
    if seconds > cert_fields.not_after {
        let not_after = unix(cert_fields.not_after);
        return Err(CertificateError::ExpiredContext { time: now, not_after }.into());
    }
    Ok(())
}

/// Verifies server certificates.
#[derive(Debug)]
pub(super) struct ServerVerifier {
    anchors: Anchors,
    /// The chain verifier; `None` if there are no trust anchors.
    chains: Option<Arc<WebPkiServerVerifier>>,
    algorithms: WebPkiSupportedAlgorithms,
    mode: Verify,
    has_revocation_lists: bool,
    /// Whether to also accept certificates that only libpq accepts.
    pub(super) like_libpq: bool,
}

impl ServerVerifier {
    /// Creates a verifier that also rejects the certificates listed in `revoked`. A certificate whose issuer has no list is accepted.
    ///
    /// # Errors
    ///
    /// A list cannot be parsed.
    pub(super) fn new(
        anchors: Anchors,
        revoked: Vec<CertificateRevocationListDer<'static>>,
        mode: Verify,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Self, VerifierBuilderError> {
        let has_revocation_lists = !revoked.is_empty();
        let chains = if anchors.is_empty() {
            None
        } else {
            let builder = WebPkiServerVerifier::builder_with_provider(Arc::clone(&anchors.store), Arc::clone(provider));
            Some(builder.with_crls(revoked).allow_unknown_revocation_status().build()?)
        };
        Ok(Self { anchors, chains, algorithms: provider.signature_verification_algorithms, mode, has_revocation_lists, like_libpq: false })
    }

    /// Checks the validity period and the name of a certificate that needs no chain.
    fn check_validity_and_name(
        &self,
        certificate: &CertificateDer<'_>,
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let cert_fields = CertFields::read(certificate).ok_or(CertificateError::BadEncoding)?;
        check_time(&cert_fields, now)?;
        if self.mode == Verify::Full && !self.has_name_outside_web_rules(certificate, name) {
            if cert_fields.is_version_one || self.like_libpq {
                return Err(CertificateError::NotValidForName.into());
            }
            verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn has_name_outside_web_rules(&self, certificate: &CertificateDer<'_>, name: &ServerName<'_>) -> bool {
        let by_libpq = || self.like_libpq && Leaf::read(certificate).is_some_and(|leaf| leaf.names(name));
        CertFields::read(certificate).is_some_and(|cert_fields| matches_common_name(&cert_fields, name)) || by_libpq()
    }

    /// Checks the issuer of a certificate with `CA:TRUE` or critical policies. No chain is built, so it must be a trust anchor.
    fn check_unusual(&self, certificate: &CertificateDer<'_>, leaf: &Leaf) -> Result<(), Error> {
        let refused = |why: &str| Error::General(format!("the server certificate has CA:TRUE or critical certificatePolicies, {why}"));
        if leaf.is_unfit {
            return Err(refused("and an unknown critical extension or a key usage that excludes TLS servers"));
        }
        if self.has_revocation_lists {
            return Err(refused("which is not supported with revocation lists: issue it without them"));
        }
        let cert_fields = CertFields::read(certificate).ok_or(CertificateError::BadEncoding)?;
        version_one::check_issuer(&cert_fields, &self.anchors.store, &self.algorithms)
            .map_err(|_| refused("so its direct issuer must be in `sslrootcert` and have no name constraints"))
    }

    /// Whether no authority has name constraints. They are enforced only for alternative names, so a common name could bypass them.
    fn may_sign_for_any_name(&self, intermediates: &[CertificateDer<'_>]) -> bool {
        let is_free =
            |certificate: &CertificateDer<'_>| CertFields::read(certificate).is_some_and(|cert_fields| !cert_fields.has_name_constraints);
        self.anchors.store.roots.iter().all(|anchor| anchor.name_constraints.is_none()) && intermediates.iter().all(is_free)
    }
}

/// Whether the common name matches `name`. As in libpq, it identifies an old certificate that has no alternative names.
fn matches_common_name(cert_fields: &CertFields<'_>, name: &ServerName<'_>) -> bool {
    let Some(common_name) = cert_fields.common_name.as_deref().filter(|_| !cert_fields.has_alternative_names) else { return false };
    match name {
        ServerName::DnsName(name) => name.as_ref().eq_ignore_ascii_case(common_name),
        ServerName::IpAddress(address) => {
            let address = std::net::IpAddr::from(*address);
            common_name.parse().is_ok_and(|named: std::net::IpAddr| named == address)
        }
        _ => false,
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.mode == Verify::Nothing {
            return Ok(ServerCertVerified::assertion());
        }
        let Some(chains) = &self.chains else { return Err(CertificateError::UnknownIssuer.into()) };
        if let Some(cert_fields) = version_one::read(end_entity) {
            if self.has_revocation_lists {
                return Err(Error::General(
                    "a certificate of version 1 cannot be looked up in revocation lists: issue one of version 3".to_owned(),
                ));
            }
            if !self.anchors.contains(end_entity) {
                version_one::check_issuer(&cert_fields, &self.anchors.store, &self.algorithms)?;
            }
            return self.check_validity_and_name(end_entity, server_name, now);
        }
        let has_the_name = || self.may_sign_for_any_name(intermediates) && self.has_name_outside_web_rules(end_entity, server_name);
        match chains.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now) {
            // A revoked certificate is rejected even if it is a trust anchor.
            revoked @ Err(Error::InvalidCertificate(CertificateError::Revoked)) => revoked,
            _ if self.anchors.contains(end_entity) => self.check_validity_and_name(end_entity, server_name, now),
            // The name is checked last, so all other checks have passed.
            Err(Error::InvalidCertificate(CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }))
                if self.mode == Verify::Chain || has_the_name() =>
            {
                Ok(ServerCertVerified::assertion())
            }
            Err(error) if self.like_libpq => {
                let leaf = Leaf::read(end_entity).filter(|leaf| leaf.is_unusual).ok_or(error)?;
                self.check_unusual(end_entity, &leaf)?;
                self.check_validity_and_name(end_entity, server_name, now)
            }
            verdict => verdict,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, dss, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Verifies client certificates.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    anchors: Anchors,
    chains: Arc<dyn ClientCertVerifier>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ClientVerifier {
    /// Creates a verifier. Unless `required` is set, clients without a certificate are accepted.
    pub(super) fn new(anchors: Anchors, required: bool, provider: Arc<CryptoProvider>) -> Result<Self, VerifierBuilderError> {
        let algorithms = provider.signature_verification_algorithms;
        let builder = rustls::server::WebPkiClientVerifier::builder_with_provider(Arc::clone(&anchors.store), provider);
        let builder = if required { builder } else { builder.allow_unauthenticated() };
        Ok(Self { anchors, chains: builder.build()?, algorithms })
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn offer_client_auth(&self) -> bool {
        self.chains.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.chains.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chains.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if !self.anchors.contains(end_entity) {
            let Some(cert_fields) = version_one::read(end_entity) else {
                return self.chains.verify_client_cert(end_entity, intermediates, now);
            };
            version_one::check_issuer(&cert_fields, &self.anchors.store, &self.algorithms)?;
        }
        let cert_fields = CertFields::read(end_entity).ok_or(CertificateError::BadEncoding)?;
        check_time(&cert_fields, now)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, dss, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}
