//! Crash recovery in single-user mode, which ends in a clean shutdown.

use std::collections::BTreeMap;
use std::path::Path;

use dcs_core::chain;

use crate::cancel::Cancel;
use crate::postgres::config::files;
use crate::postgres::process::lock_files;
use crate::postgres::process::postmaster::Process;
use crate::postgres::process::runner::{Program, RunError};
use crate::postgres::{LocalPostgres, blocking};
use crate::types::server::OperationFailed;

impl LocalPostgres {
    pub(crate) async fn recover_in_single_user_mode(&self, cancel: &Cancel) -> Result<(), OperationFailed> {
        if self.postmaster().await.is_some() {
            return Err(OperationFailed("crash recovery is not possible while PostgreSQL runs".to_owned()));
        }
        if self.is_half_rewound().await {
            return Err(OperationFailed("crash recovery is not possible after an interrupted pg_rewind".to_owned()));
        }
        self.archive_ready_wal(cancel).await;
        // Keep the archive status files: the next attempt needs them for the remaining segments.
        if cancel.is_cancelled() {
            return Err(OperationFailed("crash recovery was cancelled".to_owned()));
        }
        self.pin_unarchived_wal().await;
        let (data_dir, paths) = (self.data_dir(), self.paths());
        let options = blocking(move || {
            clear_archive_status(&data_dir.join("pg_wal").join("archive_status"));
            let options = single_user_options(&data_dir);
            files::remove_recovery_files(&paths).map(|()| options)
        })
        .await
        .map_err(|error| OperationFailed(format!("recovery settings could not be removed: {error}")))?;
        self.cached().recovery = None;

        let mut program = Program::new(self.program("postgres")).arg("--single").arg("-D").arg(self.data_dir());
        for (name, value) in &options {
            program = program.arg("-c").arg(format!("{name}={value}"));
        }
        let data_dir = self.data_dir();
        let unrelated_pid = blocking(move || {
            lock_files::remove_stale(&data_dir, &[]);
            Process::unrelated_pid_in_pid_file(&data_dir)
        });
        if let Some(pid) = unrelated_pid.await {
            program = program.env("PG_GRANDPARENT_PID", pid.to_string());
        }
        let failed = |error: RunError| OperationFailed(format!("crash recovery: {}", chain(&error)));
        let done = program.arg("template1").run(cancel, None).await.map_err(failed)?;
        if done.success() {
            return Ok(());
        }
        tracing::error!("Crash recovery finished with code={}", done.code());
        tracing::info!(" stdout={}", done.stdout);
        tracing::info!(" stderr={}", done.stderr);
        Err(OperationFailed(format!("crash recovery finished with code {}", done.code())))
    }
}

/// Returns the options of the server's last start, with a failing `archive_command`. The files that matter were archived earlier.
fn single_user_options(data_dir: &Path) -> BTreeMap<String, String> {
    let mut options = match std::fs::read_to_string(data_dir.join("postmaster.opts")) {
        Ok(text) => parse_options(&text),
        Err(error) => {
            tracing::error!("Error when reading postmaster.opts: {error}");
            BTreeMap::new()
        }
    };
    options.insert("archive_mode".to_owned(), "on".to_owned());
    options.insert("archive_command".to_owned(), "false".to_owned());
    options
}

/// Parses the `--name=value` options in `postmaster.opts`, which has the form `program "-D" "/data" "--port=5432" …`.
fn parse_options(text: &str) -> BTreeMap<String, String> {
    text.trim_end()
        .split("\" \"")
        .filter_map(|option| option.trim_end_matches('"').strip_prefix("--")?.split_once('='))
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

fn clear_archive_status(directory: &Path) {
    let entries = match std::fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) => {
            tracing::error!("Unable to list {}: {error}", directory.display());
            return;
        }
    };
    for entry in entries.flatten().filter(|entry| !entry.path().is_dir() || entry.path().is_symlink()) {
        if let Err(error) = std::fs::remove_file(entry.path()) {
            tracing::error!("Unable to remove {}: {error}", entry.path().display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::parse_options;

    #[test]
    fn postmaster_opts_file_is_parsed() {
        let text = "/usr/bin/postgres \"-D\" \"/data\" \"--config-file=/etc/pg.conf\" \"--port=5432\" \"--cluster_name=a=b\"\n";
        let options: Vec<_> = parse_options(text).into_iter().collect();
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        assert_eq!(options, [pair("cluster_name", "a=b"), pair("config-file", "/etc/pg.conf"), pair("port", "5432")]);
    }
}
