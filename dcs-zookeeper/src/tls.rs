//! Builds the client library's TLS options.

use std::path::Path;

use base64::Engine;
use dcs_core::tls::{ClientTls, TlsError, Verify, private_key};
use rustls_pki_types::{PrivateKeyDer, ServerName};
use zookeeper_client::{TlsCa, TlsCerts, TlsIdentity, TlsOptions};

use crate::host::Host;

/// Reads the files named in `tls` and builds the options for a connection to `host`. Blocks.
pub(crate) fn options(tls: &ClientTls, host: &Host) -> Result<TlsOptions, TlsError> {
    // The library would abort in the middle of connecting if the name is not a valid TLS server name. Configured names were checked
    // during parsing, so this check is for names from Exhibitor.
    ServerName::try_from(host.name.as_str()).map_err(setup)?;
    // Validate the files here, with the same errors as the other stores.
    tls.config()?;
    // The library uses the process-wide provider. This workspace has only one, but an embedding program may have set another.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let mut certs = TlsCerts::builder();
    let ca = match &tls.ca {
        Some(path) => read(path)?,
        None => system()?,
    };
    certs = certs.with_ca(TlsCa::from_pem(&ca).map_err(setup)?);
    if let Some(cert) = &tls.cert {
        let key = tls.key.as_ref().unwrap_or(cert);
        let key = match private_key(key, tls.key_password.as_deref())? {
            PrivateKeyDer::Pkcs8(plain) => pem("PRIVATE KEY", plain.secret_pkcs8_der()),
            // Only PKCS #8 keys can be encrypted, so other formats are passed through unchanged.
            _ => read(key)?,
        };
        certs = certs.with_identity(TlsIdentity::from_pem(&read(cert)?, &key).map_err(setup)?);
    }
    let options = TlsOptions::new().with_certs(certs.build().map_err(setup)?);
    match tls.verify {
        Verify::Full => Ok(options),
        #[expect(unsafe_code, reason = "asked for with `verify: false`; nothing about memory is unsafe in it")]
        // SAFETY: the library marks this unsafe only because it permits interception, a risk that the configuration accepts.
        Verify::Chain | Verify::Nothing => Ok(unsafe { options.with_no_hostname_verification() }),
    }
}

/// Returns the CA certificates of the system trust store as PEM.
fn system() -> Result<String, TlsError> {
    let all: String = rustls_native_certs::load_native_certs().certs.iter().map(|cert| pem("CERTIFICATE", cert)).collect();
    if all.is_empty() {
        return Err(setup(NoAuthority));
    }
    Ok(all)
}

/// Encodes `der` as PEM, the only format that the library accepts.
fn pem(label: &str, der: &[u8]) -> String {
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", base64::engine::general_purpose::STANDARD.encode(der))
}

#[derive(Debug, thiserror::Error)]
#[error("no `cacert` is set, and the system trust store is empty")]
struct NoAuthority;

fn read(path: &Path) -> Result<String, TlsError> {
    std::fs::read_to_string(path).map_err(|source| TlsError::Unreadable { path: path.to_owned(), source })
}

fn setup(error: impl std::error::Error + Send + Sync + 'static) -> TlsError {
    TlsError::Setup(Box::new(error))
}
