//! Creates a cluster from the backup of a lost cluster, as configured in `quorate.recovery`.
//!
//! The data directory stays empty until the recovered data is verified. The HA rules then adopt it like any existing database. No node of
//! such a cluster has a `bootstrap` section, so a failure never leads to an empty database.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use dcs_core::model::{ClusterView, Lsn, Role, Status};
use serde_json::{Map, Value};
use tokio::time::sleep;

use super::{due, inherited};
use crate::admin::Node;
use crate::admin::disk::Work;
use crate::admin::restore::recovery::choice::Unreachable;
use crate::admin::{Operator, until_cancelled};
use crate::cancel::Cancel;
use crate::decide::journal::{Record, Rule};
use crate::decide::slots::configured_logical_slots;
use crate::postgres::locked;
use crate::settings::{Membership, OperationSettings, RecoverySettings};
use crate::types::credentials::without_credentials;
use crate::types::zoned_time::in_utc_with_age;

/// How long the engine may take to apply the recovered configuration.
const CONFIG_APPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// The progress of creating a cluster from a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[doc(hidden)]
pub enum RecoveryState {
    /// The recovery waits, because the store still describes a cluster.
    Blocked,
    /// The recovery is running. Contains the current activity.
    Running(String),
    /// The last attempt failed with this error. The agent retries after a backoff.
    Failed(String),
}

/// The action that a node without data may take, given the content of the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Decision {
    Recover,
    /// The members with the data may only be temporarily down. A recovery would rewind them to the older state of the backup.
    Wait,
    /// The node is cloned as usual.
    ClusterExists,
}

fn decide(view: &ClusterView) -> Decision {
    if !view.is_unlocked() {
        return Decision::ClusterExists;
    }
    let has_member_with_data = view.members.iter().any(|member| member.record.role().is_some_and(|role| role != Role::Uninitialized));
    if view.initialize.is_some() || has_member_with_data { Decision::Wait } else { Decision::Recover }
}

impl Operator {
    /// Returns the state of the recovery, or `None` unless this node is creating the cluster from a backup.
    #[doc(hidden)]
    pub async fn recovery_state(&self) -> Option<RecoveryState> {
        let state = locked(&self.recovery).clone()?;
        match state {
            RecoveryState::Running(phase) => Some(RecoveryState::Running(self.disk.progress().await.unwrap_or(phase))),
            other => Some(other),
        }
    }

    /// Retries the recovery until this node has data, the cluster has a leader, or there is nothing to recover.
    pub(in crate::admin) async fn create_from_backup(&self, node: &Node) {
        let stop = self.stop.token();
        let mut failures = 0;
        while let Err(error) = self.try_to_create(node, &stop).await {
            if stop.is_cancelled() {
                break;
            }
            // An unreachable target needs no growing backoff: while the repository is unchanged, an attempt only reads the catalogue.
            let is_unreachable = error.is::<Unreachable>();
            failures += 1;
            let delay = due::backoff(if is_unreachable { 1 } else { failures });
            let error = without_credentials(&format!("{error:#}"));
            let state = Some(RecoveryState::Failed(error.clone()));
            if !is_unreachable {
                tracing::error!("cannot create the cluster from its backup, trying again in {} s: {error}", delay.as_secs());
            } else if *locked(&self.recovery) != state {
                tracing::error!("cannot create the cluster from its backup, waiting for a change of the repository: {error}");
            }
            *locked(&self.recovery) = state;
            let _ = until_cancelled(&stop, tokio::time::timeout(delay, self.until_reloaded())).await;
        }
        if !stop.is_cancelled() {
            super::log(node.discard_attempt().await);
        }
        *locked(&self.recovery) = None;
    }

    async fn until_reloaded(&self) {
        let settings = self.host.settings();
        while self.host.settings() == settings {
            sleep(Duration::from_secs(1)).await;
        }
    }

    async fn try_to_create(&self, node: &Node, stop: &Cancel) -> Result<()> {
        let settings = self.host.settings();
        let Some(recovery) = &settings.recovery else { return Ok(()) };
        // A node that has been a member must not recover again: the backup lacks every commit since the first recovery.
        if self.host.membership().await != Membership::Unrecorded {
            return Ok(());
        }
        if !node.is_empty().await? || until_cancelled(stop, self.await_decision()).await?? == Decision::ClusterExists {
            return Ok(());
        }
        // The previous error stays visible until there is a new result.
        locked(&self.recovery).take_if(|state| *state == RecoveryState::Blocked);
        locked(&self.recovery).get_or_insert(RecoveryState::Running("starting".to_owned()));
        let target = recovery.target_time.as_ref().and_then(|time| time.parse().ok());
        let target = target.map(|time| format!(", up to {}", in_utc_with_age(time, self.engine.clock.wall())));
        tracing::info!("creating the cluster from a backup{}", target.unwrap_or_default());
        let outcome = self.recover_and_install(node, recovery, &settings, stop).await;
        self.publish_ledger();
        // Keep the restored files, so that the next attempt can reuse the unchanged ones.
        if outcome.is_err() && recovery.source.is_some() {
            return outcome.and(node.end_attempt().await);
        }
        outcome.and(node.discard_recovered().await)
    }

    /// Waits until the store has no trace of a former cluster, or has a leader.
    async fn await_decision(&self) -> Result<Decision> {
        let mut cycles = self.engine.subscribe();
        loop {
            let found = cycles.borrow_and_update().view.as_deref().map(decide);
            match found {
                Some(Decision::Wait) => *locked(&self.recovery) = Some(RecoveryState::Blocked),
                Some(found) => return Ok(found),
                None => {}
            }
            cycles.changed().await?;
        }
    }

    async fn recover_and_install(
        &self,
        node: &Node,
        recovery: &RecoverySettings,
        settings: &OperationSettings,
        stop: &Cancel,
    ) -> Result<()> {
        let work = Work { settings, cancel: stop };
        let adapt = |former| inherited::adapt(former, recovery, settings.takes_backups());
        let preview =
            |former| self.host.preview(&adapt(former).0).map_err(anyhow::Error::msg).context("the backup's configuration is unusable");
        let (former, notes) = node.recover_lost_cluster(recovery, &preview, work).await?;
        let lost_slots = configured_logical_slots(&preview(former.clone())?.global).map(|name| (name.clone(), Lsn::ZERO)).collect();
        let (document, changes) = adapt(former);

        // Check the store again, because the recovery may have taken hours.
        ensure!(decide(&self.load().await?.view) == Decision::Recover, "another member has created the cluster meanwhile");
        until_cancelled(stop, self.write_new_cluster_keys(&document, lost_slots)).await??;
        self.suspend(stop).await?;
        node.install_recovered().await?;
        self.disk.adopt(None, work).await?;
        self.update_gate(|gate| gate.has_new_data = true);
        for note in notes.into_iter().chain(changes) {
            let message = format!("recovery from the backup: {note}");
            tracing::info!("{message}");
            self.engine.note(Record::new(Rule::Effect, message).fact("code", "recovery"));
        }
        Ok(())
    }

    /// Writes the configuration and the lost slots to the store, and waits until the engine has applied the configuration. Position 0 marks
    /// a logical slot as lost, so that the leader does not recreate it: its consumer may be ahead of the data.
    async fn write_new_cluster_keys(&self, document: &Map<String, Value>, lost_slots: BTreeMap<String, Lsn>) -> Result<()> {
        if !lost_slots.is_empty() {
            let status = Status { slots: Some(lost_slots), ..Status::default() };
            self.engine.dcs.write_status(&status, false, self.deadline()).await?;
        }
        self.engine.dcs.set_config(document, None, self.deadline()).await?;
        self.engine.wake();
        let mut cycles = self.engine.subscribe();
        let applied = async { cycles.wait_for(|snapshot| snapshot.settings.global.document == *document).await.map(drop) };
        Ok(tokio::time::timeout(CONFIG_APPLY_TIMEOUT, applied).await.context("the agent has not applied the backup's configuration")??)
    }
}

#[cfg(test)]
mod tests {
    use dcs_core::codec::{RawValue, decode_view};
    use dcs_core::keys::Key;
    use dcs_core::model::Revision;

    use super::*;

    #[test]
    fn recovery_requires_store_without_cluster() {
        let empty = ("members/a", r#"{"role": "uninitialized", "state": "stopped"}"#);
        let revision = Revision::from(1_i64);
        for (other, expected) in [
            (("config", "{}"), Decision::Recover),
            (("initialize", "7"), Decision::Wait),
            (("initialize", ""), Decision::Wait),
            (("members/b", r#"{"role": "replica", "state": "stopped"}"#), Decision::Wait),
            (("leader", "b"), Decision::ClusterExists),
        ] {
            let keys = [empty, other]
                .map(|(key, text)| (Key::parse(key).unwrap(), RawValue { bytes: text.as_bytes(), revision: &revision, handle: None }));
            assert_eq!(decide(&decode_view(keys)), expected, "{other:?}");
        }
    }
}
