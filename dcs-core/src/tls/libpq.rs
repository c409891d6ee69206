//! Server certificate rules that libpq accepts and `rustls-webpki` does not. They apply only to connections to PostgreSQL.

use std::net::IpAddr;

use rustls::pki_types::ServerName;
use x509_cert::certificate::{CertificateInner, Raw};
use x509_cert::der::Decode as _;
use x509_cert::der::oid::db::{rfc4519, rfc5280};
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{BasicConstraints, ExtendedKeyUsage, KeyUsage, SubjectAltName};

/// The names and extensions of a server certificate.
#[derive(Debug, Default)]
pub(super) struct Leaf {
    /// The first common name of the subject.
    common_name: Option<String>,
    dns_names: Vec<String>,
    addresses: Vec<Vec<u8>>,
    /// The certificate has `CA:TRUE` or critical `certificatePolicies`, so `rustls-webpki` builds no chain for it.
    pub(super) is_unusual: bool,
    /// The certificate's key usage excludes TLS servers, or it has an unknown critical extension.
    pub(super) is_unfit: bool,
}

impl Leaf {
    /// Reads a DER certificate. Returns `None` if it is malformed.
    pub(super) fn read(der: &[u8]) -> Option<Self> {
        let certificate = CertificateInner::<Raw>::from_der(der).ok()?;
        let tbs = certificate.tbs_certificate();
        let common_name = tbs.subject().iter().find(|attribute| attribute.oid == rfc4519::COMMON_NAME);
        let common_name = common_name.and_then(|name| String::from_utf8(name.value.value().to_vec()).ok());
        let mut leaf = Self { common_name, ..Self::default() };
        for extension in tbs.extensions().into_iter().flatten() {
            let value = extension.extn_value.as_bytes();
            match extension.extn_id {
                rfc5280::ID_CE_SUBJECT_ALT_NAME => {
                    for name in SubjectAltName::from_der(value).ok()?.0 {
                        match name {
                            GeneralName::DnsName(name) => leaf.dns_names.push(name.to_string()),
                            GeneralName::IpAddress(address) => leaf.addresses.push(address.as_bytes().to_vec()),
                            _ => {}
                        }
                    }
                }
                rfc5280::ID_CE_BASIC_CONSTRAINTS => leaf.is_unusual |= BasicConstraints::from_der(value).ok()?.ca,
                // libpq does not evaluate policies.
                rfc5280::ID_CE_CERTIFICATE_POLICIES => leaf.is_unusual |= extension.critical,
                rfc5280::ID_CE_EXT_KEY_USAGE => {
                    leaf.is_unfit |= !ExtendedKeyUsage::from_der(value).ok()?.0.contains(&rfc5280::ID_KP_SERVER_AUTH);
                }
                rfc5280::ID_CE_KEY_USAGE => {
                    let usage = KeyUsage::from_der(value).ok()?;
                    leaf.is_unfit |= !(usage.digital_signature() || usage.key_encipherment() || usage.key_agreement());
                }
                _ => leaf.is_unfit |= extension.critical,
            }
        }
        Some(leaf)
    }

    /// Whether the certificate matches `host`. An IP address may appear as a DNS name, and the common name counts unless there is an
    /// alternative name of the host's type.
    pub(super) fn names(&self, host: &ServerName<'_>) -> bool {
        let text = host.to_str();
        let (by_address, has_its_type) = match text.parse::<IpAddr>() {
            Ok(IpAddr::V4(address)) => (self.addresses.iter().any(|own| *own == address.octets()), !self.addresses.is_empty()),
            Ok(IpAddr::V6(address)) => (self.addresses.iter().any(|own| *own == address.octets()), !self.addresses.is_empty()),
            Err(_) => (false, !self.dns_names.is_empty()),
        };
        let common_name = self.common_name.iter().filter(|_| !has_its_type);
        by_address || self.dns_names.iter().chain(common_name).any(|pattern| matches(pattern, &text))
    }
}

/// Matches a host name against `pattern`, where a leading `*` stands for exactly one label.
fn matches(pattern: &str, host: &str) -> bool {
    match pattern.strip_prefix("*.") {
        Some(domain) => !domain.is_empty() && host.split_once('.').is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(domain)),
        None => pattern.eq_ignore_ascii_case(host),
    }
}
