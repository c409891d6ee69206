//! Compares and changes the recovery settings with which a standby follows its upstream.

use std::path::PathBuf;
use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::{Role, Timeline};

use crate::cancel::Cancel;
use crate::postgres::client::connection::{SqlError, text_array};
use crate::postgres::config::gucs;
use crate::postgres::config::recovery::{
    self, Comparison, Current, CurrentRecovery, LATEST, ReadConditions, Receiver, Recovery, TARGET_TIMELINE,
};
use crate::postgres::config::reload::SettingRow;
use crate::postgres::server::start::{Callback, Start};
use crate::postgres::{LocalPostgres, blocking};
use crate::types::server::{CallbackEvent, FollowPlan, RecoveryDiff, StartOutcome};

impl LocalPostgres {
    fn wanted_recovery(&self, plan: &FollowPlan, major: u32) -> Recovery {
        let settings = self.settings();
        let recovery_conf = self.cached().recovery_conf.clone();
        let mut recovery = Recovery::for_plan(plan, &settings.postgresql, &recovery_conf, settings.name.as_str(), major)
            .substituted(&self.cached().substitutes);
        if self.cached().lists_only_standbys == Some(true) {
            recovery.accept_standbys();
        }
        // The target changes only with a start.
        if let (Some(pinned), Some(target)) = (self.cached().pinned_timeline, recovery.settings.get_mut(TARGET_TIMELINE))
            && target == LATEST
        {
            *target = pinned.to_string();
        }
        recovery
    }

    pub(crate) async fn compare_recovery(&self, plan: &FollowPlan, deadline: Deadline) -> RecoveryDiff {
        let paths = self.paths();
        let signal = paths.standby_signal.clone();
        if !blocking(move || signal.is_file()).await {
            return RecoveryDiff::Restart;
        }
        let Some(major) = self.major().await else { return RecoveryDiff::Restart };
        let starting = self.server_state().is_starting();
        let (current, receiver) = if starting {
            (self.recovery_while_starting(major).await, None)
        } else {
            match self.current_recovery(deadline).await {
                Ok(current) => (Some(current), self.wal_receiver(deadline).await),
                Err(Unreadable::PostgresRestarted | Unreadable::Late) => return RecoveryDiff::None,
                Err(Unreadable::Unknown) => return RecoveryDiff::Restart,
            }
        };
        if let Some(target) = current.as_ref().and_then(Current::target_timeline) {
            self.cached().pinned_timeline = target.parse().ok().and_then(Timeline::known);
        }
        if plan.upstream.is_some() {
            self.cached().upstream.clone_from(&plan.upstream);
        }
        if self.has_outdated_target(plan.upstream.as_ref(), deadline).await {
            return RecoveryDiff::Restart;
        }
        self.survey_remote_hosts(plan, current.as_ref(), receiver.as_ref());
        // The caller may decide not to follow yet, so only writing the settings clears this flag.
        let is_newly_adopted = !starting && self.cached().reload_after_adoption;
        let wanted = self.wanted_recovery(plan, major);
        let compare = move || {
            recovery::diff(&Comparison {
                wanted: &wanted,
                current: current.as_ref(),
                receiver: receiver.as_ref(),
                major,
                is_newly_adopted,
                read_passfile: |path: &str| std::fs::read_to_string(path).ok(),
            })
        };
        blocking(compare).await
    }

    /// Returns the recovery settings that were written for a starting server, which cannot be queried. For an adopted server, which may be
    /// waiting for a node that no longer exists, they are read from its files.
    async fn recovery_while_starting(&self, major: u32) -> Option<Current> {
        let known = self.cached().current_recovery.clone();
        if let Some(known) = known {
            return Some(known.current);
        }
        let paths = self.paths();
        let mut rows = Vec::new();
        for name in ["primary_conninfo", "primary_slot_name"] {
            let needs_restart = gucs::recovery(major, name).is_some_and(|guc| guc.postmaster);
            rows.push(SettingRow {
                name: name.to_owned(),
                setting: self.configured_value(name).await?,
                unit: None,
                vartype: "string".to_owned(),
                context: if needs_restart { "postmaster" } else { "sighup" }.to_owned(),
                sourcefile: Some(paths.postgresql_conf.to_string_lossy().into_owned()),
            });
        }
        let current = Current::from_rows(&rows, &paths).ok()?;
        let conditions = self.recovery_cache_key(current.passfile().map(PathBuf::from)).await;
        self.cached().current_recovery = Some(CurrentRecovery { current: current.clone(), conditions });
        Some(current)
    }

    /// Returns the server's recovery settings. The cached values are read again if the files or the postmaster have changed.
    async fn current_recovery(&self, deadline: Deadline) -> Result<Current, Unreadable> {
        let known = self.cached().current_recovery.clone();
        let passfile = known.as_ref().and_then(|known| known.current.passfile().map(PathBuf::from));
        let conditions = self.recovery_cache_key(passfile).await;
        if let Some(known) = &known
            && known.conditions == conditions
        {
            return Ok(known.current.clone());
        }
        let (paths, began) = (self.paths(), tokio::time::Instant::now());
        let rows = match self.setting_rows(&recovery::compared_names(), deadline).await {
            Ok(rows) => rows,
            Err(error) if error.is_timeout(began.elapsed()) || error.is_cancelled() => return Err(Unreadable::Late),
            Err(error) => {
                tracing::debug!("recovery settings could not be read: {error}");
                let same_files =
                    known.is_some_and(|known| ReadConditions { postmaster: conditions.postmaster, ..known.conditions } == conditions);
                let lost = error.is_connection_problem();
                return Err(if same_files && lost { Unreadable::PostgresRestarted } else { Unreadable::Unknown });
            }
        };
        let current = Current::from_rows(&rows, &paths).map_err(|_| Unreadable::Unknown)?;
        // The values may name a different password file than the one that was checked.
        let conditions = self.recovery_cache_key(current.passfile().map(PathBuf::from)).await;
        self.cached().current_recovery = Some(CurrentRecovery { current: current.clone(), conditions });
        Ok(current)
    }

    async fn recovery_cache_key(&self, passfile: Option<PathBuf>) -> ReadConditions {
        let postmaster = self.postmaster().await.map(|process| process.started_at);
        let paths = self.paths();
        blocking(move || {
            let modified = |path: &std::path::Path| std::fs::metadata(path).and_then(|metadata| metadata.modified()).ok();
            ReadConditions {
                postgresql_conf: modified(&paths.postgresql_conf),
                auto_conf: modified(&paths.auto_conf),
                passfile: passfile.as_deref().and_then(modified),
                postmaster,
            }
        })
        .await
    }

    /// Returns the rows of `pg_settings` for `names`, which must be in lower case.
    pub(crate) async fn setting_rows(&self, names: &[String], deadline: Deadline) -> Result<Vec<SettingRow>, SqlError> {
        let sql = format!(
            "SELECT name, setting, unit, vartype, context, sourcefile FROM pg_catalog.pg_settings \
             WHERE pg_catalog.lower(name) = ANY({})",
            text_array(names)
        );
        let (rows, _) = self.heartbeat.query(&self.target(), &sql, deadline).await?;
        let row = |row: &crate::postgres::client::connection::Row| {
            let text = |column| row.text(column).unwrap_or_default().to_owned();
            SettingRow {
                name: text(0),
                setting: text(1),
                unit: row.text(2).map(str::to_owned),
                vartype: text(3),
                context: text(4),
                sourcefile: row.text(5).map(str::to_owned),
            }
        };
        Ok(rows.iter().map(row).collect())
    }

    /// Returns the slot and connection string of the WAL receiver, if one is running.
    async fn wal_receiver(&self, deadline: Deadline) -> Option<Receiver> {
        let sql = "SELECT slot_name, conninfo FROM pg_catalog.pg_stat_get_wal_receiver() WHERE pid IS NOT NULL";
        let (rows, _) = self.heartbeat.query(&self.target(), sql, deadline).await.ok()?;
        let row = rows.first()?;
        Some(Receiver { slot: row.text(0).map(str::to_owned), conninfo: row.text(1).map(str::to_owned) })
    }

    pub(crate) async fn follow_plan(
        &self,
        plan: &FollowPlan,
        reload_only: bool,
        timeout: Option<Duration>,
        cancel: &Cancel,
    ) -> StartOutcome {
        let Some(major) = self.major().await else {
            tracing::error!("cannot follow another node: the version of the data directory is unknown");
            return StartOutcome::Failed;
        };
        self.cached().upstream.clone_from(&plan.upstream);
        if let Err(error) = self.set_recovery(self.wanted_recovery(plan, major)).await {
            tracing::error!("recovery settings could not be written: {error}");
            return StartOutcome::Failed;
        }
        let role = self.role();
        let changes_role = self.cached().callback_called
            && (matches!(role, Role::Primary | Role::Demoted)
                || matches!((role, plan.role), (Role::StandbyLeader, Role::Replica) | (Role::Replica, Role::StandbyLeader)));
        if changes_role {
            self.cached().pending = crate::postgres::state::PendingCallback::Suppressed;
        }
        let start =
            |callback| Start { role: Some(plan.role), timeout, callback: if changes_role { Callback::KeepPending } else { callback } };
        if !reload_only {
            self.forget_synchronous_names();
        }
        let outcome = if self.postmaster().await.is_none() {
            self.pin_unarchived_wal().await;
            self.start_server(start(Callback::OnStart), cancel).await
        } else if reload_only {
            self.follow_by_reload(plan, changes_role, major).await
        } else {
            self.restart_server(start(Callback::OnRestart), cancel).await
        };
        if changes_role {
            self.notify(CallbackEvent::RoleChange);
        }
        outcome
    }

    async fn follow_by_reload(&self, plan: &FollowPlan, changes_role: bool, major: u32) -> StartOutcome {
        self.remove_unused_history_files().await;
        if let Err(error) = self.write_postgresql_conf(None).await {
            tracing::error!("postgresql.conf could not be written: {error}");
            return StartOutcome::Failed;
        }
        if !self.reload_server(!changes_role).await {
            return StartOutcome::Failed;
        }
        self.remember_written(major).await;
        // Update the role even without a role change callback, because a newly started agent assumes that a standby leader is a replica.
        self.state.send_if_modified(|local| std::mem::replace(&mut local.role, plan.role) != plan.role);
        StartOutcome::Running
    }

    /// Caches the written settings as current until the next change, because the server needs a moment to reload. If they are written
    /// before a start, they apply until the server can be queried.
    pub(crate) async fn remember_written(&self, major: u32) {
        self.cached().reload_after_adoption = false;
        let Some(recovery) = self.cached().recovery.clone() else { return };
        let passfile = self.settings().postgresql.pgpass.clone();
        let current = Current::as_written(&recovery, major, Some(&passfile));
        let conditions = self.recovery_cache_key(current.passfile().map(PathBuf::from)).await;
        self.cached().current_recovery = Some(CurrentRecovery { current, conditions });
    }
}

/// The reason why the current recovery settings could not be read.
enum Unreadable {
    /// The login or the query timed out, perhaps because this process was stalled. That is no reason to restart the server.
    Late,
    /// The connection was lost, and only the server's start time has changed, so the values are unchanged.
    PostgresRestarted,
    /// Any other failure.
    Unknown,
}
