//! Verifies that the programs which this node needs after an upgrade support the new version. No check accesses the repository.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Result;
use dcs_core::Deadline;

use super::conversion::Conversion;
use crate::admin::Node;
use crate::admin::disk::Work;
use crate::admin::local::installation::Installation;
use crate::admin::local::login::Login;
use crate::admin::local::output::errors_in;
use crate::admin::local::scratch;
use crate::postgres::preflight::why_unusable;
use crate::postgres::process::runner::{Finished, Program};
use crate::postgres::{PROGRAM_TIMEOUT, blocking, path_text};
use crate::settings::{CommandLine, ReplicaMethod, repository};
use crate::types::operation::request::Assessment;

/// pgBackRest's exit codes for a control file of an unknown version, and for a missing repository.
const UNKNOWN_VERSION: i32 = 46;
const NO_REPOSITORY: i32 = 103;

impl Node {
    /// Checks that the `new` installation has every required program. Debian packages the server and `pg_basebackup` separately.
    pub(super) async fn assess_installation(&self, new: &Installation, found: &mut Assessment) {
        let settings = &self.postgres.settings().postgresql;
        let mut names = vec!["pg_ctl", "pg_controldata"];
        if settings.create_replica_methods.iter().any(|method| matches!(method, ReplicaMethod::BaseBackup(_))) {
            names.push("pg_basebackup");
        }
        if settings.use_pg_rewind {
            names.extend(["pg_rewind", "pg_waldump"]);
        }
        for name in names {
            if !new.has(name).await {
                let (path, major) = (new.directory.join(name), new.major());
                found.problems.push(format!("{} is missing, or is not of PostgreSQL {major}; install that version's", path.display()));
            }
        }
    }

    pub(super) async fn assess_backup_tools(&self, conversion: &Conversion, found: &mut Assessment, work: Work<'_>) -> Result<()> {
        let to = conversion.new.programs.major();
        let commands = self.backup_commands(work).await?;
        let mut programs = blocking(move || pgbackrest_in(&commands, |word| why_unusable(word).is_none())).await;
        programs.extend(work.settings.repository.is_some().then(|| repository::PROGRAM.to_owned()));
        if programs.is_empty() && conversion.survey.archives {
            found.notes.push(format!("verify that your archiving and backup programs support PostgreSQL {to}; only pgBackRest is checked"));
        }
        for program in programs {
            let directory = &conversion.new.scratch.directory;
            let new = read_control_file(&program, &conversion.new.data, directory, work).await?;
            if new.code() == NO_REPOSITORY {
                continue;
            }
            // Compare with the old version: a fork of PostgreSQL always needs `pg-version-force`, and this check uses no configuration.
            let old = read_control_file(&program, &std::path::absolute(self.postgres.data_dir())?, directory, work).await?;
            if new.code() == UNKNOWN_VERSION && old.code() != UNKNOWN_VERSION {
                found.problems.push(format!(
                    "{program} does not support PostgreSQL {to}, so archiving and backups would fail; install a newer pgBackRest \
                     on every node and repository host"
                ));
            } else {
                let error = errors_in(&format!("{}\n{}", new.stdout, new.stderr));
                found.notes.push(format!("verify that {program} supports PostgreSQL {to}; its trial has no result: {error}"));
            }
        }
        Ok(())
    }

    /// Returns the commands that archive, back up, restore or clone.
    async fn backup_commands(&self, work: Work<'_>) -> Result<Vec<String>> {
        let mut commands = Login::of(&self.postgres).names("SHOW archive_command").await?;
        commands.extend(self.postgres.restore_commands());
        let settings = self.postgres.settings();
        let methods = settings.postgresql.create_replica_methods.iter().filter_map(|method| match method {
            ReplicaMethod::Custom { command, .. } => Some(command),
            ReplicaMethod::BaseBackup(_) => None,
        });
        let own = [&work.settings.upgrade_hook, &work.settings.backup_command, &work.settings.restore_method].into_iter().flatten();
        commands.extend(own.chain(methods).map(|CommandLine { program, arguments }| format!("{program} {}", arguments.join(" "))));
        Ok(commands)
    }
}

/// Returns the words of `commands` that name pgBackRest. Its directories have the same name, so a word must also pass `is_program`.
fn pgbackrest_in(commands: &[String], is_program: impl Fn(&str) -> bool) -> BTreeSet<String> {
    let words = commands.iter().flat_map(|command| command.split(|letter: char| letter.is_whitespace() || "\"'`;&|()".contains(letter)));
    let has_name = |word: &&str| *word == repository::PROGRAM || (word.starts_with('/') && word.ends_with("/pgbackrest"));
    words.filter(has_name).filter(|word| is_program(word)).map(str::to_owned).collect()
}

/// Makes pgBackRest read the control file of `data`. `archive-get` does that first, and then fails to find a repository in the scratch
/// `directory`. It writes nothing.
async fn read_control_file(program: &str, data: &Path, directory: &Path, work: Work<'_>) -> Result<Finished> {
    let missing_path = path_text(&directory.join("no-repository"));
    let trial = Program::new(program)
        .args(["--no-config", "--no-archive-async", "--stanza=quorate-rehearsal", "--repo1-type=posix"])
        .args([format!("--repo1-path={missing_path}"), format!("--pg1-path={}", path_text(data))])
        .args(["archive-get", "000000010000000000000001", &missing_path]);
    Ok(scratch::tagged(directory, trial).run(work.cancel, Some(Deadline::after(PROGRAM_TIMEOUT))).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pgbackrest_is_detected_as_program_but_not_as_argument() {
        for (command, expected) in [
            ("pgbackrest --stanza=main --repo1-path=/var/lib/pgbackrest archive-push %p", &["pgbackrest"][..]),
            ("sh -c 'test -e /etc/pgbackrest && /opt/bin/pgbackrest backup'", &["/opt/bin/pgbackrest"]),
            ("ssh pgbackrest@repository true", &[]),
            ("wal-g wal-push %p", &[]),
        ] {
            assert_eq!(Vec::from_iter(pgbackrest_in(&[command.to_owned()], |word| !word.starts_with("/etc"))), expected);
        }
    }
}
