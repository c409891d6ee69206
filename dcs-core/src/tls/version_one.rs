//! Certificates of X.509 version 1, which `rustls-webpki` does not read.
//!
//! They are what `openssl x509 -req` makes up to OpenSSL 3.1, and so what the recipe in PostgreSQL's manual gives. They have no extensions,
//! so there is little to check; and no chain is built for them: the issuer must be a trust anchor itself.

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore};

use super::der::{Bits, Facts};

/// What `certificate` says, if it is one of these.
pub(super) fn read(certificate: &[u8]) -> Option<Facts<'_>> {
    Facts::read(certificate).filter(|facts| facts.is_version_one)
}

/// Checks that one of `anchors` has signed it. One that may sign for some names only does not count.
pub(super) fn check_issuer(facts: &Facts<'_>, anchors: &RootCertStore, algorithms: &WebPkiSupportedAlgorithms) -> Result<(), Error> {
    let has_signed = |key: Bits<'_>| {
        let mut fitting = algorithms.all.iter().filter(|algorithm| *algorithm.signature_alg_id() == *facts.signature.algorithm);
        fitting.any(|algorithm| verifies(*algorithm, &key, facts.signed, facts.signature.bytes))
    };
    let issuers = anchors.roots.iter().filter(|anchor| *anchor.subject == *facts.issuer && anchor.name_constraints.is_none());
    let is_signed = issuers.filter_map(|anchor| Bits::read(&anchor.subject_public_key_info)).any(has_signed);
    if is_signed { Ok(()) } else { Err(CertificateError::UnknownIssuer.into()) }
}

fn verifies(algorithm: &dyn SignatureVerificationAlgorithm, key: &Bits<'_>, message: &[u8], signature: &[u8]) -> bool {
    *algorithm.public_key_alg_id() == *key.algorithm && algorithm.verify_signature(key.bytes, message, signature).is_ok()
}

/// The fields of a certificate that `rustls-webpki` does not parse: one of version 1, or one with a critical extension that it does
/// not know. Whether to trust it was decided before, and the proof needs only its key.
fn unparsed<'a>(certificate: &'a CertificateDer<'_>) -> Option<Facts<'a>> {
    ParsedCertificate::try_from(certificate).err().and_then(|_| Facts::read(certificate))
}

/// The proof of the key in TLS 1.2, for a certificate of any version.
pub(super) fn verify_tls12_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    proof: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    let Some(facts) = unparsed(certificate) else { return crypto::verify_tls12_signature(message, certificate, proof, algorithms) };
    let mut fitting = algorithms.mapping.iter().filter(|(scheme, _)| *scheme == proof.scheme).flat_map(|(_, algorithms)| *algorithms);
    let is_proved = fitting.any(|algorithm| verifies(*algorithm, &facts.key, message, proof.signature()));
    if is_proved { Ok(HandshakeSignatureValid::assertion()) } else { Err(CertificateError::BadSignature.into()) }
}

/// The same in TLS 1.3.
pub(super) fn verify_tls13_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    proof: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    match unparsed(certificate) {
        Some(facts) => crypto::verify_tls13_signature_with_raw_key(message, &facts.key_info.into(), proof, algorithms),
        None => crypto::verify_tls13_signature(message, certificate, proof, algorithms),
    }
}
