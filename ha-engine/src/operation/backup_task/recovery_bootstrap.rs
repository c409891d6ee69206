//! Creates a cluster from the backup of a lost one, as `quorate.recovery` describes it.
//!
//! The data directory stays empty until the recovered data are verified. The HA rules then adopt them like any existing database. No node
//! of such a cluster has a `bootstrap` section, so a failure never leads to an empty database.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use dcs_core::model::{ClusterView, Lsn, Role, Status};
use serde_json::{Map, Value};
use tokio::time::sleep;

use super::{due, inherited};
use crate::cancel::Cancel;
use crate::decide::journal::{Record, Rule};
use crate::decide::slots::configured_logical_slots;
use crate::operation::disk::Work;
use crate::operation::local::{Node, Unreachable};
use crate::operation::{Operator, until_cancelled};
use crate::postgres::locked;
use crate::settings::{Membership, OperationSettings, RecoverySettings};
use crate::types::credentials::without_credentials;
use crate::types::zoned_time::in_utc_with_age;

/// How long the engine gets to apply the recovered configuration.
const NEW_CONFIGURATION: Duration = Duration::from_secs(60);

/// How far the creation of a cluster from a backup has come.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[doc(hidden)]
pub enum RecoveryState {
    /// The store still describes a cluster.
    Blocked,
    /// With what it is doing.
    Running(String),
    /// With the error. The agent tries again after a backoff.
    Failed(String),
}

/// What the store allows a node without data to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Recover,
    /// The members with the data may only be down. They would be rewound to the older state of the backup.
    Wait,
    /// The node is cloned as usual.
    ClusterExists,
}

fn verdict(view: &ClusterView) -> Verdict {
    if !view.is_unlocked() {
        return Verdict::ClusterExists;
    }
    let has_member_with_data = view.members.iter().any(|member| member.record.role().is_some_and(|role| role != Role::Uninitialized));
    if view.initialize.is_some() || has_member_with_data { Verdict::Wait } else { Verdict::Recover }
}

impl Operator {
    /// `None` unless this node is creating the cluster from a backup.
    #[doc(hidden)]
    pub async fn recovery_state(&self) -> Option<RecoveryState> {
        let state = locked(&self.recovery).clone()?;
        match state {
            RecoveryState::Running(phase) => Some(RecoveryState::Running(self.disk.progress().await.unwrap_or(phase))),
            other => Some(other),
        }
    }

    /// Returns when this node has data, the cluster has a leader, or nothing is to be recovered.
    pub(in crate::operation) async fn create_from_backup(&self, node: &Node) {
        let stop = self.stop.token();
        let mut failures = 0;
        while let Err(error) = self.try_to_create(node, &stop).await {
            if stop.is_cancelled() {
                break;
            }
            // An attempt on an unchanged repository only reads its catalogue.
            let is_unreachable = error.is::<Unreachable>();
            failures += 1;
            let pause = due::backoff(if is_unreachable { 1 } else { failures });
            let error = without_credentials(&format!("{error:#}"));
            let state = Some(RecoveryState::Failed(error.clone()));
            if !is_unreachable {
                tracing::error!("cannot create the cluster from its backup, trying again in {} s: {error}", pause.as_secs());
            } else if *locked(&self.recovery) != state {
                tracing::error!("cannot create the cluster from its backup, waiting for a change of the repository: {error}");
            }
            *locked(&self.recovery) = state;
            let _ = until_cancelled(&stop, tokio::time::timeout(pause, self.until_reloaded())).await;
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
        // The backup lacks every commit since the first recovery.
        if self.host.membership().await != Membership::Unrecorded {
            return Ok(());
        }
        if !node.is_empty().await? || until_cancelled(stop, self.await_verdict()).await?? == Verdict::ClusterExists {
            return Ok(());
        }
        // The former error stays visible until there is a new result.
        locked(&self.recovery).take_if(|state| *state == RecoveryState::Blocked);
        locked(&self.recovery).get_or_insert(RecoveryState::Running("starting".to_owned()));
        let target = recovery.target_time.as_ref().and_then(|time| time.parse().ok());
        let target = target.map(|time| format!(", up to {}", in_utc_with_age(time, self.engine.clock.wall())));
        tracing::info!("creating the cluster from a backup{}", target.unwrap_or_default());
        let outcome = self.recover_and_install(node, recovery, &settings, stop).await;
        self.publish_ledger();
        // The next attempt keeps the files that are unchanged.
        if outcome.is_err() && recovery.source.is_some() {
            return outcome.and(node.end_attempt().await);
        }
        outcome.and(node.discard_recovered().await)
    }

    /// Waits until the store shows no former cluster, or a leader.
    async fn await_verdict(&self) -> Result<Verdict> {
        let mut cycles = self.engine.subscribe();
        loop {
            let found = cycles.borrow_and_update().view.as_deref().map(verdict);
            match found {
                Some(Verdict::Wait) => *locked(&self.recovery) = Some(RecoveryState::Blocked),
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

        // The recovery may have taken hours.
        ensure!(verdict(&self.load().await?.view) == Verdict::Recover, "another member has created the cluster meanwhile");
        until_cancelled(stop, self.describe_new_cluster(&document, lost_slots)).await??;
        self.suspend(stop).await?;
        node.install_recovered().await?;
        self.disk.adopt(None, work).await?;
        self.tell_engine(|gate| gate.has_new_data = true);
        for note in notes.into_iter().chain(changes) {
            let what = format!("recovery from the backup: {note}");
            tracing::info!("{what}");
            self.engine.note(Record::new(Rule::Effect, what).fact("code", "recovery"));
        }
        Ok(())
    }

    /// Position 0 marks a logical slot as lost, so that the leader does not create it again. Its consumer may be ahead of the data.
    async fn describe_new_cluster(&self, document: &Map<String, Value>, lost_slots: BTreeMap<String, Lsn>) -> Result<()> {
        if !lost_slots.is_empty() {
            let status = Status { slots: Some(lost_slots), ..Status::default() };
            self.engine.dcs.write_status(&status, false, self.deadline()).await?;
        }
        self.engine.dcs.set_config(document, None, self.deadline()).await?;
        self.engine.wake();
        let mut cycles = self.engine.subscribe();
        let applied = async { cycles.wait_for(|snapshot| snapshot.settings.global.document == *document).await.map(drop) };
        Ok(tokio::time::timeout(NEW_CONFIGURATION, applied).await.context("the agent has not applied the backup's configuration")??)
    }
}

#[cfg(test)]
mod tests {
    use dcs_core::codec::{RawValue, decode_view};
    use dcs_core::keys::Key;
    use dcs_core::model::Revision;

    use super::*;

    #[test]
    fn only_a_store_without_a_cluster_allows_a_recovery() {
        let empty = ("members/a", r#"{"role": "uninitialized", "state": "stopped"}"#);
        let revision = Revision::from(1_i64);
        for (other, expected) in [
            (("config", "{}"), Verdict::Recover),
            (("initialize", "7"), Verdict::Wait),
            (("initialize", ""), Verdict::Wait),
            (("members/b", r#"{"role": "replica", "state": "stopped"}"#), Verdict::Wait),
            (("leader", "b"), Verdict::ClusterExists),
        ] {
            let keys = [empty, other]
                .map(|(key, text)| (Key::parse(key).unwrap(), RawValue { bytes: text.as_bytes(), revision: &revision, handle: None }));
            assert_eq!(verdict(&decode_view(keys)), expected, "{other:?}");
        }
    }
}
