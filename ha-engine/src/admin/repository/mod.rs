//! Runs pgBackRest on the repository of `quorate.backup` or `quorate.recovery.source`.

pub(super) mod catalogue;
mod config_file;
pub(super) mod own_repository;
pub(super) mod port;
mod records;
pub(super) mod saved_config;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use dcs_core::Deadline;

use self::catalogue::Catalogue;
use self::catalogue::parse::{Details, Info, Listing};
use self::catalogue::rivals::{LastCommits, Suspect};
pub(in crate::admin) use self::records::Times;
use super::local::output::{abridged, errors_in};
use super::local::tree;
use crate::cancel::Cancel;
use crate::postgres::process::runner::{Finished, Program, RunError};
use crate::postgres::{blocking, locked};
use crate::settings::repository::{KEEP_ALL, PROGRAM, Server};
use crate::settings::shell_words::quote;
use crate::settings::{CommandLine, Repository};

/// The timeout for a command that reads one small file.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a command whose duration grows with the repository may do no I/O. It exceeds pgBackRest's own `io-timeout`.
const STALL_TIMEOUT: Duration = Duration::from_secs(150);

/// The stall timeout for an expiry. It is longer because deleting files on a file system counts as neither reading nor writing.
const DELETION_STALL_TIMEOUT: Duration = Duration::from_secs(60 * 60);

/// The maximum size of a command's output. It is enough to list about two million segments.
const MAX_OUTPUT: usize = 256 << 20;

/// Cached content of the repository, so that the node fetches each file only once.
#[derive(Debug, Default)]
struct Cache {
    /// The text of each history file, by its path and Unix time.
    histories: BTreeMap<(String, i64), String>,
    /// The Unix time of the last commit in a suspect's segments.
    last_commits: Vec<(Suspect, Option<i64>)>,
}

/// Runs pgBackRest with the options for one stanza.
#[derive(Clone, Debug)]
pub(in crate::admin) struct PgBackRest {
    pub(in crate::admin) repository: Repository,
    arguments: Vec<String>,
    cache: Arc<Mutex<Cache>>,
    /// Held while `last_times` uses its file. The reading task and the backup task call it concurrently.
    times_file_lock: Arc<tokio::sync::Mutex<()>>,
}

impl PgBackRest {
    /// Writes the configuration for `server` to `file`.
    pub(super) async fn configure(repository: &Repository, file: PathBuf, server: Server<'_>) -> Result<Self> {
        let arguments = repository.arguments(&file);
        let text = repository.configuration(server);
        let home = Repository::home(server.data_dir);
        blocking(move || config_file::write(&file, &text, &home)).await?;
        Ok(Self { repository: repository.clone(), arguments, cache: Arc::default(), times_file_lock: Arc::default() })
    }

    /// Returns the command line with these `args` after the stanza's options.
    pub(in crate::admin) fn command<S: Into<String>>(&self, args: impl IntoIterator<Item = S>) -> CommandLine {
        let arguments = self.arguments.iter().cloned().chain(args.into_iter().map(Into::into)).collect();
        CommandLine { program: PROGRAM.to_owned(), arguments }
    }

    /// Formats the command line with these `args`, for use in a message.
    pub(in crate::admin) fn display_command(&self, args: &str) -> String {
        format!("{PROGRAM} {} {args}", Vec::from_iter(self.arguments.iter().map(|word| quote(word))).join(" "))
    }

    /// Runs a command whose standard output is data, and leaves the exit status to the caller.
    async fn try_run(&self, args: &[&str]) -> Result<Finished> {
        let program = Program::new(PROGRAM).args(&self.arguments).args(["--log-level-console=off", "--log-level-stderr=warn"]);
        match program
            .args(args)
            .in_directory("/")
            .capturing_up_to(MAX_OUTPUT)
            .with_stall_timeout(STALL_TIMEOUT)
            .run(&Cancel::never(), None)
            .await
        {
            Err(RunError::Io { source, .. }) => bail!("cannot run `{PROGRAM}`: {source}; install it"),
            done => Ok(done?),
        }
    }

    async fn run(&self, args: &[&str]) -> Result<String> {
        let done = self.try_run(args).await?;
        ensure!(done.success(), "{}", errors_in(&done.stderr));
        ensure!(done.stdout.len() < MAX_OUTPUT, "its listing has more than {} MiB", MAX_OUTPUT >> 20);
        Ok(done.stdout)
    }

    async fn read(&self, args: &[&str]) -> Result<String> {
        let args = [&["--repo=1", "--io-timeout=10"], args].concat();
        let timed_out = |_| anyhow!("it has not responded within {} s", READ_TIMEOUT.as_secs());
        Deadline::after(READ_TIMEOUT).bound("the repository", self.run(&args)).await.map_err(timed_out)?
    }

    async fn info(&self, extra_args: &[&str]) -> Result<Info> {
        let json = self.read(&[extra_args, &["--output=json", "info"]].concat()).await?;
        Info::parse(&json).map_err(|error| anyhow!(abridged(&format!("{error:#}"))))
    }

    pub(in crate::admin) async fn details(&self, label: &str) -> Result<Details> {
        self.info(&[&format!("--set={label}")]).await?.details().with_context(|| format!("the repository has no backup {label}"))
    }

    pub(in crate::admin) async fn catalogue(&self) -> Result<Catalogue> {
        self.read_catalogue().await.with_context(|| format!("cannot read the repository {}", self.repository))
    }

    /// Reads the backups before the archive listing, so that the listing includes the WAL of every backup.
    async fn read_catalogue(&self) -> Result<Catalogue> {
        let info = self.info(&[]).await?;
        if !info.has_stanza() {
            return Ok(Catalogue::default());
        }
        let archive = format!("archive/{}", self.repository.stanza);
        let json = self.run(&["--repo=1", "--recurse", "--output=json", "repo-ls", &archive]).await?;
        let listing = blocking(move || Listing::parse(&json)).await?;

        let mut histories = BTreeMap::new();
        for (path, time) in listing.history_files() {
            let key = (path.clone(), time);
            let known = locked(&self.cache).histories.get(&key).cloned();
            let text = match known {
                Some(text) => text,
                None => self.read(&["repo-get", &format!("{archive}/{path}")]).await?,
            };
            locked(&self.cache).histories.insert(key, text.clone());
            histories.insert(path.clone(), text);
        }
        Ok(blocking(move || info.with_archive(&listing, &histories)).await)
    }

    /// Returns the times in the newest of the archived `segments` for which `is_enough` holds. `segments` is ordered newest first, and
    /// belongs to the system in `data`.
    pub(in crate::admin) async fn last_times(&self, segments: &[String], data: &Path, is_enough: fn(&Times) -> bool) -> Result<Times> {
        let _exclusive = self.times_file_lock.lock().await;
        let file = data.join("pg_wal/RECOVERYXLOG.times");
        let (path, destination) = (format!("--pg1-path={}", data.display()), file.display().to_string());
        for name in segments {
            let done = self.try_run(&["--repo=1", "--no-archive-async", &path, "archive-get", name, &destination]).await?;
            ensure!(done.success(), "cannot fetch {name}: {}", errors_in(&done.stderr));
            let file = file.clone();
            let times = blocking(move || records::times_in(&file).and_then(|times| tree::remove(&file).map(|()| times))).await?;
            if is_enough(&times) {
                return Ok(times);
            }
        }
        Ok(Times::default())
    }

    pub(in crate::admin) async fn last_commits(&self, suspects: Vec<Suspect>, data: &Path) -> Result<LastCommits> {
        let mut results = Vec::new();
        for suspect in suspects {
            let known = locked(&self.cache).last_commits.iter().find(|(other, _)| *other == suspect).map(|(_, commit)| *commit);
            let commit = match known {
                Some(commit) => commit,
                None => {
                    let times = self.last_times(&suspect.segments, data, |times| times.commit.is_some()).await?;
                    times.commit.map(jiff::Timestamp::as_second).or(suspect.assumed_commit())
                }
            };
            results.push((suspect, commit));
        }
        let commits = results.iter().filter_map(|(suspect, commit)| Some((suspect.timeline, (*commit)?))).collect();
        locked(&self.cache).last_commits = results;
        Ok(commits)
    }

    /// Fails if this user cannot write to the archive directory, as on a read-only mount. Uses a child process, because a mount can hang.
    pub(in crate::admin) async fn ensure_writable(&self) -> Result<()> {
        let Some(directory) = self.repository.directory() else { return Ok(()) };
        let archive = directory.join("archive").join(&self.repository.stanza);
        let done = Program::new("test").arg("-w").arg(&archive).run(&Cancel::never(), Some(Deadline::after(READ_TIMEOUT))).await?;
        ensure!(done.success(), "cannot write to {}", archive.display());
        Ok(())
    }

    pub(in crate::admin) async fn annotate(&self, label: &str, key: &str, value: &str) -> Result<()> {
        let args = ["--repo=1", &format!("--set={label}"), &format!("--annotation={key}={value}"), "annotate"];
        self.run(&args).await.map(drop).with_context(|| format!("cannot annotate the backup {label}"))
    }

    /// Makes the system in the directory `data` the stanza's current system. `action` is `stanza-create` or `stanza-upgrade`.
    pub(in crate::admin) async fn register(&self, action: &str, data: &Path) -> Result<()> {
        let args = [&format!("--pg1-path={}", data.display()), "--no-online", action];
        self.run(&args).await.map(drop).with_context(|| format!("`{PROGRAM} {action}` has failed"))
    }

    /// Deletes a full backup, and the backups that depend on it.
    pub(in crate::admin) async fn delete(&self, label: &str) -> Result<()> {
        self.expire(KEEP_ALL, &[&format!("--set={label}")]).await.with_context(|| format!("cannot delete the backup {label}"))
    }

    /// Deletes the WAL that precedes all backups. `full_count` is the number of full backups.
    pub(in crate::admin) async fn delete_old_wal(&self, full_count: usize) -> Result<()> {
        self.expire(&full_count.to_string(), &[]).await.context("cannot delete the WAL of the expired backups")
    }

    /// Runs `expire`, and overrides all of pgBackRest's own retention options, which a file or an environment variable may set.
    async fn expire(&self, wal_of_last: &str, extra_args: &[&str]) -> Result<()> {
        let rules = [
            "--repo=1",
            "--repo1-retention-full-type=count",
            &format!("--repo1-retention-full={KEEP_ALL}"),
            &format!("--repo1-retention-diff={KEEP_ALL}"),
            "--repo1-retention-archive-type=full",
            &format!("--repo1-retention-archive={wal_of_last}"),
        ];
        let program = Program::new(PROGRAM).args(&self.arguments).args(rules).args(extra_args).arg("expire").in_directory("/");
        let done = program.with_stall_timeout(DELETION_STALL_TIMEOUT).run(&Cancel::never(), None).await?;
        ensure!(done.success(), "{}", errors_in(&format!("{}\n{}", done.stdout, done.stderr)));
        Ok(())
    }
}
