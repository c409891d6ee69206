//! Tests new settings before they are installed. The installed files record the last working values, so those values survive restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::Deadline;

use super::trial::{Failure, HBA, IDENT, INCLUDE, Trial};
use super::{host, programs};
use crate::postgres::config::files::Paths;
use crate::postgres::config::parameters::{self, Assembled, Parameters, Substitute, SyncNames};
use crate::postgres::config::{gucs, hba, render};
use crate::postgres::state::AccessFiles;
use crate::postgres::{LocalPostgres, blocking, path_text, program_of};
use crate::settings::{EffectiveSettings, SyncMode, by_role};
use crate::types::preflight::Rejection;

/// Timeout for testing settings. Settings that are still undecided after it are installed.
const VET_TIMEOUT: Duration = Duration::from_secs(15);

/// Parameters that the agent derives. Their installed values are no fallback, because a copied file has those of another node.
const DERIVED: [&str; 5] = ["cluster_name", "listen_addresses", "port", "hot_standby", "hot_standby_feedback"];

impl LocalPostgres {
    /// Tests the `settings` of one role, and records the values that must not be installed. Returns whether that list has changed.
    ///
    /// A new cluster has no working values to fall back to: the access rules of `initdb` must not replace the configured ones.
    pub(crate) async fn vet(&self, settings: &Arc<EffectiveSettings>) -> bool {
        if self.cached().stage.is_bootstrap() || self.major().await.is_none() {
            return !std::mem::take(&mut self.cached().substitutes).is_empty();
        }
        let found = Deadline::after(VET_TIMEOUT).bound("the trial start", self.find_substitutes(settings)).await;
        let (mut found, undecided_reason) = found.unwrap_or_else(|late| (Vec::new(), Some(late.to_string())));
        if let Some(reason) = undecided_reason {
            tracing::warn!("installing settings that could not be tried in full: {reason}");
            let mut known = self.cached().substitutes.clone();
            known
                .retain(|known| is_configured(known, settings) && found.iter().all(|new| new.rejection.setting != known.rejection.setting));
            found.extend(known);
        }
        let role = by_role::suffix(self.role());
        let (origin, count) = (self.cached().access_files, found.len());
        found.retain(|substitute| may_fall_back(&substitute.rejection.setting, origin, role, settings));
        // Access files that must not serve as a fallback keep their recorded origin until a start has replaced them.
        if found.len() == count && !matches!(origin, AccessFiles::Copied) {
            self.claim_access_files();
        }
        let former = std::mem::replace(&mut self.cached().substitutes, found.clone());
        for Substitute { rejection, .. } in
            found.iter().filter(|new| !former.contains(new) && (new.rejection.is_fatal || new.kept.is_some()))
        {
            tracing::error!("keeping the last working `{}`: {}", rejection.setting, rejection.error);
        }
        former != found
    }

    /// Records that the access files belong to the current role.
    pub(crate) fn claim_access_files(&self) {
        let role = by_role::suffix(self.role());
        self.cached().access_files = role.map_or(AccessFiles::Found, AccessFiles::OfRole);
    }

    /// Records that a clone or a rewind has copied another member's access files. Neither touches files outside the data directory.
    pub(crate) fn note_copied_access_files(&self) {
        let paths = self.paths();
        if paths.config_dir.starts_with(&paths.data_dir) {
            self.cached().access_files = AccessFiles::Copied;
        }
    }

    /// Returns the values in `settings` that the server rejects, each with its installed value. Also returns the reason if the check is
    /// incomplete. Changes nothing.
    pub(super) async fn find_substitutes(&self, settings: &Arc<EffectiveSettings>) -> (Vec<Substitute>, Option<String>) {
        let Some(version) = self.known_version().await else {
            return (Vec::new(), Some("the version of PostgreSQL is unknown".to_owned()));
        };
        let (postgresql, paths) = (&settings.postgresql, Paths::new(&settings.postgresql));
        let Assembled { parameters: mut configured, recovery_conf } =
            parameters::assemble(settings, Some(version), &SyncNames::of_standby(settings));
        let mut wanted = self.writable(version, &configured).await;
        let read = paths.clone();
        let [conf, hba, ident] =
            blocking(move || [read.postgresql_conf, read.pg_hba, read.pg_ident].map(|path| fs::read_to_string(path).ok())).await;
        let conf = conf.unwrap_or_default();
        let written: Parameters = render::parameters_of(&conf).collect();
        let mut installed = self.writable(version, &written.iter().filter(|(name, _)| !gucs::is_recovery(name)).collect()).await;
        let shared = Arc::clone(settings);
        let mut found = blocking(move || fatal_commands(&shared, &recovery_conf, &written)).await;
        for (name, value) in configured.iter() {
            let kept = installed.get(name);
            if !wanted.contains(name) && (kept.is_some() || gucs::server(version, name).is_some()) {
                let rejection = Rejection { setting: name.to_owned(), error: format!("invalid value \"{value}\""), is_fatal: false };
                found.push(Substitute { rejection, rejected: Some(value.to_owned()), kept: kept.map(str::to_owned) });
                wanted.set(name, kept);
            }
        }
        let is_synchronous = settings.global.synchronous_mode != SyncMode::Off;
        let slots = settings.manages_standby_slots().then_some("synchronized_standby_slots");
        for name in DERIVED.into_iter().chain(is_synchronous.then_some(SyncNames::PARAMETER)).chain(slots) {
            installed.set(name, wanted.get(name));
        }
        let files = [
            (HBA, "hba_file", &paths.pg_hba, &postgresql.pg_hba, hba),
            (IDENT, "ident_file", &paths.pg_ident, &postgresql.pg_ident, ident),
        ];
        for (key, parameter, path, lines, present) in files {
            for parameters in [&mut wanted, &mut installed].into_iter().filter(|parameters| !parameters.contains(parameter)) {
                parameters.insert(parameter, path_text(path));
            }
            if let Some(text) = lines.as_deref().filter(|lines| !lines.is_empty()).map(hba::render_lines) {
                installed.insert(key, present.unwrap_or_else(|| text.clone()));
                configured.insert(key, text.clone());
                wanted.insert(key, text);
            }
        }
        if let Some(name) = postgresql.custom_conf.as_ref().filter(|name| !name.is_empty()) {
            installed.insert(INCLUDE, render::include_of(&conf).unwrap_or_else(|| name.clone()));
            configured.insert(INCLUDE, name);
            wanted.insert(INCLUDE, name);
        }
        let needs_tls = wanted.get(HBA).is_some_and(|text| text.contains("hostssl")) && wanted.get(HBA) != installed.get(HBA);
        let tls = |parameters: &Parameters| parameters.iter().filter(|(name, _)| name.starts_with("ssl")).collect::<Parameters>();
        let changes_tls = tls(&wanted) != tls(&installed);
        let run_trial = |candidate| try_candidate(program_of(postgresql, "postgres"), paths.clone(), candidate, changes_tls);
        let (mut undone, undecided_reason) = find_faulty_changes(wanted, &installed, run_trial).await;
        let is_undone = |setting| undone.iter().any(|(name, _)| name == setting);
        if needs_tls && is_undone("ssl") && !is_undone(HBA) {
            undone.push((HBA.to_owned(), "its hostssl rules could not match while `ssl` is rejected".to_owned()));
        }
        for (setting, error) in undone {
            let (rejected, kept) = (configured.get(&setting).map(str::to_owned), installed.get(&setting).map(str::to_owned));
            found.push(Substitute { rejection: Rejection { setting, error, is_fatal: true }, rejected, kept });
        }
        (found, undecided_reason)
    }

    /// Returns `parameters` as they would be written to the configuration file.
    async fn writable(&self, version: u32, parameters: &Parameters) -> Parameters {
        parameters::validate(version, parameters, &self.uncatalogued(version, parameters).await).kept.into_iter().collect()
    }
}

/// Returns a substitute for each changed recovery command that would make a standby exit. Blocks.
fn fatal_commands(settings: &EffectiveSettings, recovery_conf: &BTreeMap<String, String>, installed: &Parameters) -> Vec<Substitute> {
    let own = |name| Some((name, name, recovery_conf.get(name)?));
    let remote = settings.global.standby_cluster.as_ref().and_then(|remote| remote.restore_command.as_ref());
    let restore = remote.map(|text| ("standby_cluster.restore_command", "restore_command", text)).or_else(|| own("restore_command"));
    let changed = restore.into_iter().chain(own("recovery_end_command")).filter(|(_, name, text)| installed.get(name) != Some(text));
    let substitutes = changed.filter_map(|(setting, name, text)| {
        let error = programs::fatal_error(setting, text, &settings.postgresql.data_dir)?;
        let rejection = Rejection { setting: name.to_owned(), error, is_fatal: true };
        Some(Substitute { rejection, rejected: Some(text.clone()), kept: installed.get(name).map(str::to_owned) })
    });
    substitutes.collect()
}

fn is_configured(substitute: &Substitute, settings: &EffectiveSettings) -> bool {
    let postgresql = &settings.postgresql;
    let mut configured: Parameters = postgresql.parameters.iter().collect();
    for (key, lines) in [(HBA, &postgresql.pg_hba), (IDENT, &postgresql.pg_ident)] {
        configured.set(key, lines.as_deref().map(hba::render_lines).as_deref());
    }
    configured.set(INCLUDE, postgresql.custom_conf.as_deref());
    configured.get(&substitute.rejection.setting) == substitute.rejected.as_deref()
}

/// Whether the installed value of `setting` may serve as a fallback. The access rules of another member or role may be more permissive. In
/// that case the server gets the rejected file instead, and does not load it.
fn may_fall_back(setting: &str, origin: AccessFiles, role: Option<&str>, settings: &EffectiveSettings) -> bool {
    let lines = match setting {
        HBA => &settings.postgresql.pg_hba,
        IDENT => &settings.postgresql.pg_ident,
        _ => return true,
    };
    let depends_on_role = settings.postgresql.replica_method_sections.keys().any(|key| key.starts_with(&format!("{setting}_")));
    let is_shared = settings.global.document.get("postgresql").is_some_and(|shared| shared[setting] == serde_json::json!(lines));
    match origin {
        AccessFiles::Found => true,
        AccessFiles::OfRole(former) => Some(former) == role || !depends_on_role,
        AccessFiles::Copied => is_shared && !depends_on_role,
    }
}

/// Runs a trial of `candidate`. Fatal faults are reported first, so that a tolerated fault cannot hide one.
async fn try_candidate(postgres: PathBuf, paths: Paths, mut candidate: Parameters, changes_tls: bool) -> Result<(), Failure> {
    let trial = Trial::of_candidate(postgres, paths.clone(), &candidate).await?;
    let (started, preloaded) = (trial.start(false).await?, trial.preload(&candidate).await);
    if candidate.contains("log_directory") != candidate.contains("logging_collector") {
        for name in ["log_directory", "logging_collector"] {
            candidate.insert(name, trial.value(name).await?);
        }
    }
    trial.add_memory_size(&mut candidate).await;
    let on_host = blocking(move || host::start_faults(&paths.data_dir, &candidate).pop()).await.map(Failure::Start);
    let tls = (started.has_encrypted_key && changes_tls).then(|| Failure::Undecided("the TLS key is encrypted".to_owned()));
    let failures = [on_host, preloaded.err(), started.ident_error.map(Failure::Sessions), tls];
    failures.into_iter().flatten().min_by_key(|failure| matches!(failure, Failure::Undecided(_))).map_or(Ok(()), Err)
}

/// Returns the changes to undo, each with its error. Each step undoes one change that removes the first error.
///
/// If the server still fails after that, the remaining fault predates the changes, and is returned as the second value. In that case only
/// the changes that an error message names are blamed.
async fn find_faulty_changes<F: Future<Output = Result<(), Failure>>>(
    mut candidate: Parameters,
    installed: &Parameters,
    run_trial: impl Fn(Parameters) -> F,
) -> (Vec<(String, String)>, Option<String>) {
    let names: BTreeSet<String> = candidate.iter().chain(installed.iter()).map(|(name, _)| name.to_ascii_lowercase()).collect();
    let mut changed: Vec<String> = names.into_iter().filter(|name| candidate.get(name) != installed.get(name)).collect();
    let (wanted, mut undone) = (candidate.clone(), Vec::<(String, String)>::new());
    let is_named = |name: &str, error: &str| {
        let mut items = wanted.get(name).unwrap_or_default().split(',').map(str::trim).filter(|item| item.len() > 3);
        error.to_ascii_lowercase().contains(name) || items.any(|item| error.contains(item))
    };
    let mut failure = if changed.is_empty() { None } else { run_trial(candidate.clone()).await.err() };
    'errors: loop {
        let error = match failure {
            None => return (undone, None),
            Some(Failure::Undecided(reason)) => return (undone, Some(reason)),
            Some(Failure::Start(error) | Failure::Sessions(error)) => error,
        };
        let first = error.split("; ").next().unwrap_or_default();
        changed.sort_by_key(|name| (!is_named(name, first), !is_named(name, &error)));
        for at in 0..changed.len() {
            let mut next = candidate.clone();
            next.set(&changed[at], installed.get(&changed[at]));
            failure = run_trial(next.clone()).await.err();
            let is_cause = match &failure {
                None => true,
                Some(Failure::Undecided(_)) => is_named(&changed[at], &error),
                Some(Failure::Start(other) | Failure::Sessions(other)) => !other.contains(first),
            };
            if is_cause {
                undone.push((changed.remove(at), error));
                candidate = next;
                continue 'errors;
            }
        }
        undone.retain(|(name, error)| is_named(name, error));
        return (undone, Some(error));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A fake server that rejects the value `typo`, and a certificate without its key.
    async fn server(candidate: Parameters) -> Result<(), Failure> {
        let typo = candidate.iter().find(|(_, value)| *value == "typo").map(|(name, _)| format!("invalid {name}"));
        let mismatch = (candidate.get("cert") != candidate.get("key")).then(|| "mismatch".to_owned());
        typo.or(mismatch).map(Failure::Start).map_or(Ok(()), Err)
    }

    #[tokio::test]
    async fn only_changes_that_cause_errors_are_undone() {
        let parse = |text: &str| text.split(' ').filter_map(|pair| pair.split_once('=')).collect::<Parameters>();
        for (installed, wanted, expected) in [
            ("one=1", "one=2 two=2", ""),
            ("one=1", "one=typo two=2 three=typo", "one three"),
            ("cert=1 key=1", "cert=2 key=2", ""),
            ("cert=1 key=1", "cert=2 key=typo one=1", "key cert"),
            ("cert=1 key=1", "cert=1", "key"),
            // An existing fault neither blocks a change nor hides a new typo.
            ("two=typo", "two=typo one=1", ""),
            ("two=typo", "two=typo one=typo", "one"),
            ("one=typo", "one=1", ""),
        ] {
            let found = find_faulty_changes(parse(wanted), &parse(installed), server).await.0;
            assert_eq!(found.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(" "), expected, "{installed} to {wanted}");
        }
    }
}
