//! Certificate fields that `rustls-webpki` does not expose.
//!
//! That library checks every chain. These fields serve the cases that it does not handle: a certificate that is itself a trust anchor,
//! a host name in the subject, and X.509 version 1.

use x509_cert::certificate::{CertificateInner, Raw};
use x509_cert::der::asn1::{AnyRef, BitStringRef, ObjectIdentifier};
use x509_cert::der::oid::db::{rfc4519, rfc5280};
use x509_cert::der::{Decode as _, Reader as _, SliceReader};

/// The fields parsed from a certificate. Slices are the original bytes, because encoding a parsed value again can change it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct CertFields<'a> {
    /// Seconds since the epoch.
    pub(super) not_before: i64,
    /// Seconds since the epoch.
    pub(super) not_after: i64,
    /// The last common name of the subject.
    pub(super) common_name: Option<String>,
    /// If set, the common name does not identify the subject.
    pub(super) has_alternative_names: bool,
    pub(super) has_name_constraints: bool,
    pub(super) is_version_one: bool,
    /// The contents of the issuer's name.
    pub(super) issuer: &'a [u8],
    /// The whole `SubjectPublicKeyInfo`.
    pub(super) key_info: &'a [u8],
    pub(super) key: Bits<'a>,
    /// The `TBSCertificate`, which the issuer has signed.
    pub(super) signed: &'a [u8],
    pub(super) signature: Bits<'a>,
}

/// A key or a signature.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Bits<'a> {
    /// The contents of the `AlgorithmIdentifier`.
    pub(super) algorithm: &'a [u8],
    pub(super) bytes: &'a [u8],
}

impl<'a> Bits<'a> {
    /// Reads an `AlgorithmIdentifier` and a bit string of whole bytes, with nothing after them.
    pub(super) fn read(der: &'a [u8]) -> Option<Self> {
        let [algorithm, bits] = elements(der)?[..] else { return None };
        Some(Self { algorithm: contents(algorithm)?, bytes: BitStringRef::from_der(bits).ok()?.as_bytes()? })
    }
}

impl<'a> CertFields<'a> {
    /// Reads a DER certificate. Returns `None` if it is malformed.
    pub(super) fn read(der: &'a [u8]) -> Option<Self> {
        // `Raw` accepts serial numbers of more than 20 bytes, as OpenSSL does.
        let certificate = CertificateInner::<Raw>::from_der(der).ok()?;
        let tbs = certificate.tbs_certificate();
        if tbs.signature() != certificate.signature_algorithm() {
            return None;
        }
        let body = contents(der)?;
        let signed = *elements(body)?.first()?;
        let fields = elements(contents(signed)?)?;
        // Only the version, which version 1 omits, has a context-specific tag before the key.
        let has_version = fields.first()?.starts_with(&[0xA0]);
        let [_serial, _algorithm, issuer, _validity, _subject, key_info, ref optional @ ..] = fields[usize::from(has_version)..] else {
            return None;
        };
        let has = |id: ObjectIdentifier| tbs.extensions().into_iter().flatten().any(|extension| extension.extn_id == id);
        let common_name = tbs.subject().iter().filter(|attribute| attribute.oid == rfc4519::COMMON_NAME).last();
        Some(Self {
            not_before: tbs.validity().not_before.to_unix_duration().as_secs().try_into().ok()?,
            not_after: tbs.validity().not_after.to_unix_duration().as_secs().try_into().ok()?,
            common_name: common_name.and_then(|name| String::from_utf8(name.value.value().to_vec()).ok()),
            has_alternative_names: has(rfc5280::ID_CE_SUBJECT_ALT_NAME),
            has_name_constraints: has(rfc5280::ID_CE_NAME_CONSTRAINTS),
            is_version_one: !has_version && optional.is_empty(),
            issuer: contents(issuer)?,
            key_info,
            key: Bits::read(contents(key_info)?)?,
            signed,
            signature: Bits::read(body.get(signed.len()..)?)?,
        })
    }
}

/// An element without its tag and length.
fn contents(element: &[u8]) -> Option<&[u8]> {
    AnyRef::from_der(element).ok().map(|element| element.value())
}

/// Splits consecutive elements, each with its tag and length.
fn elements(der: &[u8]) -> Option<Vec<&[u8]>> {
    let mut reader = SliceReader::new(der).ok()?;
    std::iter::from_fn(|| (!reader.is_finished()).then(|| reader.tlv_bytes().ok())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_time_formats_and_long_serial_are_parsed() {
        let mut parameters = rcgen::CertificateParams::default();
        // UTCTime ends with 2049.
        (parameters.not_before, parameters.not_after) = (rcgen::date_time_ymd(1970, 1, 2), rcgen::date_time_ymd(2050, 1, 1));
        parameters.serial_number = Some(vec![0x7F; 32].into());
        let certificate = parameters.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
        let cert_fields = CertFields::read(certificate.der()).unwrap();
        assert_eq!((cert_fields.not_before, cert_fields.not_after), (86_400, 2_524_608_000));

        let date = certificate.der().windows(6).position(|bytes| bytes == b"700102").unwrap();
        for bad in [b"701302", b"70010+"] {
            let mut der = certificate.der().to_vec();
            der[date..date + 6].copy_from_slice(bad);
            assert_eq!(CertFields::read(&der), None, "{bad:?}");
        }
    }

    #[test]
    fn malformed_der_is_rejected() {
        for bad in [&b""[..], b"\x30", b"\x30\x82\xff\xff", b"\x30\x03\x30\x01\x00", b"\x30\x84\xff\xff\xff\xff\x00"] {
            assert_eq!(CertFields::read(bad), None, "{bad:?}");
        }
    }

    #[test]
    fn truncated_certificate_is_rejected_without_panic() {
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = rcgen::CertificateParams::new(vec!["db1".to_owned()]).unwrap().self_signed(&key).unwrap();
        let der = certificate.der();
        assert!(CertFields::read(der).unwrap().has_alternative_names);
        for end in 0..der.len() {
            assert_eq!(CertFields::read(&der[..end]), None);
        }
    }
}
