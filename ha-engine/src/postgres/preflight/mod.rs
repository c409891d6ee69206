//! Checks with PostgreSQL and the operating system whether this server would start, could be promoted, and would serve its clients.

mod catalogs;
pub(crate) mod collations;
pub(crate) mod debian;
mod host;
mod programs;
pub(crate) mod stale_indexes;
pub(super) mod trial;
mod vet;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dcs_core::Deadline;
use dcs_core::model::{Role, ServerState};

pub(crate) use self::catalogs::LIBRARIES;
pub(crate) use self::programs::why_unusable;
use self::trial::{Failure, Trial};
use super::config::files::Paths;
use super::config::parameters::{self, Parameters, SyncNames};
use super::{LocalPostgres, blocking, locked, path_text, program_of};
use crate::settings::{EffectiveSettings, PostgresSettings, by_role};
use crate::types::preflight::{Fault, Preflight};

impl LocalPostgres {
    pub(super) async fn run_preflight(&self, deadline: Deadline) -> Preflight {
        let mut found = Preflight { rejected: self.cached().rejections(), ..Preflight::default() };
        let completed = deadline.bound("the preflight", self.inspect_node(&mut found, deadline)).await.is_ok();
        finalize(found, completed)
    }

    pub(super) async fn run_preview(&self, settings: &Arc<EffectiveSettings>, deadline: Deadline) -> Preflight {
        let mut found = Preflight::default();
        let work = async {
            self.inspect_programs(settings, &Parameters::default(), &mut found).await;
            self.inspect_installation(settings, &mut found).await;
            self.inspect_settings(&by_role::variants(settings), &mut found).await;
        };
        let completed = deadline.bound("the preview", work).await.is_ok();
        finalize(found, completed)
    }

    /// Finds out why the postmaster exited before it opened its port. The postmaster's own message went to the agent's standard error.
    pub(super) async fn explain_failed_start(&self) {
        let parameters = self.cached().parameters.clone();
        let repeat = async {
            let trial = Trial::of_installed(self.program("postgres"), self.paths(), &parameters).await?;
            trial.start(false).await?;
            trial.preload(&parameters).await?;
            trial.start(true).await
        };
        if let Err(Failure::Start(error)) = repeat.await {
            self.cached().start_error = Some(error);
        }
    }

    /// Tests this node's files, `parameters` and `libraries` with the `postgres` of another version, whose `initdb` has created `data`.
    pub(crate) async fn try_version(
        &self,
        postgres: PathBuf,
        parameters: &Parameters,
        data: &Path,
        libraries: &[String],
    ) -> Result<(), String> {
        let paths = self.paths();
        let files = [("hba_file", &paths.pg_hba), ("ident_file", &paths.pg_ident)].map(|(name, path)| (name, path_text(path)));
        let candidate: Parameters = files.iter().map(|(name, path)| (*name, path.as_str())).chain(parameters.iter()).collect();
        let tried = async {
            let trial = Trial::of_candidate(postgres, paths, &candidate).await?;
            trial.use_control_file_of(data).await?;
            trial.start(false).await?;
            let outcomes = [trial.preload(&candidate).await, trial.load_for_sessions(&quoted(libraries)).await];
            // An extension may fail only because of the trial's environment, so undecided results are ignored.
            outcomes.into_iter().filter(|outcome| !matches!(outcome, Err(Failure::Undecided(_)))).collect()
        };
        let tried: Result<(), Failure> = tried.await;
        tried.map_err(|(Failure::Start(error) | Failure::Sessions(error) | Failure::Undecided(error))| error)
    }

    async fn inspect_node(&self, found: &mut Preflight, deadline: Deadline) {
        let (configured, parameters) = (Arc::clone(&locked(&self.configured)), self.cached().parameters.clone());
        let (mut values, mut libraries) = (parameters.clone(), BTreeSet::new());
        if self.server_state() != ServerState::Running {
            found.faults.extend(self.cached().start_error.clone().map(|error| (Fault::Start, error)));
        } else {
            match self.query_catalogs(&mut values, found, deadline.at_most(deadline.remaining() * 2 / 3)).await {
                Ok(needed) => libraries = needed,
                Err(error) => found.unchecked.push(format!("its access rules, libraries, collations and slots: {error}")),
            }
        }
        self.inspect_programs(&configured, &values, found).await;
        if self.role() == Role::Uninitialized || self.server_state() == ServerState::CreatingReplica {
            return found.unchecked.push("whether it would start, because it has no data yet".to_owned());
        }
        if let Some(major) = self.major().await {
            let settings = self.settings();
            let stale = blocking(move || debian::stale_clusters(&settings.postgresql, major / 10_000)).await;
            found.faults.extend(stale.iter().map(|cluster| (Fault::StaleCluster, cluster.warning())));
        }
        let trial = Trial::of_installed(self.program("postgres"), self.paths(), &parameters).await;
        if let Ok(trial) = &trial {
            trial.add_memory_size(&mut values).await;
        }
        let (settings, known) = (self.settings(), values.clone());
        let on_host = blocking(move || {
            let others = host::start_faults(&settings.postgresql.data_dir, &known).into_iter().map(|error| (Fault::Start, error));
            host::write_faults(&settings.postgresql, &known).into_iter().chain(others).collect::<Vec<_>>()
        });
        found.faults.extend(on_host.await);
        let tried = async {
            let trial = trial?;
            let started = trial.start(false).await?;
            found.unchecked.extend(started.has_encrypted_key.then(|| "its TLS settings, because the key is encrypted".to_owned()));
            found.faults.extend(started.ident_error.map(|error| (Fault::Sessions, error)));
            record_outcome(found, "its preloaded libraries", trial.preload(&values).await);
            record_outcome(found, "the libraries of its extensions", trial.load_for_sessions(&quoted(&libraries)).await);
            Ok(())
        };
        let tried = tried.await;
        record_outcome(found, "whether it would start", tried);
        let mut other_roles = by_role::variants(&configured);
        other_roles.retain(|settings| settings.postgresql != self.settings().postgresql);
        self.inspect_settings(&other_roles, found).await;
    }

    /// Checks the programs and the parameter names of every role. `values` are the parameters in the configuration files, if known.
    async fn inspect_programs(&self, configured: &Arc<EffectiveSettings>, values: &Parameters, found: &mut Preflight) {
        let (version, present) = (self.known_version().await, self.settings());
        for settings in by_role::variants(configured) {
            let assembled = parameters::assemble(&settings, version, &SyncNames::Configured);
            if let Some(version) = version {
                found.uncatalogued.extend(self.uncatalogued(version, &assembled.parameters).await);
            }
            // `ALTER SYSTEM` overrides the parameters of the current role.
            let is_new = |(name, value): &(&str, &str)| {
                !values.contains(name) || present.postgresql.parameters.get(*name).is_none_or(|present| present != value)
            };
            let recovery = assembled.recovery_conf.iter().map(|(name, value)| (name.as_str(), value.as_str()));
            let values: Parameters = values.iter().chain(assembled.parameters.iter().filter(is_new)).chain(recovery).collect();
            let checked = blocking(move || programs::check(&settings, &values)).await;
            found.faults.extend(checked.faults);
            found.unchecked.extend(checked.unchecked);
        }
    }

    /// Tests the programs and files of `settings` if they differ from those in use. The agent cannot fall back to a working value for them.
    async fn inspect_installation(&self, settings: &Arc<EffectiveSettings>, found: &mut Preflight) {
        let locations = |settings: &PostgresSettings| {
            let Paths { data_dir, postgresql_conf, .. } = Paths::new(settings);
            (program_of(settings, "postgres"), data_dir, postgresql_conf, settings.pgpass.clone())
        };
        if locations(&settings.postgresql) == locations(&self.settings().postgresql) || self.major().await.is_none() {
            return;
        }
        let (proposed, parameters) = (&settings.postgresql, self.cached().parameters.clone());
        let (shared, values) = (Arc::clone(settings), parameters.clone());
        let on_host = blocking(move || match &shared.postgresql.data_dir {
            path if path.join("PG_VERSION").exists() => host::write_faults(&shared.postgresql, &values),
            path => vec![(Fault::Start, format!("`postgresql.data_dir` is {}, which contains no database cluster", path.display()))],
        });
        found.faults.extend(on_host.await);
        let tried =
            async { Trial::of_installed(program_of(proposed, "postgres"), Paths::new(proposed), &parameters).await?.start(false).await };
        record_outcome(found, "whether it would start", tried.await.map(drop));
    }

    async fn inspect_settings(&self, roles: &[Arc<EffectiveSettings>], found: &mut Preflight) {
        for settings in roles {
            let (substitutes, undecided_reason) = self.find_substitutes(settings).await;
            found.rejected.extend(substitutes.into_iter().map(|substitute| substitute.rejection));
            found.unchecked.extend(undecided_reason.map(|reason| format!("whether PostgreSQL accepts the settings: {reason}")));
        }
    }
}

fn quoted<'a>(libraries: impl IntoIterator<Item = &'a String>) -> Vec<String> {
    libraries.into_iter().map(|path| postgres_protocol::escape::escape_identifier(path)).collect()
}

fn record_outcome(found: &mut Preflight, subject: &str, outcome: Result<(), Failure>) {
    match outcome {
        Ok(()) => {}
        Err(Failure::Start(error)) => found.faults.push((Fault::Start, error)),
        Err(Failure::Sessions(error)) => found.faults.push((Fault::Sessions, error)),
        Err(Failure::Undecided(reason)) => found.unchecked.push(format!("{subject}: {reason}")),
    }
}

/// Finalizes the result: records a timeout, and removes the duplicates that several roles have reported.
fn finalize(mut found: Preflight, completed: bool) -> Preflight {
    found.unchecked.extend((!completed).then(|| "whether it would start: the trial did not finish in time".to_owned()));
    // A rejected command is never installed, so it is not also reported as a fault.
    found.faults.retain(|(fault, error)| *fault == Fault::Start || found.rejected.iter().all(|rejection| rejection.error != *error));
    found.faults = BTreeSet::from_iter(found.faults).into_iter().collect();
    found.unchecked = BTreeSet::from_iter(found.unchecked).into_iter().collect();
    let mut seen = BTreeSet::new();
    found.rejected.retain(|rejection| seen.insert(rejection.setting.clone()));
    found
}
