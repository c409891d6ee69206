//! The ports of the backup tasks on a simulated machine.

use std::collections::BTreeSet;

use anyhow::{Context as _, Error, Result, ensure};
use async_trait::async_trait;
use serde_json::{Map, Value};

use super::{Content, Machine, SimulatedDisk};
use crate::admin::repository::catalogue::Catalogue;
use crate::admin::repository::catalogue::branch::{Branch, Position};
use crate::admin::repository::catalogue::rivals::{Ambiguous, LastCommits};
use crate::admin::repository::port::{Stanza, Tool};
use crate::settings::{CommandLine, Repository};

/// A simulated backup prints nothing, exits with its agent, and is never damaged.
#[async_trait]
impl Tool for SimulatedDisk {
    async fn back_up(&self, _: &CommandLine, _: bool) -> Result<()> {
        self.machine.back_up().await.map(drop).map_err(Error::msg)
    }

    async fn end_backup(&self) -> Result<()> {
        Ok(())
    }

    async fn is_archiving_off(&self) -> Result<bool> {
        Ok(false)
    }

    async fn bytes_moved_by_backup(&self) -> u64 {
        0
    }

    fn backup_progress(&self) -> Option<String> {
        None
    }

    fn clear_backup_progress(&self) {}

    async fn save_configuration(&self, _: &Map<String, Value>) -> Result<()> {
        Ok(())
    }

    async fn stanza<'a>(&'a self, repository: &Repository) -> Result<Box<dyn Stanza + 'a>> {
        Ok(Box::new(SimulatedStanza { machine: &*self.machine, repository: repository.clone() }))
    }

    async fn wal_position(&self) -> Result<Position> {
        let (origin, archived_until) = self.machine.wal_position().context("the primary does not respond")?;
        Ok(origin.position(archived_until))
    }

    fn damaged_backups(&self) -> BTreeSet<String> {
        BTreeSet::new()
    }

    async fn lack_of_space(&self, _: u64) -> Option<String> {
        None
    }
}

struct SimulatedStanza<'a> {
    machine: &'a dyn Machine,
    repository: Repository,
}

impl SimulatedStanza<'_> {
    async fn access(&self, mut access: impl FnMut(&mut Content) + Send) -> Result<()> {
        self.machine.reach_repository().await.map_err(Error::msg)?;
        self.machine.with_repository(&mut access);
        Ok(())
    }
}

#[async_trait]
impl Stanza for SimulatedStanza<'_> {
    fn repository(&self) -> &Repository {
        &self.repository
    }

    fn display_command(&self, args: &str) -> String {
        format!("pgbackrest {args}")
    }

    async fn catalogue(&self) -> Result<Catalogue> {
        let mut catalogue = Catalogue::default();
        self.access(|content| catalogue.clone_from(&content.catalogue)).await?;
        Ok(catalogue)
    }

    async fn latest_timeline(&self, own: &Branch<'_>) -> Result<Result<u32, Ambiguous>> {
        let suspects = own.catalogue.suspects(own.system);
        let commits: LastCommits = suspects.iter().filter_map(|suspect| Some((suspect.timeline, suspect.assumed_commit()?))).collect();
        Ok(own.catalogue.latest_timeline(own.system, &commits))
    }

    async fn ensure_writable(&self) -> Result<()> {
        self.access(|_| ()).await
    }

    async fn register(&self, action: &str) -> Result<()> {
        ensure!(action == "stanza-create", "a simulated stanza has only one system");
        let (origin, _) = self.machine.wal_position().context("the primary does not respond")?;
        self.access(|content| content.create_stanza(origin.system_id)).await
    }

    async fn back_up(&self, is_full: bool, annotations: &[(&str, String)]) -> Result<()> {
        let taken = self.machine.back_up().await.map_err(Error::msg)?;
        self.machine.with_repository(&mut |content| content.add_backup(&taken, is_full, annotations));
        Ok(())
    }

    async fn damaged_files(&self, _: &str) -> Vec<String> {
        Vec::new()
    }

    async fn record_damage(&self) -> Result<()> {
        Ok(())
    }

    async fn annotate(&self, label: &str, key: &str, value: &str) -> Result<()> {
        self.access(|content| content.annotate(label, key, value)).await
    }

    async fn delete(&self, label: &str) -> Result<()> {
        self.access(|content| content.delete(label)).await
    }

    async fn delete_old_wal(&self, _: usize) -> Result<()> {
        self.access(Content::delete_old_wal).await
    }
}
