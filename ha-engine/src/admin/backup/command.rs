//! Runs the backup command.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use async_trait::async_trait;
use serde_json::{Map, Value};

use crate::admin::Node;
use crate::admin::local::login::Login;
use crate::admin::local::output::on_one_line;
use crate::admin::local::scratch;
use crate::admin::repository::catalogue::branch::Position;
use crate::admin::repository::own_repository::OwnStanza;
use crate::admin::repository::port::{Stanza, Tool};
use crate::cancel::Cancel;
use crate::postgres::blocking;
use crate::postgres::client::connection::Target;
use crate::postgres::datadir::layout::sibling_path;
use crate::postgres::process::processes;
use crate::postgres::process::runner::{Program, RunError};
use crate::settings::repository::PROGRAM;
use crate::settings::{CommandLine, Repository};

/// The number of final output lines that are quoted for a failure, if no line is marked as an error.
const FALLBACK_LINES: usize = 3;

/// The maximum lengths of an error message and of a progress line, in characters.
const MAX_ERROR_LENGTH: usize = 1200;
const MAX_PROGRESS_LENGTH: usize = 160;

#[async_trait]
impl Tool for Node {
    async fn back_up(&self, command: &CommandLine, is_first: bool) -> Result<()> {
        self.end_backup().await?;
        // pgBackRest compares this path with the server's `data_directory`, so use the server's exact spelling.
        let data_dir = Login::of(&self.postgres).names("SHOW data_directory").await?.concat();
        let mut program = Program::new(&command.program).args(&command.arguments).observed_by(Arc::clone(&self.backup_output));
        program = program.env("PGDATA", &data_dir).env("QUORATE_FIRST_BACKUP", if is_first { "true" } else { "false" });
        for (name, value) in libpq_variables(&self.postgres.target()) {
            program = program.env(name, value);
        }
        let done = match scratch::tagged(&self.backup_tag()?, program).in_directory(&data_dir).run(&Cancel::never(), None).await {
            Err(RunError::Io { program, source }) => bail!("cannot run `{program}`: {source}; correct `quorate.backup_command`"),
            done => done?,
        };
        if done.success() {
            return Ok(());
        }
        let lines = self.backup_output.all();
        for line in &lines {
            tracing::warn!("backup command: {}", self.without_password(line));
        }
        let name = if command.program == PROGRAM { PROGRAM } else { "quorate.backup_command" };
        bail!("`{name}` exited with code {}: {}", done.code(), self.without_password(&explanation(&lines)))
    }

    async fn is_archiving_off(&self) -> Result<bool> {
        Ok(Login::of(&self.postgres).names("SHOW archive_mode").await? == ["off"])
    }

    async fn end_backup(&self) -> Result<()> {
        scratch::kill_leftovers(&self.backup_tag()?, None).await
    }

    async fn bytes_moved_by_backup(&self) -> u64 {
        let Ok(tag) = self.backup_tag() else { return 0 };
        blocking(move || scratch::tagged_pids(&tag).filter_map(processes::io_bytes).fold(0, u64::wrapping_add)).await
    }

    fn backup_progress(&self) -> Option<String> {
        self.backup_output.last().map(|line| self.without_password(&line).chars().take(MAX_PROGRESS_LENGTH).collect())
    }

    fn clear_backup_progress(&self) {
        self.backup_output.clear();
    }

    async fn save_configuration(&self, document: &Map<String, Value>) -> Result<()> {
        self.write_configuration(document).await
    }

    async fn stanza<'a>(&'a self, repository: &Repository) -> Result<Box<dyn Stanza + 'a>> {
        Ok(Box::new(OwnStanza { node: self, tool: self.pgbackrest(repository).await? }))
    }

    async fn wal_position(&self) -> Result<Position> {
        Self::wal_position(self).await
    }

    fn damaged_backups(&self) -> BTreeSet<String> {
        Self::damaged_backups(self)
    }

    async fn lack_of_space(&self, bytes: u64) -> Option<String> {
        Self::lack_of_space(self, bytes).await
    }
}

impl Node {
    /// Returns the path that tags this node's backup processes. The directory does not exist.
    fn backup_tag(&self) -> Result<PathBuf> {
        Ok(sibling_path(&std::path::absolute(self.postgres.data_dir()).context("the data directory has no path")?, "backup"))
    }

    /// Returns `text` on one line, without the credentials that the command has inherited or received.
    fn without_password(&self, text: &str) -> String {
        on_one_line(text, libpq_variables(&self.postgres.target())).chars().take(MAX_ERROR_LENGTH).collect()
    }
}

/// Returns the environment variables with which a libpq program connects to `target`.
fn libpq_variables(target: &Target) -> Vec<(String, String)> {
    let mut keywords = vec![("port", target.port.to_string()), ("user", target.user_name()), ("database", target.dbname.clone())];
    keywords.extend(target.hosts.first().map(|host| ("host", host.clone())));
    keywords.extend(target.password.as_ref().map(|password| ("password", password.expose().to_owned())));
    // libpq has no environment variable for the password of a private key.
    keywords.extend(target.tls.iter().filter(|(keyword, _)| *keyword != "sslpassword").map(|(keyword, value)| (&**keyword, value.clone())));
    keywords.into_iter().map(|(keyword, value)| (format!("PG{}", keyword.replace('_', "").to_ascii_uppercase()), value)).collect()
}

/// Returns the output from the first error on, which includes the tool's hints. Without an error line, returns the last lines.
fn explanation(lines: &[String]) -> String {
    if lines.is_empty() {
        return "it printed nothing".to_owned();
    }
    let is_error = |line: &String| ["ERROR", "FATAL", "error:"].iter().any(|mark| line.contains(mark));
    let first = lines.iter().position(is_error).unwrap_or(lines.len().saturating_sub(FALLBACK_LINES));
    let is_routine = |line: &&String| line.contains(" INFO: ");
    let rest = lines[first + 1..].iter().filter(|line| !is_routine(line));
    rest.fold(lines[first].clone(), |text, line| text + " " + line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explanation_starts_at_first_error() {
        for (output, expected) in [
            ("", "it printed nothing"),
            ("copied a\nERROR: [055]: no stanza\nHINT: create it\nP00 INFO: end", "ERROR: [055]: no stanza HINT: create it"),
            ("1\n2\n3\ntar: No space left on device", "2 3 tar: No space left on device"),
        ] {
            assert_eq!(explanation(&Vec::from_iter(output.lines().map(str::to_owned))), expected);
        }
    }
}
