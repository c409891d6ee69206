//! Keeps derived password keys on disk, so that a short-lived program need not derive them at each start.
//!
//! An entry is encrypted and authenticated with a secret that depends on the password and on the TLS private key. Without that private
//! key it is no credential, gives no fast test of a guessed password, and cannot be forged. Settings without TLS have no such second
//! secret, and are never cached.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hmac;

use super::proof::{self, DerivedKey, ProofKey};

static DIRECTORY: OnceLock<PathBuf> = OnceLock::new();

/// The nonce, the key and the authentication tag.
const ENTRY_LENGTH: usize = NONCE_LEN + proof::LENGTH + 16;

/// Has this process keep the keys that it derives in `directory`. Only the first call counts.
#[doc(hidden)]
pub fn cache_keys_in(directory: PathBuf) {
    DIRECTORY.get_or_init(|| directory);
}

/// The key for `password`. `private_key` is the file of the TLS private key, if there is one. Blocks.
pub(super) fn proof_key(password: &str, private_key: Option<&Path>) -> ProofKey {
    let entry = DIRECTORY.get().zip(private_key).and_then(|(directory, private_key)| Entry::of(directory, password, private_key));
    ProofKey::new(&match entry {
        Some(entry) => entry.load_or_derive(|| proof::derive(password)),
        None => proof::derive(password),
    })
}

/// The cache file of one password and one private key.
struct Entry {
    path: PathBuf,
    cipher: LessSafeKey,
}

impl Entry {
    fn of(directory: &Path, password: &str, private_key: &Path) -> Option<Self> {
        let private_key = dcs_core::tls::private_key(private_key, None).ok()?;
        let secret = hmac::Key::new(hmac::HMAC_SHA256, private_key.secret_der());
        // The salt names the version of the derivation.
        let secret_for = |purpose: &[u8]| hmac::sign(&secret, &[purpose, proof::SALT, password.as_bytes()].concat());
        let name = u128::from_be_bytes(*secret_for(b"file name:").as_ref().first_chunk()?);
        let cipher = UnboundKey::new(&AES_256_GCM, secret_for(b"encryption:").as_ref()).ok()?;
        Some(Self { path: directory.join(format!("raft-{name:032x}")), cipher: LessSafeKey::new(cipher) })
    }

    fn load_or_derive(&self, derive: impl FnOnce() -> DerivedKey) -> DerivedKey {
        if let Some(key) = self.load() {
            return key;
        }
        let key = derive();
        if let Err(error) = self.store(&key) {
            tracing::debug!("cannot cache the Raft key in {}: {error}", self.path.display());
        }
        key
    }

    fn load(&self) -> Option<DerivedKey> {
        // Opening a FIFO would block.
        fs::metadata(&self.path).ok().filter(fs::Metadata::is_file)?;
        let mut content = [0; ENTRY_LENGTH];
        File::open(&self.path).ok()?.read_exact(&mut content).ok()?;
        let (nonce, sealed) = content.split_first_chunk_mut()?;
        let key = self.cipher.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), sealed).ok()?;
        key.first_chunk().copied()
    }

    /// A concurrent reader may see a partial file. That fails authentication, so it only costs a derivation.
    fn store(&self, key: &DerivedKey) -> io::Result<()> {
        let mut nonce = [0; NONCE_LEN];
        aws_lc_rs::rand::fill(&mut nonce).map_err(io::Error::other)?;
        let mut sealed = key.to_vec();
        self.cipher.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut sealed).map_err(io::Error::other)?;
        if let Some(directory) = self.path.parent() {
            DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        }
        // Removing a damaged entry first means that no link in its place is followed.
        let _ = fs::remove_file(&self.path);
        OpenOptions::new().write(true).create_new(true).mode(0o600).open(&self.path)?.write_all(&[&nonce[..], &sealed].concat())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    const KEY: DerivedKey = [7; proof::LENGTH];
    const OTHER_KEY: DerivedKey = [8; proof::LENGTH];

    /// The entry for `password` and the private key `holder`, which is generated on first use.
    fn entry(directory: &Path, password: &str, holder: &str) -> Entry {
        let private_key = directory.join(holder);
        if !private_key.exists() {
            fs::write(&private_key, rcgen::KeyPair::generate().unwrap().serialize_pem()).unwrap();
        }
        Entry::of(&directory.join("cache"), password, &private_key).unwrap()
    }

    #[test]
    fn key_is_derived_once_and_stored_encrypted() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(entry(directory.path(), "secret", "admin").load_or_derive(|| KEY), KEY);
        let again = entry(directory.path(), "secret", "admin");
        assert_eq!(again.load_or_derive(|| OTHER_KEY), KEY);
        assert!(!fs::read(&again.path).unwrap().windows(KEY.len()).any(|bytes| bytes == KEY));
        assert_eq!(fs::metadata(&again.path).unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn entry_needs_the_password_and_the_private_key() {
        let directory = tempfile::tempdir().unwrap();
        let own = entry(directory.path(), "secret", "admin");
        own.load_or_derive(|| KEY);
        for (password, holder) in [("rotated", "admin"), ("secret", "another")] {
            let other = entry(directory.path(), password, holder);
            fs::copy(&own.path, &other.path).unwrap();
            assert_eq!(other.load(), None, "{password}, {holder}");
        }
    }

    #[test]
    fn damaged_or_unwritable_cache_only_costs_a_derivation() {
        let directory = tempfile::tempdir().unwrap();
        let entry = entry(directory.path(), "secret", "admin");
        fs::write(directory.path().join("cache"), "not a directory").unwrap();
        assert_eq!(entry.load_or_derive(|| OTHER_KEY), OTHER_KEY);
        fs::remove_file(directory.path().join("cache")).unwrap();
        entry.load_or_derive(|| OTHER_KEY);
        for damage in [&[][..], &[0; ENTRY_LENGTH]] {
            fs::write(&entry.path, damage).unwrap();
            assert_eq!((entry.load_or_derive(|| KEY), entry.load()), (KEY, Some(KEY)));
        }
    }
}
