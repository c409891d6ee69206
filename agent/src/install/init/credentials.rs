//! Random passwords, and the cluster's certificate authority. Keys are ECDSA P-256, and all files are PEM.

use std::time::{Duration, SystemTime};

use anyhow::{Result, anyhow, ensure};
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose, SanType};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use crate::install::cluster::{ADMIN, Kind, Member, is_address};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// The validity of the CA certificate: twenty years.
const AUTHORITY_DAYS: u16 = 7305;

/// Generates the content of a password file.
pub(super) fn password() -> Result<String> {
    Ok(format!("{:032x}\n", u128::from_be_bytes(random()?)))
}

pub(super) fn private_key() -> Result<String> {
    Ok(KeyPair::generate()?.serialize_pem())
}

fn random() -> Result<[u8; 16]> {
    let mut bytes = [0; 16];
    let source = rustls::crypto::aws_lc_rs::default_provider().secure_random;
    source.fill(&mut bytes).map_err(|_| anyhow!("the system's random number generator failed"))?;
    Ok(bytes)
}

pub(super) struct Authority {
    pub(super) certificate: String,
    cluster: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    pub(super) fn create(cluster: &str) -> Result<Self> {
        let key = KeyPair::generate()?;
        Self::load(cluster, Self::template(cluster)?.self_signed(&key)?.pem(), &key.serialize_pem())
    }

    pub(super) fn load(cluster: &str, certificate: String, key: &str) -> Result<Self> {
        let key = KeyPair::from_pem(key)?;
        let public = key.public_key_raw();
        let matches_key = |der: CertificateDer<'_>| der.windows(public.len()).any(|bytes| bytes == public);
        ensure!(CertificateDer::pem_slice_iter(certificate.as_bytes()).flatten().any(matches_key), "it is not the key of ca.crt");
        Ok(Self { certificate, cluster: cluster.to_owned(), issuer: Issuer::new(Self::template(cluster)?, key) })
    }

    /// Returns the CA's certificate parameters. The subject must never change, because later runs derive the issuer's name from it.
    fn template(cluster: &str) -> Result<CertificateParams> {
        let mut params = template(cluster, "Quorate CA", Vec::new(), AUTHORITY_DAYS)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        Ok(params)
    }

    pub(super) fn key(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// Issues a member's server and client certificate or, without a `holder`, the administrator's client certificate.
    pub(super) fn issue(&self, holder: Option<&Member>, cert_names: &[String], key: &str, days: u16) -> Result<String> {
        let (name, hosts, usages) = match holder {
            Some(member) => (member.name.as_str(), hosts_of(member, cert_names), vec![ServerAuth, ClientAuth]),
            None => (ADMIN, Vec::new(), vec![ClientAuth]),
        };
        let mut params = template(&self.cluster, name, hosts.clone(), days)?;
        // Before version 15, libpq compares an IP address only with the DNS names.
        for address in hosts.iter().filter(|host| is_address(host)) {
            params.subject_alt_names.push(SanType::DnsName(address.as_str().try_into()?));
        }
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = usages;
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(&KeyPair::from_pem(key)?, &self.issuer)?.pem())
    }
}

/// Returns the host names for the certificate of `member`. An agent connects to `localhost` if its server listens there.
fn hosts_of(member: &Member, cert_names: &[String]) -> Vec<String> {
    let mut hosts = vec![member.host.clone(), "localhost".to_owned()];
    if member.kind != Kind::Witness {
        hosts.extend(cert_names.iter().filter(|name| **name != member.host).cloned());
    }
    hosts
}

fn template(cluster: &str, name: &str, hosts: Vec<String>, days: u16) -> Result<CertificateParams> {
    let now = rcgen::date_time_ymd(1970, 1, 1) + SystemTime::UNIX_EPOCH.elapsed()?;
    let mut params = CertificateParams::new(hosts)?;
    // The clock of a host may be behind.
    (params.not_before, params.not_after) = (now - DAY, now + DAY * u32::from(days));
    params.serial_number = Some(random()?.to_vec().into());
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, cluster);
    params.distinguished_name.push(DnType::CommonName, name);
    Ok(params)
}
