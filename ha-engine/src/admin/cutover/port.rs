//! Implements [`Disk`] for the local PostgreSQL.

use std::io::SeekFrom;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use dcs_core::model::Lsn;
use tokio::fs::File;
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _, AsyncWriteExt as _};

use crate::admin::Node;
use crate::admin::archiver;
use crate::admin::disk::{Converted, Data, Disk, Ledger, Work};
use crate::admin::local::login::Login;
use crate::cancel::Cancel;
use crate::types::operation::request::{Assessment, RecoveryTarget, Request};
use crate::types::operation::{Cutover, Digest, Identity, Restored};
use crate::types::page_format::PageFormat;

#[async_trait]
impl Disk for Node {
    fn ledger(&self) -> Ledger {
        Node::ledger(self)
    }

    async fn progress(&self) -> Option<String> {
        self.progress.describe().await
    }

    fn set_progress(&self, text: String) {
        self.progress.set_text(text);
    }

    fn clear_progress(&self) {
        self.progress.clear();
    }

    async fn classify(&self, cutover: Option<&Cutover>, work: Work<'_>) -> Result<Data> {
        Node::classify(self, cutover, work).await
    }

    async fn stopped_at(&self, work: Work<'_>) -> Result<Identity> {
        Node::stopped_at(self, work).await
    }

    async fn switch_points(&self, timeline: u32) -> Option<Vec<u64>> {
        Node::switch_points(self, timeline).await
    }

    async fn page_format(&self, work: Work<'_>) -> Result<PageFormat> {
        Node::page_format(self, work).await
    }

    async fn has_unlogged_tables(&self) -> bool {
        const UNLOGGED: &str = "SELECT relname FROM pg_class WHERE relpersistence = 'u' LIMIT 1";
        !Login::of(&self.postgres).names_in_all_databases(UNLOGGED).await.is_ok_and(|found| found.is_empty())
    }

    async fn former_data_path(&self, id: u64) -> PathBuf {
        Node::former_data_path(self, id).await
    }

    async fn assess(&self, request: &Request, members: Option<&[String]>, former_major: Option<u32>, work: Work<'_>) -> Assessment {
        Node::assess(self, request, members, former_major, work).await
    }

    async fn end_rehearsal(&self) -> Result<()> {
        Node::end_rehearsal(self).await
    }

    async fn begin(&self, id: u64) -> Result<()> {
        Node::begin(self, id).await
    }

    async fn restore(&self, id: u64, target: &RecoveryTarget, later: Option<Restored>, work: Work<'_>) -> Result<Vec<String>> {
        Node::restore(self, id, target, later, work).await
    }

    async fn rehearse_restore(&self, id: u64, work: Work<'_>) -> Result<Vec<String>> {
        Node::rehearse_restore(self, id, work).await
    }

    async fn final_record(&self) -> Option<Lsn> {
        Node::final_record(self).await
    }

    async fn prepare_conversion(&self, id: u64, to: u32, work: Work<'_>) -> Result<()> {
        let prepared = Node::prepare_conversion(self, id, to, work).await?;
        *self.prepared.lock().await = Some(prepared);
        Ok(())
    }

    async fn forget_conversion(&self) {
        *self.prepared.lock().await = None;
    }

    async fn await_wal_readers(&self, cancel: &Cancel) -> Result<()> {
        match self.prepared.lock().await.as_ref() {
            Some(prepared) => Node::await_wal_readers(self, prepared, cancel).await,
            None => self.await_archiver(archiver::OPTIONAL_WAIT_TIMEOUT).await.map(drop),
        }
    }

    async fn await_checkpoint_record(&self, checkpoint: Lsn) {
        Node::await_checkpoint_record(self, checkpoint).await;
    }

    async fn await_consumers(&self, cancel: &Cancel) -> Result<bool> {
        match self.prepared.lock().await.as_mut() {
            Some(prepared) => Node::await_consumers(self, prepared, cancel).await,
            None => Ok(false),
        }
    }

    async fn convert(&self, shutdown: &Identity, cancel: &Cancel) -> Result<Converted> {
        let prepared = self.prepared.lock().await;
        Node::convert(self, prepared.as_ref().context("nothing is prepared")?, shutdown, cancel).await
    }

    async fn read_bundle(&self, offset: u64, limit: u64) -> Result<Vec<u8>> {
        let mut file = File::open(self.places().await.bundle()).await?;
        file.seek(SeekFrom::Start(offset)).await?;
        let mut chunk = Vec::with_capacity(usize::try_from(limit)?);
        file.take(limit).read_to_end(&mut chunk).await?;
        Ok(chunk)
    }

    async fn write_bundle(&self, offset: u64, chunk: &[u8]) -> Result<()> {
        let mut file = File::options().create(true).write(true).truncate(offset == 0).open(self.places().await.bundle()).await?;
        file.seek(SeekFrom::Start(offset)).await?;
        file.write_all(chunk).await?;
        Ok(file.flush().await?)
    }

    async fn await_replay(&self, shutdown: &Identity, cancel: &Cancel) {
        Node::await_replay(self, shutdown, cancel).await
    }

    async fn verify_stop(&self, shutdown: &Identity, work: Work<'_>) -> Result<()> {
        Node::verify_stop(self, shutdown, work).await
    }

    async fn link(&self, shutdown: &Identity, to: u32, digest: Digest, work: Work<'_>) -> Result<()> {
        Node::link(self, shutdown, to, digest, work).await
    }

    async fn changed_tables(&self) -> Result<Option<String>> {
        Node::changed_tables(self).await
    }

    async fn install(&self) -> Result<()> {
        Node::install(self).await
    }

    async fn switch_archive(&self, from: u32, to: u32, work: Work<'_>) -> Result<()> {
        Node::switch_archive(self, from, to, work).await
    }

    async fn run_hook(&self, from: u32, to: u32, work: Work<'_>) -> Result<()> {
        Node::run_hook(self, from, to, work).await
    }

    async fn kill_leftovers(&self) -> Result<()> {
        Node::kill_leftovers(self).await
    }

    async fn undo(&self, system_id: Option<&str>, work: Work<'_>) -> Result<()> {
        Node::undo(self, system_id, work).await
    }

    async fn adopt(&self, cutover: Option<&Cutover>, work: Work<'_>) -> Result<()> {
        Node::adopt(self, cutover, work).await
    }

    async fn park(&self) -> Result<()> {
        Node::park(self).await
    }

    async fn set_aside(&self, id: u64) -> Result<()> {
        Node::set_aside(self, id).await
    }

    async fn supersede(&self, id: u64) -> Result<()> {
        Node::supersede(self, id).await
    }

    async fn remove_superseded(&self) -> Result<()> {
        Node::remove_superseded(self).await
    }

    async fn remove_slots(&self) -> Result<()> {
        Node::remove_slots(self).await
    }

    async fn present_slots(&self, names: Vec<String>) -> Vec<String> {
        Node::present_slots(self, names).await
    }

    async fn disable_subscriptions(&self) -> Option<String> {
        Node::disable_subscriptions(self).await
    }

    async fn analyze(&self, major: u32) -> Option<String> {
        Node::analyze(self, major).await
    }

    async fn clean_up(&self) -> Result<()> {
        Node::clean_up(self).await
    }
}
