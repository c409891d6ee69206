//! Stores the dynamic configuration in the backups and the archive.
//!
//! Each backup contains the agent's cache file. For later changes, the primary writes the document to a setting of `template0`, which
//! reaches the archive with the WAL and applies to no session. Every role can read that catalog, so the value is encrypted. The key is
//! derived from a random number in the control file, which all physical copies share.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, anyhow};
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::admin::Node;
use crate::admin::local::login::{Login, QUERY_TIMEOUT};
use crate::ports::postgres::PostgresStatus as _;
use crate::types::server::ControlData;

/// The name of the setting. The number at its end is the format version.
const SETTING: &str = "quorate.dynamic_configuration_1";

#[derive(Debug, PartialEq, Deserialize, Serialize)]
pub(in crate::admin) struct Saved {
    /// The Unix time at which the primary wrote the document.
    at_ms: i64,
    document: Map<String, Value>,
}

impl Node {
    pub(in crate::admin) async fn write_configuration(&self, document: &Map<String, Value>) -> Result<()> {
        let control = self.postgres.control_data(dcs_core::Deadline::after(QUERY_TIMEOUT)).await?;
        let saved = Saved { at_ms: self.postgres.clock.wall().as_millisecond(), document: document.clone() };
        let sql = format!("SET synchronous_commit = local; ALTER DATABASE template0 SET {SETTING} = '{}'", saved.seal(&key(&control)?)?);
        Login::of(&self.postgres).query(None, &sql).await.map(drop).context("cannot write the dynamic configuration to the WAL")
    }
}

/// Reads the dynamic configuration from the cache file of a restored backup. Blocks.
pub(in crate::admin) fn of_backup(data: &Path) -> Option<Map<String, Value>> {
    let document: Map<String, Value> = serde_json::from_slice(&fs::read(data.join("patroni.dynamic.json")).ok()?).ok()?;
    (!document.is_empty()).then_some(document)
}

impl Saved {
    /// Reads the saved configuration from the recovered server. A value that another cluster has encrypted counts as absent.
    pub(in crate::admin) async fn read(login: &Login, control: &ControlData) -> Result<Option<Self>> {
        let sql = "SELECT unnest(setconfig) FROM pg_db_role_setting JOIN pg_database d ON d.oid = setdatabase \
                   WHERE datname = 'template0' AND setrole = 0";
        let key = key(control)?;
        let settings = login.names(sql).await?;
        Ok(settings.iter().find_map(|setting| Self::open(setting.strip_prefix(SETTING)?.strip_prefix('=')?, &key)))
    }

    /// Returns the newer of this document and the `cached` document of a backup that began at `backup_start`.
    pub(in crate::admin) fn or_newer(self, cached: Option<Map<String, Value>>, backup_start: Timestamp) -> Map<String, Value> {
        cached.filter(|_| self.at_ms < backup_start.as_millisecond()).unwrap_or(self.document)
    }

    fn seal(&self, key: &LessSafeKey) -> Result<String> {
        let mut nonce = [0; NONCE_LEN];
        aws_lc_rs::rand::fill(&mut nonce).map_err(|_| anyhow!("the system has no random numbers"))?;
        let mut bytes = serde_json::to_vec(self)?;
        key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut bytes)
            .map_err(|_| anyhow!("cannot encrypt"))?;
        Ok(STANDARD.encode([&nonce[..], &bytes].concat()))
    }

    fn open(text: &str, key: &LessSafeKey) -> Option<Self> {
        let mut bytes = STANDARD.decode(text).ok()?;
        let (nonce, sealed) = bytes.split_first_chunk_mut::<NONCE_LEN>()?;
        serde_json::from_slice(key.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), sealed).ok()?).ok()
    }
}

fn key(control: &ControlData) -> Result<LessSafeKey> {
    derive_key(control.value("Mock authentication nonce").context("the control file has no authentication nonce")?)
}

fn derive_key(secret: &str) -> Result<LessSafeKey> {
    let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()), SETTING.as_bytes());
    UnboundKey::new(&AES_256_GCM, derived.as_ref()).map(LessSafeKey::new).map_err(|_| anyhow!("cannot derive a key"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn document(ttl: u32) -> Map<String, Value> {
        json!({"ttl": ttl}).as_object().unwrap().clone()
    }

    #[test]
    fn decryption_requires_same_key_and_intact_value() {
        let (saved, key) = (Saved { at_ms: 1, document: document(30) }, derive_key("a").unwrap());
        let sealed = saved.seal(&key).unwrap();
        assert_eq!(Saved::open(&sealed, &derive_key("b").unwrap()), None);
        assert!((0..sealed.len()).all(|length| Saved::open(&sealed[..length], &key).is_none()));
        assert_eq!(Saved::open(&sealed, &key), Some(saved));
    }

    #[test]
    fn newer_configuration_copy_is_used() {
        let backup_start = Timestamp::from_millisecond(5).unwrap();
        for (at_ms, cached, expected) in [(9, Some(40), 30), (1, Some(40), 40), (1, None, 30)] {
            assert_eq!(Saved { at_ms, document: document(30) }.or_newer(cached.map(document), backup_start), document(expected));
        }
    }
}
