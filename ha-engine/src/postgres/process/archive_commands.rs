//! Runs `archive_command` and `restore_command` in place of the server.

use std::path::Path;
use std::time::Duration;

use dcs_core::{Deadline, chain};

use super::runner::Program;
use crate::cancel::Cancel;
use crate::postgres::{LocalPostgres, PROGRAM_TIMEOUT};
use crate::types::server::OperationFailed;
use crate::types::wal::is_segment;

/// The value for `%r`, the oldest file that recovery still needs. This is the first possible segment.
const OLDEST: &str = "000000010000000000000001";

impl LocalPostgres {
    /// Returns the value that a parameter would have if the server were started. For use while the server is down.
    pub(crate) async fn configured_value(&self, name: &str) -> Option<String> {
        let mut config_file = std::ffi::OsString::from("--config-file=");
        config_file.push(&self.paths().postgresql_conf);
        let program = Program::new(self.program("postgres")).arg("-D").arg(self.data_dir()).args(["-C", name]).arg(config_file);
        match program.run(&Cancel::never(), Some(Deadline::after(PROGRAM_TIMEOUT))).await {
            Ok(done) if done.success() => Some(done.stdout.trim().to_owned()),
            Ok(done) => {
                tracing::error!("Failed to execute {program}: exit code {}: {}", done.code(), done.stderr.trim());
                None
            }
            Err(error) => {
                tracing::error!("Failed to execute {program}: {}", chain(&error));
                None
            }
        }
    }

    /// Returns `archive_command` if archiving is on.
    pub(crate) async fn archive_command(&self) -> Option<String> {
        let mode = self.configured_value("archive_mode").await?;
        if !matches!(mode.as_str(), "on" | "always") {
            return None;
        }
        self.configured_value("archive_command").await.filter(|command| !command.is_empty())
    }

    /// Returns the `restore_command` of `standby_cluster` and that of `recovery_conf`, in order of precedence.
    pub(crate) fn restore_commands(&self) -> Vec<String> {
        let remote = self.settings().global.standby_cluster.as_ref().and_then(|section| section.restore_command.clone());
        let own = self.cached().recovery_conf.get("restore_command").cloned();
        remote.into_iter().chain(own).filter(|command| !command.is_empty()).collect()
    }

    /// Fetches `segment` into `pg_wal` with `restore_command`.
    pub(crate) async fn restore_segment(&self, command: &str, segment: &str, cancel: &Cancel) -> bool {
        let program = wal_command(command, &self.data_dir(), &format!("pg_wal/{segment}"), segment);
        tracing::info!("Trying to fetch the missing wal: {program}");
        program.run(cancel, None).await.is_ok_and(|done| done.success())
    }

    /// Returns the content of the archived file `name`, or `None` if `restore_command` fails. Exceeding `limit` is an error.
    pub(crate) async fn fetch_from_archive(
        &self,
        command: &str,
        name: &str,
        cancel: &Cancel,
        limit: Duration,
    ) -> Result<Option<Vec<u8>>, OperationFailed> {
        // Use fixed names, so that a killed agent leaves at most one file of each kind behind.
        let relative = if is_segment(name) { "pg_wal/RECOVERYXLOG.quorate" } else { "pg_wal/RECOVERYHISTORY.quorate" };
        let (data_dir, path) = (self.data_dir(), self.data_dir().join(relative));
        let _ = tokio::fs::remove_file(&path).await;
        let done = wal_command(command, &data_dir, relative, name).run(cancel, Some(Deadline::after(limit))).await;
        let content = tokio::fs::read(&path).await;
        let _ = tokio::fs::remove_file(&path).await;
        Ok(done.map_err(|error| OperationFailed(chain(&error)))?.success().then_some(content).and_then(Result::ok))
    }
}

/// Builds an archive or restore command for the file `name` at `path`. As in PostgreSQL, a shell runs it in the data directory.
pub(crate) fn wal_command(command: &str, data_dir: &Path, path: &str, name: &str) -> Program {
    Program::new("/bin/sh").arg("-c").arg(substitute(command, Path::new(path), name)).in_directory(data_dir)
}

/// Substitutes `segment` and its `path` for the placeholders of an archive or restore command.
pub(crate) fn substitute(command: &str, path: &Path, segment: &str) -> String {
    let mut text = String::with_capacity(command.len());
    let mut characters = command.chars();
    while let Some(character) = characters.next() {
        if character != '%' {
            text.push(character);
            continue;
        }
        match characters.next() {
            Some('p') => text.push_str(&path.to_string_lossy()),
            Some('f') => text.push_str(segment),
            Some('r') => text.push_str(OLDEST),
            Some('%') | None => text.push('%'),
            Some(other) => text.extend(['%', other]),
        }
    }
    text
}

/// Returns the WAL segment that the output of `pg_rewind` reports as missing.
pub(crate) fn missing_segment(output: &str) -> Option<String> {
    output.lines().find_map(|line| {
        if let Some((_, rest)) = line.split_once("could not restore file \"") {
            return rest.get(..24).filter(|name| is_segment(name)).map(str::to_owned);
        }
        let (_, rest) = line.split_once("could not open file \"")?;
        let (path, _) = rest.split_once("\": ")?;
        let (directory, name) = path.rsplit_once('/')?;
        (directory.ends_with("/pg_wal") && name.len() == 24).then(|| name.to_owned())
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::{missing_segment, substitute};

    #[test]
    fn only_known_placeholders_are_replaced() {
        let text = substitute("cp %p /a/%f %r 100%% %x %", Path::new("/d/pg_wal/000000010000000000000003"), "000000010000000000000003");
        assert_eq!(text, "cp /d/pg_wal/000000010000000000000003 /a/000000010000000000000003 000000010000000000000001 100% %x %");
    }

    /// Must hold: case 55
    #[test]
    fn missing_segment_is_parsed_from_pg_rewind_output() {
        let output = "pg_rewind: servers diverged\npg_rewind: error: could not open file \
                      \"/d/pg_wal/0000000A00006AA100000068\": No such file or directory\n";
        assert_eq!(missing_segment(output).as_deref(), Some("0000000A00006AA100000068"));
        let output = "pg_rewind: error: could not restore file \"000000010000000000000006\" from archive";
        assert_eq!(missing_segment(output).as_deref(), Some("000000010000000000000006"));
        assert_eq!(missing_segment("could not open file \"/d/global/pg_control\": gone"), None);
    }
}
