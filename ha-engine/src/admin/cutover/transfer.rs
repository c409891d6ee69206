//! Transfers the new version's files from the primary to the standbys.
//!
//! Both sides are authenticated through the store, regardless of the REST API's own authentication: the record holds the hash of each
//! standby's token, and the hash of the files.

use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use serde_json::json;

use crate::admin::upgrade::bundle::digest_of;
use crate::admin::{Loaded, Operator, Refusal, until_cancelled};
use crate::cancel::Cancel;
use crate::types::operation::{Digest, Phase, Progress};

/// The maximum number of bytes in one response.
const CHUNK_SIZE: u64 = 8 << 20;

/// The timeout of one request, and the maximum number of attempts.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_ATTEMPTS: u32 = 3;

pub(super) fn new_token() -> Result<String> {
    let mut random = [0; 32];
    aws_lc_rs::rand::fill(&mut random).map_err(|_| anyhow!("the system has no random numbers"))?;
    Ok(digest_of(random.as_slice())?.sha256)
}

pub(super) fn hash(token: &str) -> Result<String> {
    Ok(digest_of(token.as_bytes())?.sha256)
}

impl Operator {
    /// Returns the chunk of the files that starts at `offset`, for the standby that holds `token`.
    ///
    /// # Errors
    ///
    /// No standby of a running upgrade has that token.
    pub async fn files(&self, token: &str, offset: u64) -> Result<Vec<u8>, Refusal> {
        let (loaded, holder) = (self.load().await?, Progress::Stopped(hash(token)?));
        let serving = loaded.record.active().filter(|operation| operation.phase == Phase::Installing && operation.coordinator == self.me());
        if !serving.is_some_and(|operation| operation.standbys().any(|(_, progress)| *progress == holder)) {
            return Err(Refusal::Denied);
        }
        Ok(self.disk.read_bundle(offset, CHUNK_SIZE).await?)
    }

    pub(super) async fn fetch(&self, loaded: &Loaded, token: &str, bundle: &Digest, cancel: &Cancel) -> Result<()> {
        let mut offset = 0;
        let mut failures = 0;
        while offset < bundle.bytes {
            let request =
                self.call(&loaded.operation()?.coordinator, loaded, "files", json!({"token": token, "offset": offset}), REQUEST_TIMEOUT);
            match until_cancelled(cancel, request).await? {
                Ok(chunk) => {
                    ensure!(!chunk.is_empty(), "the primary's files end early");
                    self.disk.write_bundle(offset, &chunk).await?;
                    (offset, failures) = (offset + chunk.len() as u64, 0);
                    self.disk.set_progress(format!("fetching the new files: {} of {} MiB", offset >> 20, bundle.bytes >> 20));
                }
                Err(error) => {
                    failures += 1;
                    ensure!(failures < MAX_ATTEMPTS, "cannot fetch the new files: {error}");
                    tokio::time::sleep(Duration::from_millis(200)).await;
                }
            }
        }
        Ok(())
    }
}
