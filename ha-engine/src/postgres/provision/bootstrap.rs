//! Bootstraps a new cluster.

use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::time::Duration;

use dcs_core::model::ServerState;
use dcs_core::{Deadline, chain};

use crate::cancel::Cancel;
use crate::postgres::client::connection::{Connection, NO_TIMEOUT_OPTIONS, SqlError};
use crate::postgres::config::{files, recovery};
use crate::postgres::datadir::markers::{self, Marker};
use crate::postgres::process::options::{self, MethodContext};
use crate::postgres::process::runner::Program;
use crate::postgres::server::start::{Callback, Start};
use crate::postgres::state::Stage;
use crate::postgres::{LocalPostgres, blocking, path_text};
use crate::settings::{BootstrapMethod, BootstrapSettings, BootstrapUser, CommandLine};
use crate::types::server::{OperationFailed, StartOutcome};

/// Timeout for the statements that create users, which are slow on a slow disk.
const CREATE_USERS_TIMEOUT: Duration = Duration::from_secs(60);

fn failed(reason: impl Into<String>) -> OperationFailed {
    OperationFailed(reason.into())
}

impl LocalPostgres {
    pub(crate) async fn bootstrap_cluster(&self, bootstrap: &BootstrapSettings, cancel: &Cancel) -> Result<(), OperationFailed> {
        self.forget_version();
        // The data that the rewind marker referred to is gone.
        self.remove_rewind_marker().await;
        match &bootstrap.method {
            BootstrapMethod::Initdb => {
                self.cached().stage = Stage::Initdb;
                self.mark_unfinished().await;
                self.run_initdb(bootstrap, cancel).await?;
            }
            BootstrapMethod::Custom { keep_existing_recovery_conf, .. } => {
                self.pause_after_failed_bootstrap(cancel).await;
                self.cached().stage = Stage::Custom { keep_existing_recovery_conf: *keep_existing_recovery_conf };
                self.unmark_unfinished().await?;
                self.run_custom_method(bootstrap, cancel).await?;
            }
        }
        self.append_hba(&bootstrap.pg_hba).await.map_err(|error| failed(format!("pg_hba.conf could not be written: {error}")))?;
        self.save_backups().await;
        let start = Start { role: None, timeout: None, callback: Callback::OnStart };
        match self.start_server(start, cancel).await {
            StartOutcome::Running => Ok(()),
            // Recovering a custom backup may take long. A directory from initdb has nothing to recover.
            StartOutcome::StillStarting if bootstrap.method != BootstrapMethod::Initdb && !cancel.is_cancelled() => Ok(()),
            StartOutcome::StillStarting | StartOutcome::Failed => Err(failed("the new cluster did not start")),
        }
    }

    async fn run_initdb(&self, bootstrap: &BootstrapSettings, cancel: &Cancel) -> Result<(), OperationFailed> {
        self.enter(ServerState::InitializingNewCluster);
        let result = self.initdb(bootstrap, cancel).await;
        if let Err(error) = &result {
            tracing::error!("{error}");
            self.enter(ServerState::InitdbFailed);
        }
        result
    }

    async fn initdb(&self, bootstrap: &BootstrapSettings, cancel: &Cancel) -> Result<(), OperationFailed> {
        let settings = self.settings();
        let superuser = self.bootstrap_superuser();
        let arguments = options::initdb(&bootstrap.initdb).map_err(failed)?;
        let mut program = Program::new(self.program("initdb")).args(&arguments).logging_output();
        if let Some(username) = &superuser.username {
            program = program.arg(format!("--username={username}"));
        }
        let password = superuser.password.as_ref().map(|password| password.expose().to_owned());
        let file = match password.filter(|password| !password.is_empty()) {
            Some(password) => {
                let file = blocking(move || PasswordFile::write(&password)).await;
                Some(file.map_err(|error| failed(format!("the password file of initdb could not be written: {error}")))?)
            }
            None => None,
        };
        if let Some(file) = &file {
            program = program.arg(format!("--pwfile={}", path_text(&file.0)));
        }
        let program = program.arg(&settings.postgresql.data_dir);
        let done = self.without_lost_and_found(Vec::from_iter(options::wal_directory(&arguments)), program.run(cancel, None)).await;
        if let Some(file) = file {
            blocking(move || drop(file)).await;
        }
        let done = done.map_err(|error| failed(chain(&error)))?;
        if !done.success() {
            return Err(failed(format!("initdb exited with code {}", done.code())));
        }
        self.forget_version();
        self.major().await.ok_or_else(|| failed("initdb left no PG_VERSION"))?;
        self.create_own_superuser(cancel).await
    }

    async fn run_custom_method(&self, bootstrap: &BootstrapSettings, cancel: &Cancel) -> Result<(), OperationFailed> {
        let BootstrapMethod::Custom { command, no_params, keep_existing_recovery_conf, recovery_conf, parameters, .. } = &bootstrap.method
        else {
            return Ok(());
        };
        self.enter(ServerState::RunningCustomBootstrap);
        let settings = self.settings();
        let data_dir = path_text(&settings.postgresql.data_dir);
        let context = MethodContext { scope: &settings.scope, data_dir: &data_dir, connstring: "" };
        let program =
            Program::new(&command.program).args(options::bootstrap_method(command, parameters, *no_params, context)).logging_output();
        tracing::info!("Running custom bootstrap script: {}", as_configured(command));
        let done = program.run(cancel, None).await.map_err(|error| chain(&error));
        let reason = match done {
            Ok(done) if done.success() => None,
            Ok(done) => Some(format!("the custom bootstrap script exited with code {}", done.code())),
            Err(error) => Some(error),
        };
        if let Some(reason) = reason {
            tracing::error!("{reason}");
            self.enter(ServerState::CustomBootstrapFailed);
            return Err(failed(reason));
        }
        self.after_restore().await;
        if let Some(wanted) = recovery_conf {
            self.set_recovery(recovery::Recovery::from_recovery_conf(wanted)).await
        } else if *keep_existing_recovery_conf {
            Ok(())
        } else {
            self.remove_recovery().await
        }
        .map_err(|error| failed(format!("recovery settings could not be written: {error}")))
    }

    pub(crate) async fn finish_cluster(&self, bootstrap: &BootstrapSettings, cancel: &Cancel) -> Result<(), OperationFailed> {
        let result = self.finish(bootstrap, cancel).await;
        match &result {
            Ok(()) => self.cached().stage = Stage::Normal,
            Err(error) => tracing::error!("post_bootstrap: {error}"),
        }
        result
    }

    async fn finish(&self, bootstrap: &BootstrapSettings, cancel: &Cancel) -> Result<(), OperationFailed> {
        let settings = self.settings();
        let authentication = &settings.postgresql.authentication;
        let deadline = Deadline::after(CREATE_USERS_TIMEOUT);
        let mut connection =
            Connection::open(&self.target(), "Patroni", NO_TIMEOUT_OPTIONS, deadline).await.map_err(|error| failed(error.to_string()))?;
        let sql = |error: SqlError| failed(error.to_string());
        if authentication.superuser.username.is_some() && authentication.superuser.password.is_some() {
            self.ensure_role(&mut connection, &authentication.superuser, "SUPERUSER", deadline).await.map_err(sql)?;
        }
        drop(connection);
        self.call_post_bootstrap(bootstrap.post_bootstrap.as_ref(), cancel).await?;

        let deadline = Deadline::after(CREATE_USERS_TIMEOUT);
        let mut connection = Connection::open(&self.target(), "Patroni", NO_TIMEOUT_OPTIONS, deadline).await.map_err(sql)?;
        self.ensure_replication_roles(&mut connection, deadline).await.map_err(sql)?;
        self.create_bootstrap_users(&mut connection, bootstrap, deadline).await.map_err(sql)?;
        drop(connection);
        if self.cached().stage.is_custom() {
            self.finalize_custom_bootstrap(cancel).await?;
        }
        self.forget_failed_bootstraps().await;
        // Remove the marker before the cluster is announced, because the bootstrap must not be undone after that.
        self.unmark_unfinished().await
    }

    /// Records a failed bootstrap, so that the next agent pauses before it retries.
    pub(super) async fn note_failed_bootstrap(&self) {
        let path = self.data_dir();
        if let Err(error) = blocking(move || markers::failures::add(&path)).await {
            tracing::warn!("could not record the failed bootstrap, so the next one begins without a pause: {error}");
        }
    }

    /// Waits out the pause that follows a failed bootstrap. Call it before a bootstrap that loads another server or a backup repository.
    pub(super) async fn pause_after_failed_bootstrap(&self, cancel: &Cancel) {
        let path = self.data_dir();
        let pause = blocking(move || markers::failures::remaining_backoff(&path, std::time::SystemTime::now())).await;
        if !pause.is_zero() {
            tracing::warn!("the last bootstrap has failed: waiting {:.0} s before the next", pause.as_secs_f64());
            let _ = tokio::time::timeout(pause, cancel.cancelled()).await;
        }
    }

    pub(super) async fn forget_failed_bootstraps(&self) {
        let path = self.data_dir();
        // If the removal fails, the marker expires by itself.
        let _ = blocking(move || Marker::Failures.remove(&path)).await;
    }

    /// Writes the bootstrap marker for the next agent.
    pub(crate) async fn mark_unfinished(&self) {
        let path = self.data_dir();
        if let Err(error) = blocking(move || markers::bootstrap::begin(&path)).await {
            tracing::warn!("could not write the bootstrap marker; an interrupted bootstrap will not be detected: {error}");
        }
    }

    /// Removes the bootstrap marker.
    pub(crate) async fn unmark_unfinished(&self) -> Result<(), OperationFailed> {
        let path = self.data_dir();
        let removed = blocking(move || Marker::Bootstrap.remove(&path)).await;
        removed.map_err(|error| failed(format!("could not remove the bootstrap marker: {error}")))
    }

    /// Creates the configured users. The agent's own users are left unchanged.
    async fn create_bootstrap_users(
        &self,
        connection: &mut Connection,
        bootstrap: &BootstrapSettings,
        deadline: Deadline,
    ) -> Result<(), SqlError> {
        let settings = self.settings();
        let authentication = &settings.postgresql.authentication;
        let agent_users = [Some(&authentication.superuser), Some(&authentication.replication), authentication.rewind.as_ref()];
        let is_agent_user = |name: &Option<String>| agent_users.iter().flatten().any(|credentials| credentials.username == *name);
        let users: Vec<&BootstrapUser> = bootstrap.users.iter().filter(|user| !is_agent_user(&user.credentials.username)).collect();
        if users.is_empty() {
            return Ok(());
        }
        for user in &users {
            self.ensure_role(connection, &user.credentials, &user.attributes.join(" "), deadline).await?;
        }
        let names: Vec<&str> = users.iter().filter_map(|user| user.credentials.username.as_deref()).collect();
        tracing::warn!(
            "created the users of `bootstrap.users`: {}. Patroni does this up to version 3 only; `bootstrap.post_bootstrap` works with all",
            names.join(", ")
        );
        Ok(())
    }

    /// Runs the operator's `post_bootstrap` command against the new cluster.
    async fn call_post_bootstrap(&self, command: Option<&CommandLine>, cancel: &Cancel) -> Result<(), OperationFailed> {
        let Some(command) = command else { return Ok(()) };
        let handover = self.superuser_libpq_connection().await;
        let program = Program::new(&command.program)
            .args(&command.arguments)
            .arg(&handover.connstring)
            .env("PGOPTIONS", "-c synchronous_commit=local -c statement_timeout=0")
            .logging_output();
        let program = handover.apply_to(program);
        let shown = as_configured(command);
        match program.run(cancel, None).await {
            Ok(done) if done.success() => Ok(()),
            Ok(done) => Err(failed(format!("post_init script {shown} returned non-zero code {}", done.code()))),
            Err(error) => Err(failed(format!("post_init script {shown} failed: {}", chain(&error)))),
        }
    }

    /// Ends trust authentication now that the superuser's password is known, and writes the final configuration.
    async fn finalize_custom_bootstrap(&self, cancel: &Cancel) -> Result<(), OperationFailed> {
        // Callbacks stay suppressed until the cluster is complete.
        self.cached().stage = Stage::Initdb;
        let io = |error: std::io::Error| failed(format!("the final configuration could not be written: {error}"));
        if self.settings().postgresql.pg_hba.is_none() {
            let path = self.paths().pg_hba;
            blocking(move || match std::fs::remove_file(path) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
                _ => Ok(()),
            })
            .await
            .map_err(io)?;
            self.restore_backups().await;
        }
        self.remove_recovery().await.map_err(io)?;
        self.write_postgresql_conf(None).await.map_err(io)?;
        self.write_ident().await.map_err(io)?;
        self.write_hosts().await.map_err(io)?;
        let redirected = self.paths().hba_redirected(self.cached().parameters.get("hba_file"));
        if !redirected {
            self.write_hba().await.map_err(io)?;
        }
        if redirected || !self.state.borrow().pending_restart.is_empty() {
            let timeout = self.settings().postgresql.pg_ctl_timeout;
            let start = Start { role: Some(self.role()), timeout: Some(timeout), callback: Callback::OnRestart };
            return match self.restart_server(start, cancel).await {
                StartOutcome::Running => Ok(()),
                StartOutcome::StillStarting | StartOutcome::Failed => Err(failed("the new cluster could not be restarted")),
            };
        }
        self.reload_server(false).await;
        self.close_connections().await;
        self.wait_for_connection().await;
        Ok(())
    }

    /// Waits until the agent's user can log in after the access rules have changed. Each backend reloads them independently.
    async fn wait_for_connection(&self) {
        let limit = Deadline::after(Duration::from_secs(5));
        while !limit.has_passed() && self.query_monitor(false, limit).await.is_err() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Removes the recovery settings, so that the server next starts as a primary.
    pub(crate) async fn remove_recovery(&self) -> std::io::Result<()> {
        let paths = self.paths();
        self.cached().recovery = None;
        blocking(move || files::remove_recovery_files(&paths)).await
    }
}

fn as_configured(command: &CommandLine) -> String {
    [std::slice::from_ref(&command.program), &command.arguments].concat().join(" ")
}

/// A temporary password file that only the agent's user can read. It is removed on drop.
struct PasswordFile(PathBuf);

impl PasswordFile {
    fn write(password: &str) -> std::io::Result<Self> {
        let directory = std::env::temp_dir();
        for _ in 0..16 {
            let path = directory.join(format!("quorate-{}-{:016x}", std::process::id(), fastrand::u64(..)));
            match std::fs::OpenOptions::new().create_new(true).write(true).mode(0o600).open(&path) {
                Ok(mut file) => {
                    let written = Self(path);
                    file.write_all(password.as_bytes())?;
                    return Ok(written);
                }
                Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {}
                Err(error) => return Err(error),
            }
        }
        Err(std::io::ErrorKind::AlreadyExists.into())
    }
}

impl Drop for PasswordFile {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.0) {
            tracing::warn!("the password file {} could not be removed: {error}", self.0.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::PasswordFile;

    #[test]
    fn password_file_is_private_and_removed_on_drop() {
        let file = PasswordFile::write("secret").expect("a temporary file");
        let path = file.0.clone();
        let mode = std::fs::metadata(&path).expect("the file exists").permissions().mode();
        assert_eq!((mode & 0o777, std::fs::read_to_string(&path).expect("the file exists").as_str()), (0o600, "secret"));
        drop(file);
        assert!(!path.exists());
    }
}
