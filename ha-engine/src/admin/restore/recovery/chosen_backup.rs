//! Restores the backup that the agent has chosen, and checks the end of the replay against the catalogue.

use std::fs;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use dcs_core::model::Timeline;
use jiff::Timestamp;

use super::choice::{Candidate, Choice, Unreachable};
use super::method::ARCHIVE_ERROR;
use super::{Purpose, Recovery, Replayed};
use crate::admin::local::output::errors_in;
use crate::admin::local::progress::Activity;
use crate::admin::local::swap::Places;
use crate::admin::local::{scratch, tree};
use crate::admin::restore::replayed_tablespaces;
use crate::postgres::datadir::volumes;
use crate::postgres::process::runner::Program;
use crate::postgres::{blocking, locked, path_text};
use crate::settings::shell_words::quote;

/// pgBackRest's exit statuses for a wrong checksum, undecodable data, a missing file and a failed decryption.
const DAMAGE_EXIT_CODES: [i32; 4] = [26, 29, 55, 95];

/// The exit status for a truncated file. A broken connection has the same status, with one of `OUTAGE_KEYWORDS` in its message.
const FAILED_READ: i32 = 42;
const OUTAGE_KEYWORDS: [&str; 4] = ["timeout", "HTTP", "TLS", "unable to read"];

/// pgBackRest's exit status if its asynchronous worker has not delivered a file within `archive-timeout`.
const WORKER_TIMED_OUT: i32 = 82;
/// How many seconds a recovery waits for that worker before it fetches the file directly.
const WORKER_TIMEOUT: u32 = 15;

/// The maximum number of timeline IDs to skip. An ID beyond this distance does not belong to this cluster.
const MAX_SKIPPED_TIMELINES: u32 = 10_000;

const PLACEHOLDER: &str = "# The repository has this timeline ID.\n";

impl Recovery<'_> {
    /// Returns options with private paths, because pgBackRest's `restore` clears the spool, which the node's archiver still needs.
    fn private_options(&self) -> [String; 3] {
        let home = path_text(&self.places.work.join("pgbackrest"));
        [format!("--pg1-path={}", path_text(&self.server.data)), format!("--spool-path={home}"), format!("--lock-path={home}")]
    }

    /// Restores the best backup that is not damaged.
    pub(super) async fn restore_chosen(&self, choice: &Choice) -> Result<()> {
        let known = choice.damaged_labels();
        for candidate in choice.candidates.iter().filter(|candidate| !known.contains(&candidate.label)) {
            let Some(error) = self.restore_candidate(choice, candidate).await? else {
                locked(&choice.outcome).restored = Some(candidate.clone());
                return Ok(());
            };
            // An outage or an expiry causes the same errors, so check that the backup is still listed.
            let is_listed = choice.tool.catalogue().await?.backup(&candidate.label).is_some();
            ensure!(is_listed, "the backup {} has disappeared from the repository: {error}", candidate.label);
            tracing::error!("the backup {} is damaged: {error}", candidate.label);
            locked(&choice.outcome).damaged.push((candidate.label.clone(), error));
        }
        // This error is retried: the files may be repaired or may still be uploading, and the catalogue would not show that.
        bail!("no backup that reaches the target can be restored: {}", choice.damage().join("; "))
    }

    /// Restores `candidate`. Returns pgBackRest's error message if the backup is damaged.
    async fn restore_candidate(&self, choice: &Choice, candidate: &Candidate) -> Result<Option<String>> {
        let is_new_cluster = self.purpose == Purpose::NewCluster;
        let tablespaces = if is_new_cluster { choice.tool.details(&candidate.label).await?.tablespaces } else { Vec::new() };
        let places = self.places.clone();
        let (is_delta, present_size) = blocking(move || anyhow::Ok((reuse_earlier_files(&places, &tablespaces)?, places.size()))).await?;
        self.progress.set(Activity::Restoring { directory: self.places.work.clone(), expected: (!is_new_cluster).then_some(present_size) });
        tracing::info!("restoring the backup {}{}", candidate.label, if is_delta { ", with the files of the last attempt" } else { "" });

        let mut words = Vec::from(self.private_options());
        words.extend((!is_new_cluster).then(|| format!("--tablespace-map-all={}", path_text(&self.places.restored_tablespaces()))));
        words.push(if is_delta { "--delta" } else { "--no-delta" }.to_owned());
        // The agent sets the target itself.
        words.extend(["--repo=1", &format!("--set={}", candidate.label), "--target-timeline=current", "restore"].map(str::to_owned));
        let command = choice.tool.command(words);
        let program = scratch::tagged(&self.places.work, Program::new(command.program).args(command.arguments).logging_output());
        let done = program.run(self.work.cancel, None).await?;
        if done.success() {
            return Ok(None);
        }
        let error = errors_in(&format!("{}\n{}", done.stdout, done.stderr));
        ensure!(is_damage(done.code(), &error), "`pgbackrest restore` exited with code {}: {error}", done.code());
        Ok(Some(error))
    }

    /// Returns the private server's `restore_command`. An outage of the repository must not be mistaken for the end of the archive.
    pub(super) fn fetch_command(&self, choice: &Choice) -> String {
        let command = choice.tool.command(self.private_options());
        let words = Vec::from_iter([&command.program].into_iter().chain(&command.arguments).map(|word| quote(word).replace('%', "%%")));
        let mut script = archive_get(&words.join(" "));
        if self.purpose == Purpose::Restore {
            // Fall back to the primary's `pg_wal` for WAL that is not archived yet.
            let live = quote(&path_text(&self.places.data)).replace('%', "%%");
            script += &format!("cp {live}/pg_wal/%f \"%p\" 2>/dev/null && exit 0; ");
        }
        script + &format!("[ $status = 1 ] && exit 1; exit {ARCHIVE_ERROR}")
    }

    /// Runs `start` with a placeholder history file for every timeline ID in use, so that PostgreSQL begins a higher timeline.
    pub(super) async fn with_used_timelines(&self, choice: &Choice, start: impl Future<Output = Result<()>>) -> Result<()> {
        let own = self.timeline.map_or(1, |timeline| timeline.0);
        let last = choice.last_used_timeline.min(own.saturating_add(MAX_SKIPPED_TIMELINES));
        let wal = self.server.data.join("pg_wal");
        let files = Vec::from_iter((own + 1..=last).map(|timeline| wal.join(Timeline(timeline).history_file())));
        for file in &files {
            tokio::fs::write(file, PLACEHOLDER).await?;
        }
        let started = start.await;
        blocking(move || files.iter().try_for_each(|file| tree::remove(file))).await?;
        started
    }

    /// Fails if a replay to the end would stop at a gap. PostgreSQL treats the first missing segment as the end of the archive.
    pub(super) async fn refuse_gap(&self, choice: &Choice) -> Result<()> {
        let Some((missing, later)) = &choice.gap else { return Ok(()) };
        let accept = match self.last_time(choice).await? {
            Some(time) => format!("accept the loss of the later commits with --to-time '{}'", format_time(time)),
            None => "accept the loss by recovering to a time before the gap".to_owned(),
        };
        bail!(Unreachable(format!("the archive lacks {missing} but has {later}. Add the missing WAL, or {accept}")))
    }

    /// Fails if a damaged record has ended the replay before the last archived segment.
    pub(super) fn ensure_all_replayed(choice: &Choice, replayed: &Replayed) -> Result<()> {
        let Some(last) = choice.last_segments.first().filter(|last| !replayed.segments.contains(last)) else { return Ok(()) };
        let reached = replayed.segments.last().map_or("its beginning", String::as_str);
        bail!(Unreachable(format!("the replay ended in {reached}, with {}, although the archive reaches {last}", replayed.last_commit())))
    }

    /// Returns the time of the last record that has a timestamp.
    async fn last_time(&self, choice: &Choice) -> Result<Option<Timestamp>> {
        Ok(choice.tool.last_times(&choice.last_segments, &self.server.data, |times| times.any.is_some()).await?.any)
    }

    /// Fails unless the replayed WAL provably has every commit up to `time`. Used when the WAL has no commit after `time`.
    pub(super) async fn prove_time(&self, choice: &Choice, replayed: &Replayed, time: Timestamp) -> Result<()> {
        Self::ensure_all_replayed(choice, replayed)?;
        let last = self.last_time(choice).await?;
        if last.is_some_and(|last| last >= time) {
            return Ok(());
        }
        // An upgrade begins only after a clean shutdown, with all WAL archived.
        let upgraded_at = choice.upgraded_at.filter(|_| choice.gap.is_none());
        if upgraded_at.is_some_and(|upgrade| time.as_second() <= upgrade) {
            return Ok(());
        }
        let end = match &choice.gap {
            Some((missing, _)) => format!("the archive lacks {missing}"),
            None => "the archive ends before the target".to_owned(),
        };
        let latest = upgraded_at.and_then(|seconds| Timestamp::from_second(seconds).ok()).or(last);
        let latest = latest.map(|time| format!("; the latest possible time is '{}'", format_time(time))).unwrap_or_default();
        Err(anyhow!(Unreachable(format!("the target was not reached: {end}, with {}{latest}", replayed.last_commit()))))
    }
}

/// Whether the exit `status` and `error` of a restore indicate that the backup's files are damaged.
fn is_damage(status: i32, error: &str) -> bool {
    if status == FAILED_READ {
        return !OUTAGE_KEYWORDS.iter().any(|words| error.contains(words));
    }
    DAMAGE_EXIT_CODES.contains(&status)
}

fn format_time(time: Timestamp) -> String {
    time.strftime("%Y-%m-%d %H:%M:%S%.f+00").to_string()
}

/// Prepares the directories for a backup that has these `tablespaces` outside the work directory. Returns whether they hold an earlier
/// attempt whose unchanged files pgBackRest may reuse. Blocks.
fn reuse_earlier_files(places: &Places, tablespaces: &[std::path::PathBuf]) -> Result<bool> {
    let data = places.new_data();
    let has_attempt = ["PG_VERSION", "backup.manifest"].iter().any(|file| data.join(file).exists());
    // A delta restore deletes unknown files, so it must not run on another cluster's tablespace.
    let own = places.returning_volumes();
    let is_own = |path: &std::path::PathBuf| own.contains(&fs::canonicalize(path).unwrap_or_else(|_| path.clone()));
    let is_safe = |path| is_own(path) || volumes::version_directories(path, None).is_empty();
    let may_reuse = has_attempt && tablespaces.iter().all(is_safe) && replayed_tablespaces::verify(places).is_ok();

    let kept = Vec::from_iter(tablespaces.iter().filter(|_| may_reuse).filter_map(|path| fs::canonicalize(path).ok()));
    replayed_tablespaces::remove(places, &kept)?;
    for directory in [data.clone(), places.restored_tablespaces()] {
        if !may_reuse {
            tree::remove(&directory)?;
        }
        tree::create(&directory)?;
    }
    tree::remove(&data.join("postmaster.pid")).context("cannot reuse the restored files")?;
    Ok(may_reuse)
}

/// Returns shell commands that fetch a WAL file with `pgbackrest` and exit, or leave the exit status of a failure in `$status`.
///
/// The asynchronous worker fetches ahead. At a timeline switch it can lose a race for its lock, and then never delivers the file. A direct
/// fetch keeps the recovery from starting over.
fn archive_get(pgbackrest: &str) -> String {
    let fetch = |options: &str| format!("{pgbackrest} {options} archive-get %f \"%p\" && exit 0; status=$?;");
    let asynchronous = fetch(&format!("--archive-async --archive-timeout={WORKER_TIMEOUT}"));
    format!("{asynchronous} if [ $status = {WORKER_TIMED_OUT} ]; then {} fi; ", fetch("--no-archive-async"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_worker_timeout_causes_a_direct_fetch() {
        for (asynchronous, direct, expected) in [(0, 49, 0), (1, 0, 1), (49, 0, 49), (82, 0, 0), (82, 1, 1), (82, 49, 49)] {
            let fake = format!("fake() {{ [ $1 = --archive-async ] && return {asynchronous}; return {direct}; }}");
            let script = format!("{fake}; {} exit $status", archive_get("fake"));
            let status = std::process::Command::new("sh").args(["-c", &script]).status().unwrap();
            assert_eq!(status.code(), Some(expected), "{script}");
        }
    }

    #[test]
    fn stalled_download_is_not_damage() {
        for (status, error, expected) in [
            (42, "timeout after 60000ms waiting for read from 'localhost:8333'", false),
            (42, "unexpected EOF while reading HTTP content", false),
            (49, "unable to connect", false),
            (42, "unexpected eof", true),
            (26, "error restoring '/srv/TLS/base/1/1259': actual checksum does not match", true),
        ] {
            assert_eq!(is_damage(status, error), expected, "{error}");
        }
    }
}
