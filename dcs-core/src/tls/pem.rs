//! Reading certificates and keys, with errors that name the file.

use std::path::{Path, PathBuf};

use pkcs8::{Document, EncryptedPrivateKeyInfoRef};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};

use super::TlsError;

/// All certificates in `path`, in order; at least one.
pub(super) fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let text = read(path)?;
    let certificates = CertificateDer::pem_slice_iter(&text)
        .collect::<Result<Vec<_>, _>>()
        .map_err(|problem| TlsError::Damaged { path: path.to_owned(), problem: problem.to_string() })?;
    if certificates.is_empty() {
        return Err(TlsError::NoCertificate { path: path.to_owned() });
    }
    Ok(certificates)
}

/// All revocation lists in `path`; a file without any revokes nothing.
pub(super) fn revocation_lists(path: &Path) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
    CertificateRevocationListDer::pem_slice_iter(&read(path)?)
        .collect::<Result<Vec<_>, _>>()
        .map_err(|problem| TlsError::Damaged { path: path.to_owned(), problem: problem.to_string() })
}

/// The private key in the PEM file `path`, decrypted with `password` if it is encrypted (PKCS #8 with PBES2, RFC 8018). Blocks.
///
/// # Errors
///
/// The file has no key, or one that cannot be decrypted; the error names it.
pub fn private_key(path: &Path, password: Option<&str>) -> Result<PrivateKeyDer<'static>, TlsError> {
    let bytes = read(path)?;
    let text = String::from_utf8_lossy(&bytes);
    if text.contains("Proc-Type: 4,ENCRYPTED") {
        return Err(TlsError::UnknownEncryption { path: path.to_owned() });
    }
    if let Some(section) = encrypted_section(&text) {
        return decrypt(section, path, password);
    }
    PrivateKeyDer::from_pem_slice(&bytes).map_err(|problem| match problem {
        rustls::pki_types::pem::Error::NoItemsFound => TlsError::NoPrivateKey { path: path.to_owned() },
        problem => TlsError::Damaged { path: path.to_owned(), problem: problem.to_string() },
    })
}

/// Extracts the encrypted key's PEM section. Certificates may precede and follow it.
fn encrypted_section(text: &str) -> Option<&str> {
    let from_it = text.get(text.find("-----BEGIN ENCRYPTED PRIVATE KEY-----")?..)?;
    from_it.split_inclusive("-----END ENCRYPTED PRIVATE KEY-----").next()
}

fn decrypt(section: &str, path: &Path, password: Option<&str>) -> Result<PrivateKeyDer<'static>, TlsError> {
    let path = || path.to_owned();
    let password = password.ok_or_else(|| TlsError::NoPassword { path: path() })?;
    let (_, document) = Document::from_pem(section).map_err(|problem| TlsError::Damaged { path: path(), problem: problem.to_string() })?;
    let encrypted = EncryptedPrivateKeyInfoRef::try_from(document.as_bytes())
        .ok()
        .filter(|encrypted| encrypted.encryption_algorithm.pbes2().is_some())
        .ok_or_else(|| TlsError::UnknownEncryption { path: path() })?;
    let plain = encrypted.decrypt(password).map_err(|_| TlsError::WrongPassword { path: path() })?;
    Ok(PrivateKeyDer::Pkcs8(plain.as_bytes().to_vec().into()))
}

fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    std::fs::read(path).map_err(|source| TlsError::Unreadable { path: PathBuf::from(path), source })
}
