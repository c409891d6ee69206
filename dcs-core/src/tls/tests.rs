//! Handshakes in memory between configurations read from files.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, IsCa, Issuer, KeyIdMethod, KeyPair, RevokedCertParams,
    SerialNumber,
};
use rustls::pki_types::ServerName;
use rustls::{ClientConnection, ServerConnection};
use tempfile::TempDir;

use super::*;

/// A certificate and its key as files.
struct Files {
    cert: PathBuf,
    key: PathBuf,
}

/// Creates certificates in a temporary directory.
struct CertFactory(TempDir);

impl CertFactory {
    fn new() -> Self {
        Self(TempDir::new().unwrap())
    }

    fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.0.path().join(name);
        std::fs::File::create(&path).unwrap().write_all(text.as_bytes()).unwrap();
        path
    }

    /// Creates a self-signed certificate with `CA:TRUE`, as `openssl req -x509` does.
    fn self_signed(&self, name: &str, names: &[&str], change: impl FnOnce(&mut CertificateParams)) -> Files {
        let key = KeyPair::generate().unwrap();
        let mut params = params(names);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        change(&mut params);
        let cert = params.self_signed(&key).unwrap();
        self.files(name, &cert.pem(), &key)
    }

    /// A CA, and a certificate signed by it.
    fn signed(&self, name: &str, names: &[&str]) -> (PathBuf, Files) {
        let (ca, files, _) = self.issued(name, names);
        (ca, files)
    }

    /// Creates a CA and a certificate with serial number 7 signed by it. Also returns the issuer, for further signing.
    fn issued(&self, name: &str, names: &[&str]) -> (PathBuf, Files, Issuer<'static, KeyPair>) {
        let ca_key = KeyPair::generate().unwrap();
        let mut ca = params(&[]);
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        ca.distinguished_name.push(DnType::CommonName, format!("the CA of {name}"));
        let ca_cert = ca.self_signed(&ca_key).unwrap();
        let key = KeyPair::generate().unwrap();
        let mut params = params(names);
        params.serial_number = Some(SerialNumber::from(7));
        let issuer = Issuer::new(ca, ca_key);
        let cert = params.signed_by(&key, &issuer).unwrap();
        (self.write(&format!("{name}-ca.crt"), &ca_cert.pem()), self.files(name, &cert.pem(), &key), issuer)
    }

    /// Creates a CA with `extension`, and a certificate with only the common name `db1`, following the recipe in PostgreSQL's manual.
    fn postgres_recipe(&self, name: &str, extension: &str, options: &str) -> (PathBuf, Files) {
        self.write("v3.ext", "basicConstraints=CA:FALSE");
        let key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
        for call in [
            format!("req -x509 {key} -subj /CN=root -addext {extension} -keyout {name}-ca.key -out {name}-ca.crt"),
            format!("req {key} -subj /CN=db1 -keyout {name}.key -out {name}.csr"),
            format!("x509 -req -in {name}.csr -CA {name}-ca.crt -CAkey {name}-ca.key -CAcreateserial -out {name}.crt {options}"),
        ] {
            let output = Command::new("openssl").args(call.split_whitespace()).current_dir(self.0.path()).output().unwrap();
            assert!(output.status.success(), "{call}: {}", String::from_utf8_lossy(&output.stderr));
        }
        let path = |end: &str| self.0.path().join(format!("{name}{end}"));
        (path("-ca.crt"), Files { cert: path(".crt"), key: path(".key") })
    }

    /// Creates a revocation list of `issuer` with these serial numbers.
    fn revoking(&self, name: &str, issuer: &Issuer<'_, KeyPair>, numbers: &[u64]) -> PathBuf {
        let revoked = |&number: &u64| RevokedCertParams {
            serial_number: SerialNumber::from(number),
            revocation_time: rcgen::date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: rcgen::date_time_ymd(2020, 1, 1),
            next_update: rcgen::date_time_ymd(2200, 1, 1),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: numbers.iter().map(revoked).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        self.write(name, &list.signed_by(issuer).unwrap().pem().unwrap())
    }

    fn files(&self, name: &str, cert: &str, key: &KeyPair) -> Files {
        Files { cert: self.write(&format!("{name}.crt"), cert), key: self.write(&format!("{name}.key"), &key.serialize_pem()) }
    }
}

fn params(names: &[&str]) -> CertificateParams {
    let mut params = CertificateParams::new(names.iter().map(|&name| name.to_owned()).collect::<Vec<_>>()).unwrap();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, names.first().copied().unwrap_or("nobody"));
    params
}

fn server(files: &Files) -> ServerTls {
    ServerTls { cert: files.cert.clone(), key: Some(files.key.clone()), ..ServerTls::default() }
}

fn trusting(ca: &Path) -> ClientTls {
    ClientTls { ca: Some(ca.to_owned()), ..ClientTls::default() }
}

fn as_client(tls: ClientTls, files: &Files) -> ClientTls {
    ClientTls { cert: Some(files.cert.clone()), key: Some(files.key.clone()), ..tls }
}

/// Runs a handshake for the host `name`. Returns whether the client presented a certificate, or the first error of either side.
fn handshake(client: &ClientTls, server: &ServerTls, name: &str) -> Result<bool, String> {
    handshake_with(client, server.config().unwrap(), name)
}

fn handshake_with(client: &ClientTls, server: ServerConfig, name: &str) -> Result<bool, String> {
    let name = ServerName::try_from(name.to_owned()).unwrap();
    let mut client = ClientConnection::new(Arc::new(client.config().unwrap()), name).unwrap();
    let mut server = ServerConnection::new(Arc::new(server)).unwrap();
    while client.is_handshaking() || server.is_handshaking() || client.wants_write() || server.wants_write() {
        let mut wire = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut wire).unwrap();
        }
        let mut input = &wire[..];
        while !input.is_empty() {
            server.read_tls(&mut input).unwrap();
            server.process_new_packets().map_err(|error| format!("server: {error}"))?;
        }
        let mut wire = Vec::new();
        while server.wants_write() {
            server.write_tls(&mut wire).unwrap();
        }
        let mut input = &wire[..];
        while !input.is_empty() {
            client.read_tls(&mut input).unwrap();
            client.process_new_packets().map_err(|error| format!("client: {error}"))?;
        }
    }
    Ok(server.peer_certificates().is_some())
}

#[track_caller]
fn refused(outcome: Result<bool, String>, because: &str) {
    let error = outcome.expect_err("a refused handshake");
    assert!(error.contains(because), "{error}");
}

#[test]
fn valid_chain_is_accepted_only_for_matching_name() {
    let factory = CertFactory::new();
    let (ca, files) = factory.signed("db1", &["db1", "127.0.0.1"]);
    let client = trusting(&ca);
    assert_eq!(handshake(&client, &server(&files), "db1"), Ok(false));
    assert_eq!(handshake(&client, &server(&files), "127.0.0.1"), Ok(false));
    refused(handshake(&client, &server(&files), "db2"), "not valid for name");
    refused(handshake(&client, &server(&files), "127.0.0.2"), "not valid for name");
}

#[test]
fn one_certificate_serves_as_ca_server_and_client() {
    let factory = CertFactory::new();
    let self_signed = factory.self_signed("lone", &["db1"], |_| ());
    let client = as_client(trusting(&self_signed.cert), &self_signed);
    for clients in [ClientCertificates::Optional, ClientCertificates::Required] {
        let server = ServerTls { ca: Some(self_signed.cert.clone()), clients, ..server(&self_signed) };
        assert_eq!(handshake(&client, &server, "db1"), Ok(true), "{clients:?}");
        refused(handshake(&client, &server, "db2"), "not valid for name");
    }
}

#[test]
fn anchor_outside_validity_period_is_rejected() {
    let factory = CertFactory::new();
    let past = factory.self_signed("past", &["db1"], |params| {
        params.not_before = rcgen::date_time_ymd(2001, 1, 1);
        params.not_after = rcgen::date_time_ymd(2002, 1, 1);
    });
    refused(handshake(&trusting(&past.cert), &server(&past), "db1"), "certificate expired");
    let future = factory.self_signed("future", &["db1"], |params| {
        params.not_before = rcgen::date_time_ymd(2200, 1, 1);
        params.not_after = rcgen::date_time_ymd(2201, 1, 1);
    });
    refused(handshake(&trusting(&future.cert), &server(&future), "db1"), "not valid yet");

    let good = factory.self_signed("good", &["db1"], |_| ());
    let wants_past = ServerTls { ca: Some(past.cert.clone()), clients: ClientCertificates::Required, ..server(&good) };
    refused(handshake(&as_client(trusting(&good.cert), &past), &wants_past, "db1"), "certificate expired");
}

#[test]
fn certificate_with_mismatched_key_is_rejected() {
    let factory = CertFactory::new();
    let self_signed = factory.self_signed("lone", &["db1"], |_| ());
    let other = factory.self_signed("other", &["db1"], |_| ());
    let mixed = ServerTls { key: Some(other.key.clone()), ..server(&self_signed) };
    let error = mixed.config().expect_err("the key is another one");
    assert!(error.chain().contains("lone.crt") && error.chain().contains("other.key"), "{}", error.chain());
}

#[test]
fn untrusted_certificate_with_same_name_is_rejected() {
    let factory = CertFactory::new();
    let self_signed = factory.self_signed("lone", &["db1"], |_| ());
    let impostor = factory.self_signed("impostor", &["db1"], |_| ());
    refused(handshake(&trusting(&self_signed.cert), &server(&impostor), "db1"), "client: invalid peer certificate");
    let verifying_server = ServerTls { ca: Some(self_signed.cert.clone()), clients: ClientCertificates::Optional, ..server(&self_signed) };
    refused(handshake(&as_client(trusting(&self_signed.cert), &impostor), &verifying_server, "db1"), "server: invalid peer certificate");
}

#[test]
fn common_name_matches_only_without_alternative_names() {
    let factory = CertFactory::new();
    let named = |names: &[&str]| {
        let names: Vec<_> = names.iter().map(|&name| name.to_owned()).collect();
        move |params: &mut CertificateParams| {
            params.subject_alt_names = CertificateParams::new(names).unwrap().subject_alt_names;
            params.distinguished_name.push(DnType::CommonName, "DB1");
        }
    };
    let old = factory.self_signed("old", &["x"], named(&[]));
    assert_eq!(handshake(&trusting(&old.cert), &server(&old), "db1"), Ok(false));
    refused(handshake(&trusting(&old.cert), &server(&old), "db2"), "not valid for name");
    let new = factory.self_signed("new", &["x"], named(&["db2"]));
    refused(handshake(&trusting(&new.cert), &server(&new), "db1"), "not valid for name");
}

#[test]
fn weaker_verify_modes_skip_name_or_chain() {
    let factory = CertFactory::new();
    let (ca, files) = factory.signed("db1", &["db1"]);
    let self_signed = factory.self_signed("lone", &["db1"], |_| ());
    let chain = |ca: &Path| ClientTls { verify: Verify::Chain, ..trusting(ca) };
    assert_eq!(handshake(&chain(&ca), &server(&files), "elsewhere"), Ok(false));
    assert_eq!(handshake(&chain(&self_signed.cert), &server(&self_signed), "elsewhere"), Ok(false));
    refused(handshake(&chain(&self_signed.cert), &server(&files), "db1"), "invalid peer certificate");
    let nothing = ClientTls { verify: Verify::Nothing, ..ClientTls::default() };
    assert_eq!(handshake(&nothing, &server(&files), "elsewhere"), Ok(false));
}

#[test]
fn revoked_certificate_is_rejected_even_as_anchor() {
    let factory = CertFactory::new();
    let (ca, files, issuer) = factory.issued("db1", &["db1"]);
    let (_, _, other_issuer) = factory.issued("db2", &["db2"]);
    let listed = factory.revoking("listed.crl", &issuer, &[6, 7]);
    let unlisted = factory.revoking("unlisted.crl", &issuer, &[6]);
    let unrelated = factory.revoking("unrelated.crl", &other_issuer, &[7]);
    let both = std::fs::read_to_string(&ca).unwrap() + &std::fs::read_to_string(&files.cert).unwrap();
    let both = factory.write("both.crt", &both);
    for verify in [Verify::Full, Verify::Chain] {
        let client = |ca: &Path, crl: &Path| ClientTls { crls: vec![unrelated.clone(), crl.to_owned()], verify, ..trusting(ca) };
        for ca in [&ca, &both] {
            refused(handshake(&client(ca, &listed), &server(&files), "db1"), "Revoked");
            assert_eq!(handshake(&client(ca, &unlisted), &server(&files), "db1"), Ok(false), "{verify:?}");
            assert_eq!(handshake(&client(ca, &unrelated), &server(&files), "db1"), Ok(false), "{verify:?}");
        }
    }
    let nothing = ClientTls { crls: vec![listed], verify: Verify::Nothing, ..ClientTls::default() };
    assert_eq!(handshake(&nothing, &server(&files), "db1"), Ok(false));
}

#[test]
fn self_signed_anchor_is_accepted_with_unrelated_crl() {
    let factory = CertFactory::new();
    let (_, _, other_issuer) = factory.issued("db2", &["db2"]);
    let self_signed = factory.self_signed("lone", &["db1"], |_| ());
    let client = ClientTls { crls: vec![factory.revoking("other.crl", &other_issuer, &[1])], ..trusting(&self_signed.cert) };
    assert_eq!(handshake(&client, &server(&self_signed), "db1"), Ok(false));
    refused(handshake(&client, &server(&self_signed), "db2"), "not valid for name");
}

#[test]
fn client_certificate_policy_is_enforced() {
    let factory = CertFactory::new();
    let (ca, files) = factory.signed("db1", &["db1"]);
    let server = |clients| ServerTls { ca: Some(ca.clone()), clients, ..server(&files) };
    let bare = trusting(&ca);
    let with = as_client(trusting(&ca), &files);
    assert_eq!(handshake(&bare, &server(ClientCertificates::Ignored), "db1"), Ok(false));
    assert_eq!(handshake(&with, &server(ClientCertificates::Ignored), "db1"), Ok(false));
    assert_eq!(handshake(&bare, &server(ClientCertificates::Optional), "db1"), Ok(false));
    assert_eq!(handshake(&with, &server(ClientCertificates::Optional), "db1"), Ok(true));
    refused(handshake(&bare, &server(ClientCertificates::Required), "db1"), "peer sent no certificates");
    assert_eq!(handshake(&with, &server(ClientCertificates::Required), "db1"), Ok(true));
}

#[test]
fn key_is_read_from_certificate_file() {
    let factory = CertFactory::new();
    let self_signed = factory.self_signed("lone", &["db1"], |_| ());
    let both = std::fs::read_to_string(&self_signed.key).unwrap() + &std::fs::read_to_string(&self_signed.cert).unwrap();
    let both = factory.write("both.pem", &both);
    let server = ServerTls { cert: both.clone(), key: None, ..ServerTls::default() };
    assert_eq!(handshake(&trusting(&both), &server, "db1"), Ok(false));
}

#[test]
fn errors_name_the_file_and_the_problem() {
    let factory = CertFactory::new();
    let self_signed = factory.self_signed("lone", &["db1"], |_| ());
    let with_key = |key: &Path| ServerTls { key: Some(key.to_owned()), ..server(&self_signed) }.config().unwrap_err().chain();

    let missing = factory.0.path().join("missing.key");
    assert!(with_key(&missing).contains("missing.key`: No such file"), "{}", with_key(&missing));
    assert!(with_key(&self_signed.cert).contains("no private key in"), "{}", with_key(&self_signed.cert));
    let encrypted = factory.write("enc.key", "-----BEGIN ENCRYPTED PRIVATE KEY-----\nMIIB\n-----END ENCRYPTED PRIVATE KEY-----\n");
    assert!(with_key(&encrypted).contains("openssl pkey -in"), "{}", with_key(&encrypted));
    let damaged = factory.write("bad.key", "-----BEGIN PRIVATE KEY-----\n!!!!\n-----END PRIVATE KEY-----\n");
    assert!(with_key(&damaged).contains("bad.key` is damaged"), "{}", with_key(&damaged));

    let empty = factory.write("empty.crt", "");
    assert!(trusting(&empty).config().unwrap_err().chain().contains("no certificate in"));
    let not_der = factory.write("odd.crt", "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n");
    assert!(trusting(&not_der).config().unwrap_err().chain().contains("trust anchor"));
    let bad_list = factory.write("bad.crl", "-----BEGIN X509 CRL-----\nAAAA\n-----END X509 CRL-----\n");
    let error = ClientTls { crls: vec![bad_list], ..trusting(&self_signed.cert) }.config().unwrap_err().chain();
    assert!(error.contains("bad.crl` is damaged"), "{error}");
}

#[test]
fn debug_output_hides_key_password() {
    let secret = Some("hunter2".to_owned());
    let client = ClientTls { key_password: secret.clone(), ..ClientTls::default() };
    let server = ServerTls { key_password: secret, ..ServerTls::default() };
    assert!(!format!("{client:?} {server:?}").contains("hunter2"));
}

/// Runs the common `openssl req -x509` command. `extra` supplies the subject and any alternative names.
fn openssl(directory: &Path, extra: &[&str]) -> Option<Files> {
    let files = Files { cert: directory.join("openssl.crt"), key: directory.join("openssl.key") };
    let made = Command::new("openssl")
        .args(["req", "-nodes", "-new", "-x509", "-days", "2", "-newkey", "rsa:2048"])
        .args(extra)
        .arg("-out")
        .arg(&files.cert)
        .arg("-keyout")
        .arg(&files.key)
        .output();
    match made {
        Ok(output) if output.status.success() => Some(files),
        Ok(output) => panic!("openssl failed: {}", String::from_utf8_lossy(&output.stderr)),
        Err(error) => {
            not_run::this_test(&format!("cannot run `openssl`: {error}"));
            None
        }
    }
}

#[test]
fn openssl_certificate_works_for_client_and_server() {
    let factory = CertFactory::new();
    for extra in [&["-subj", "/CN=db1", "-addext", "subjectAltName=DNS:db1,IP:127.0.0.1"][..], &["-subj", "/CN=db1"]] {
        let Some(self_signed) = openssl(factory.0.path(), extra) else { return };
        let client = as_client(trusting(&self_signed.cert), &self_signed);
        let server = ServerTls { ca: Some(self_signed.cert.clone()), clients: ClientCertificates::Required, ..server(&self_signed) };
        assert_eq!(handshake(&client, &server, "db1"), Ok(true), "{extra:?}");
        refused(handshake(&client, &server, "db2"), "not valid for name");
    }
}

/// Encrypts the key of `files` with `openssl` and the password `sesame`.
fn encrypted(files: &Files, how: &str) -> String {
    let output = Command::new("openssl").args(how.split(' ')).args(["-passout", "pass:sesame", "-in"]).arg(&files.key).output().unwrap();
    assert!(output.status.success(), "{how}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn encrypted_key_requires_correct_password() {
    let factory = CertFactory::new();
    let self_signed = factory.self_signed("lone", &["db1"], |_| ());
    let certificate = std::fs::read_to_string(&self_signed.cert).unwrap();
    for how in ["pkey -aes256", "pkey -des3", "pkcs8 -topk8 -v2 aes128 -v2prf hmacWithSHA1"] {
        let cert = factory.write("both.pem", &format!("{certificate}{}{certificate}", encrypted(&self_signed, how)));
        let with = |password: &str| ServerTls { cert: cert.clone(), key_password: Some(password.to_owned()), ..ServerTls::default() };
        // Building the configuration also checks that the decrypted key matches the certificate.
        with("sesame").config().expect(how);
        assert!(matches!(with("barley").config(), Err(TlsError::WrongPassword { .. })), "{how}");
    }
}

/// The error message includes the command that converts the key.
#[test]
fn legacy_key_encryption_is_rejected_with_hint() {
    let factory = CertFactory::new();
    let self_signed = factory.self_signed("lone", &["db1"], |_| ());
    for how in ["ec -aes256", "pkcs8 -topk8 -v1 PBE-SHA1-3DES"] {
        let error = private_key(&factory.write("old.key", &encrypted(&self_signed, how)), Some("sesame")).unwrap_err().chain();
        assert!(error.contains("openssl pkcs8 -topk8"), "{how}: {error}");
    }
}

/// A CA extension that imposes no name constraints.
const CERT_SIGN_USAGE: &str = "keyUsage=keyCertSign";

/// The certificates follow the recipe in PostgreSQL's manual.
#[test]
fn postgres_recipe_certificates_need_valid_issuer_name_and_dates() {
    // Covers X.509 version 1 and version 3.
    for options in ["", "-extfile v3.ext"] {
        let factory = CertFactory::new();
        let (ca, files) = factory.postgres_recipe("good", CERT_SIGN_USAGE, options);
        let verifying_server = ServerTls { ca: Some(ca.clone()), clients: ClientCertificates::Required, ..server(&files) };
        let client = as_client(trusting(&ca), &files);
        assert_eq!(handshake(&client, &verifying_server, "db1"), Ok(true), "{options}");
        refused(handshake(&client, &verifying_server, "db2"), "client: invalid peer certificate");

        let (_, forged) = factory.postgres_recipe("forged", CERT_SIGN_USAGE, options);
        refused(handshake(&client, &server(&forged), "db1"), "client: invalid peer certificate");
        refused(handshake(&as_client(trusting(&ca), &forged), &verifying_server, "db1"), "server: invalid peer certificate");

        let (ca, past) = factory.postgres_recipe("past", CERT_SIGN_USAGE, &format!("{options} -days -1"));
        refused(handshake(&trusting(&ca), &server(&past), "db1"), "xpired");
        let (ca, beyond) = factory.postgres_recipe("beyond", "nameConstraints=permitted;DNS:example.org", options);
        refused(handshake(&trusting(&ca), &server(&beyond), "db1"), "client: invalid peer certificate");
    }
}

/// Covers both TLS 1.2 and TLS 1.3.
#[test]
fn version_one_certificate_requires_proof_of_key() {
    let factory = CertFactory::new();
    let ((ca, files), (_, thief)) =
        (factory.postgres_recipe("good", CERT_SIGN_USAGE, ""), factory.postgres_recipe("thief", CERT_SIGN_USAGE, ""));
    for protocol in [&rustls::version::TLS12, &rustls::version::TLS13] {
        let with = |key: &Path| {
            let key = provider().key_provider.load_private_key(private_key(key, None).unwrap()).unwrap();
            let shown = SingleCertAndKey::from(CertifiedKey::new(pem::certificates(&files.cert).unwrap(), key));
            let builder = ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[protocol]).unwrap();
            handshake_with(&trusting(&ca), builder.with_no_client_auth().with_cert_resolver(Arc::new(shown)), "db1")
        };
        assert_eq!(with(&files.key), Ok(false), "{protocol:?}");
        refused(with(&thief.key), "BadSignature");
    }
}
