//! Certificates of X.509 version 1, which `rustls-webpki` does not read.
//!
//! `openssl x509 -req` creates them up to OpenSSL 3.1, so the recipe in PostgreSQL's manual does too. They have no extensions, so
//! there is little to check. No chain is built for them: the issuer must itself be a trust anchor.

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore};

use super::der::{Bits, CertFields};

/// Parses `certificate`, if it is of version 1.
pub(super) fn read(certificate: &[u8]) -> Option<CertFields<'_>> {
    CertFields::read(certificate).filter(|cert_fields| cert_fields.is_version_one)
}

/// Checks that one of `anchors` signed the certificate. Anchors with name constraints are ignored.
pub(super) fn check_issuer(
    cert_fields: &CertFields<'_>,
    anchors: &RootCertStore,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<(), Error> {
    let has_signed = |key: Bits<'_>| {
        let mut fitting = algorithms.all.iter().filter(|algorithm| *algorithm.signature_alg_id() == *cert_fields.signature.algorithm);
        fitting.any(|algorithm| verifies(*algorithm, &key, cert_fields.signed, cert_fields.signature.bytes))
    };
    let issuers = anchors.roots.iter().filter(|anchor| *anchor.subject == *cert_fields.issuer && anchor.name_constraints.is_none());
    let is_signed = issuers.filter_map(|anchor| Bits::read(&anchor.subject_public_key_info)).any(has_signed);
    if is_signed { Ok(()) } else { Err(CertificateError::UnknownIssuer.into()) }
}

fn verifies(algorithm: &dyn SignatureVerificationAlgorithm, key: &Bits<'_>, message: &[u8], signature: &[u8]) -> bool {
    *algorithm.public_key_alg_id() == *key.algorithm && algorithm.verify_signature(key.bytes, message, signature).is_ok()
}

/// The fields of a certificate that `rustls-webpki` cannot parse: version 1, or with an unknown critical extension. Trust was
/// decided earlier, and the handshake signature check needs only the key.
fn unparsed<'a>(certificate: &'a CertificateDer<'_>) -> Option<CertFields<'a>> {
    ParsedCertificate::try_from(certificate).err().and_then(|_| CertFields::read(certificate))
}

/// Verifies the TLS 1.2 handshake signature, for a certificate of any version.
pub(super) fn verify_tls12_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    proof: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    let Some(cert_fields) = unparsed(certificate) else { return crypto::verify_tls12_signature(message, certificate, proof, algorithms) };
    let mut fitting = algorithms.mapping.iter().filter(|(scheme, _)| *scheme == proof.scheme).flat_map(|(_, algorithms)| *algorithms);
    let is_proved = fitting.any(|algorithm| verifies(*algorithm, &cert_fields.key, message, proof.signature()));
    if is_proved { Ok(HandshakeSignatureValid::assertion()) } else { Err(CertificateError::BadSignature.into()) }
}

/// Verifies the TLS 1.3 handshake signature, for a certificate of any version.
pub(super) fn verify_tls13_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    proof: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    match unparsed(certificate) {
        Some(cert_fields) => crypto::verify_tls13_signature_with_raw_key(message, &cert_fields.key_info.into(), proof, algorithms),
        None => crypto::verify_tls13_signature(message, certificate, proof, algorithms),
    }
}
