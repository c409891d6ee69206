//! Makes PostgreSQL reload its certificate files when they change.
//!
//! The server keeps its previous certificate if the new files are unusable, for example while the key does not match yet.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::ServerState;
use dcs_core::{Deadline, Moment};
use ha_engine::EngineHandle;
use ha_engine::ports::TlsFiles;
use ha_engine::settings::{EffectiveSettings, PostgresSettings};

use super::changes::{Changes, PERIOD};
use super::in_use::InUse;
use super::presented::{Presented, compare};

/// The timeout of the query for the file names.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the file names are cached. `ALTER SYSTEM` can change them without the agent's knowledge.
const NAMES_LIFETIME: Duration = Duration::from_secs(3600);
/// How long the file names are cached after a failed query.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Returns the server's TLS files according to the agent's own settings.
fn configured_files(postgresql: &PostgresSettings) -> TlsFiles {
    let parameter =
        |name: &str| postgresql.parameters.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str());
    let mut files = TlsFiles::default();
    if parameter("ssl").and_then(|ssl| ha_engine::settings::values::bool_word(&ssl.into())) != Some(true) {
        return files;
    }
    let path = |name: &str, default| parameter(name).filter(|path| !path.is_empty()).or(default).map(|path| postgresql.data_dir.join(path));
    files.certificate = path("ssl_cert_file", Some("server.crt"));
    files
        .others
        .extend([path("ssl_key_file", Some("server.key")), path("ssl_ca_file", None), path("ssl_crl_file", None)].into_iter().flatten());
    files
}

/// The cached names of the server's TLS files, with the server start and the settings for which they are valid.
struct Names {
    files: TlsFiles,
    running_since: Moment,
    settings: Arc<EffectiveSettings>,
    valid_until: Deadline,
}

impl Names {
    fn paths(&self) -> Vec<PathBuf> {
        self.files.certificate.iter().chain(&self.files.others).cloned().collect()
    }

    fn are_current(&self, running_since: Moment, settings: &Arc<EffectiveSettings>) -> bool {
        self.running_since == running_since && Arc::ptr_eq(&self.settings, settings) && !self.valid_until.has_passed()
    }
}

/// Watches the files of the local server.
#[derive(Default)]
struct Watcher {
    names: Option<Names>,
    changes: Changes,
    needs_reload: bool,
}

impl Watcher {
    async fn check(&mut self, handle: &EngineHandle, in_use: &InUse) {
        let local = handle.postgres().local();
        if local.state != ServerState::Running {
            return;
        }
        let settings = Arc::clone(&handle.snapshot().settings);
        let names = match self.names.take() {
            Some(names) if names.are_current(local.since, &settings) => names,
            former => {
                let queried = handle.postgres().tls_files(Deadline::after(QUERY_TIMEOUT)).await;
                let valid_until = Deadline::after(if queried.is_some() { NAMES_LIFETIME } else { RETRY_INTERVAL });
                let known = former.map(|former| former.files).unwrap_or_default();
                // The query may have failed because the new files prevent the agent from logging in.
                let files = queried
                    .unwrap_or_else(|| if known.certificate.is_some() { known.clone() } else { configured_files(&settings.postgresql) });
                in_use.set_server_file(files.certificate.as_deref());
                let names = Names { files, running_since: local.since, settings: Arc::clone(&settings), valid_until };
                // Files that were not watched so far may have changed since the server read them.
                if let Some(certificate) = names.files.certificate.as_ref().filter(|_| names.files != known) {
                    self.changes = Changes::of(names.paths()).await;
                    self.needs_reload |= matches!(compare(&settings.postgresql.listen, certificate).await, Some(Presented::Other(_)));
                }
                names
            }
        };
        self.needs_reload |= self.changes.check_settled(names.paths()).await;
        self.names = Some(names);
        // In maintenance mode, an operator may be editing other configuration files, which a reload would also apply.
        if self.needs_reload && !handle.snapshot().is_paused() {
            tracing::info!("the certificate files of PostgreSQL have changed: reloading the server");
            handle.postgres().nudge().await;
            self.needs_reload = false;
        }
    }
}

/// Reloads the local server after its certificate files have changed. Never returns.
pub(crate) async fn keep_server_current(handle: EngineHandle, in_use: Arc<InUse>) {
    let mut watcher = Watcher::default();
    loop {
        watcher.check(&handle, &in_use).await;
        tokio::time::sleep(PERIOD).await;
    }
}
