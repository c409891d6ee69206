//! A trial start: the installed `postgres` reads a configuration in a scratch directory, and reports what is wrong with it.
//!
//! `postgres -C` is not enough: it exits before it loads libraries, TLS keys and access rules. A postmaster loads them all before it checks
//! for `pg_wal`, which the scratch directory lacks. Libraries are tested in a separate run that exits before shared memory exists, so no
//! extension sees any data.

use std::fs::{self, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use dcs_core::{Deadline, chain};
use tempfile::{NamedTempFile, TempDir};
use tokio::sync::Semaphore;

use crate::cancel::Cancel;
use crate::postgres::config::files::Paths;
use crate::postgres::config::parameters::{self, Parameters};
use crate::postgres::config::render::{self, PostgresqlConf};
use crate::postgres::process::runner::{Finished, Program};
use crate::postgres::{blocking, path_text};

/// The keys under which a candidate configuration stores the contents of the access files.
pub(crate) const HBA: &str = "pg_hba";
pub(crate) const IDENT: &str = "pg_ident";
/// The key under which a candidate configuration stores the name of the file that `postgresql.conf` includes.
pub(crate) const INCLUDE: &str = "custom_conf";
/// The parameter that reports the size of shared memory, in megabytes.
pub(super) const MEMORY_SIZE: &str = "shared_memory_size";

/// The time limit of one run.
const RUN_TIMEOUT: Duration = Duration::from_secs(5);
/// Limits concurrent runs. A run outlives a cancelled caller, because a killed postmaster leaks shared memory, so runs could pile up.
static RUNS: Semaphore = Semaphore::const_new(4);

/// The error with which a successful trial exits.
const EXPECTED_ERROR: &str = "required WAL directory \"pg_wal\" does not exist";
/// A nonexistent library that is appended to each list. An error about it proves that all the others were loaded.
const LAST_LIBRARY: &str = "quorate_end_of_trial";
/// Replaces `ssl_passphrase_command`, which may be interactive.
const NO_PASSPHRASE: &str = "exit 77";
/// Errors that the trial's environment causes, not the configuration.
const INCIDENTAL: [&str; 6] = ["control file", "No space left", "could not fork", "lock file", "Cannot allocate memory", "out of memory"];
const TLS_FILES: [&str; 6] = ["ssl_cert_file", "ssl_key_file", "ssl_ca_file", "ssl_crl_file", "ssl_crl_dir", "ssl_dh_params_file"];

/// Options that keep a trial away from the real server's files. PostgreSQL still validates the values that they override.
const ISOLATED: &str = "--external_pid_file=trial.pid --dynamic_shared_memory_type=mmap --shared_preload_libraries= --logging_collector=off \
    --log_destination=stderr --log_line_prefix= --log_min_messages=warning --log_error_verbosity=default --lc_messages=C";
/// Options that keep a trial off the real server's address and minimize its memory use.
const MINIMAL_RESOURCES: &str = "--listen_addresses= --unix_socket_directories=. --shared_buffers=1MB --wal_buffers=64kB --huge_pages=off \
    --max_locks_per_transaction=10 --max_pred_locks_per_transaction=10";

/// The reason why a trial did not pass.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The server would not start.
    Start(String),
    /// The server would start, but sessions would fail.
    Sessions(String),
    /// The trial is inconclusive.
    Undecided(String),
}

/// The caveats of a successful trial start.
#[derive(Debug)]
pub(super) struct Started {
    /// Whether the TLS key is encrypted, in which case TLS was not tested.
    pub(super) has_encrypted_key: bool,
    pub(super) ident_error: Option<String>,
}

/// A scratch directory and a configuration.
#[derive(Clone, Debug)]
pub(super) struct Trial {
    postgres: PathBuf,
    data_dir: PathBuf,
    options: Vec<String>,
    files: Arc<(TempDir, Vec<NamedTempFile>)>,
}

impl Trial {
    /// Prepares a trial of the installed files, with the command line that `parameters` require.
    pub(super) async fn of_installed(postgres: PathBuf, paths: Paths, parameters: &Parameters) -> Result<Self, Failure> {
        Self::prepare(postgres, paths, parameters, None).await
    }

    /// Prepares a trial of `candidate` in place of the agent's parameters.
    pub(super) async fn of_candidate(postgres: PathBuf, paths: Paths, candidate: &Parameters) -> Result<Self, Failure> {
        Self::prepare(postgres, paths, candidate, Some(candidate.clone())).await
    }

    async fn prepare(postgres: PathBuf, paths: Paths, parameters: &Parameters, candidate: Option<Parameters>) -> Result<Self, Failure> {
        let mut options = parameters::command_line(parameters);
        let prepared = blocking(move || {
            let scratch = scratch(&std::env::temp_dir(), &paths).or_else(|_| scratch(Path::new("/dev/shm"), &paths))?;
            let mut sibling_files = Vec::new();
            let conf = match candidate {
                Some(candidate) => write_candidate(scratch.path(), &paths, candidate, &mut sibling_files)?,
                None => paths.postgresql_conf.clone(),
            };
            // A `data_directory` in the configuration would override `-D`.
            let data = path_text(&scratch.path().join("data"));
            options.extend([format!("-D{data}"), format!("--data_directory={data}"), format!("--config-file={}", path_text(&conf))]);
            Ok(Self { postgres, data_dir: std::path::absolute(&paths.data_dir)?, options, files: Arc::new((scratch, sibling_files)) })
        });
        prepared.await.map_err(|error: io::Error| Failure::Undecided(format!("cannot prepare a scratch directory: {error}")))
    }

    /// Copies `PG_VERSION` and the control file from the cluster in `data`, to test the programs of another major version.
    pub(super) async fn use_control_file_of(&self, data: &Path) -> Result<(), Failure> {
        for file in ["PG_VERSION", "global/pg_control"] {
            let copied = tokio::fs::copy(data.join(file), self.files.0.path().join("data").join(file)).await;
            copied.map_err(|error| Failure::Undecided(format!("cannot copy {file}: {error}")))?;
        }
        Ok(())
    }

    /// Tests the parameters, the TLS files and the access rules.
    ///
    /// With `use_real_resources` the trial also uses the real address and memory settings, so the server must be down.
    pub(super) async fn start(&self, use_real_resources: bool) -> Result<Started, Failure> {
        let mut options: Vec<String> = MINIMAL_RESOURCES.split(' ').filter(|_| !use_real_resources).map(str::to_owned).collect();
        let mut done = self.run(&options).await?;
        if ["could not load", "private key file"].iter().any(|error| done.stderr.contains(error)) && !done.stderr.contains(EXPECTED_ERROR) {
            // Relative paths must be resolved against the real data directory.
            for name in TLS_FILES {
                let path = self.value(name).await?;
                options.extend((!path.is_empty()).then(|| format!("--{name}={}", path_text(&self.data_dir.join(path)))));
            }
            done = self.run(&options).await?;
        }
        let is_encrypted = done.stderr.contains(NO_PASSPHRASE);
        if is_encrypted {
            if self.value("ssl_passphrase_command").await?.is_empty() {
                return Err(Failure::Start("the key in ssl_key_file is encrypted, and ssl_passphrase_command is not set".to_owned()));
            }
            options.push("--ssl=off".to_owned());
            done = self.run(&options).await?;
        }
        let error = self.error_summary(&done.stderr);
        match done.stderr.contains(EXPECTED_ERROR) {
            // The only errors that PostgreSQL tolerates in a file are those of `pg_ident.conf`.
            true => {
                let ident_error = Some(error).filter(|error| error.contains("ident") || error.contains("regular expression"));
                Ok(Started { has_encrypted_key: is_encrypted, ident_error })
            }
            false if !use_real_resources && INCIDENTAL.iter().any(|cause| error.contains(cause)) => Err(Failure::Undecided(error)),
            false if done.stderr.contains("FATAL:") || done.stderr.starts_with("postgres") || done.code() == 127 => {
                Err(Failure::Start(error))
            }
            false => Err(Failure::Undecided(format!("postgres exited with {}: {error}", done.code()))),
        }
    }

    /// Loads a list of libraries. `fault` wraps the error of one that is missing or unusable.
    async fn load(&self, libraries: &str, fault: fn(String) -> Failure) -> Result<(), Failure> {
        if libraries.trim().is_empty() {
            return Ok(());
        }
        let libraries = parameters::with_absolute_paths(libraries, &self.data_dir);
        let list = format!("--shared_preload_libraries={libraries},{LAST_LIBRARY}");
        let done = self.run(&MINIMAL_RESOURCES.split(' ').map(str::to_owned).chain([list]).collect::<Vec<_>>()).await?;
        let error = self.error_summary(&done.stderr);
        let causes =
            ["could not access file", "could not load library", "incompatible library", "invalid list syntax", "invalid macro name"];
        match causes.iter().any(|cause| error.contains(cause)) {
            _ if done.stderr.contains(LAST_LIBRARY) => Ok(()),
            true => Err(fault(error)),
            // An extension may fail only because the scratch directory is empty.
            false => Err(Failure::Undecided(error)),
        }
    }

    /// Loads libraries that sessions need. If the result is undecided, tests each library alone, and then after the preloaded ones.
    pub(super) async fn load_for_sessions(&self, libraries: &[String]) -> Result<(), Failure> {
        match self.load(&libraries.join(","), Failure::Sessions).await {
            Err(Failure::Undecided(_)) => {}
            decided => return decided,
        }
        let (preloaded, mut outcome) = (self.value("shared_preload_libraries").await?, Ok(()));
        for library in libraries {
            match self.load(library, Failure::Sessions).await {
                Err(Failure::Undecided(_)) => {
                    let list = format!("{preloaded},{library}");
                    outcome = outcome.and(self.load(list.trim_start_matches(','), Failure::Undecided).await);
                }
                decided => decided?,
            }
        }
        outcome
    }

    /// Adds `shared_memory_size`, which PostgreSQL 15 and later compute without allocating it.
    pub(super) async fn add_memory_size(&self, values: &mut Parameters) {
        let done = self.run(&["-C".to_owned(), MEMORY_SIZE.to_owned()]).await.ok().filter(Finished::success);
        values.set(MEMORY_SIZE, done.as_ref().map(|done| done.stdout.trim()));
    }

    /// Loads the libraries that the postmaster preloads, and those that `values` name for other processes.
    pub(super) async fn preload(&self, values: &Parameters) -> Result<(), Failure> {
        let list = |name| values.get(name).unwrap_or_default().split(',').map(str::trim).filter(|name| !name.is_empty());
        match self.load(&self.value("shared_preload_libraries").await?, Failure::Start).await {
            // Apart from its last entry this is the real list, so an extension's error about the load order is real too.
            Err(Failure::Undecided(error)) if error.contains("shared_preload_libraries") && !error.contains("last") => {
                return Err(Failure::Start(error));
            }
            outcome => outcome?,
        }
        let plugin = |name: &str| if name.contains('/') { name.to_owned() } else { format!("$libdir/plugins/{}", name.trim_matches('"')) };
        let later = list("session_preload_libraries").chain(list("archive_library")).map(str::to_owned);
        self.load_for_sessions(&later.chain(list("local_preload_libraries").map(plugin)).collect::<Vec<_>>()).await
    }

    /// Returns the value of a parameter in this configuration.
    pub(super) async fn value(&self, name: &str) -> Result<String, Failure> {
        Ok(self.execute(&["-C".to_owned(), name.to_owned()]).await?.stdout.trim_end().to_owned())
    }

    async fn run(&self, options: &[String]) -> Result<Finished, Failure> {
        let isolated = ISOLATED.split(' ').map(str::to_owned).chain([format!("--ssl_passphrase_command={NO_PASSPHRASE}")]);
        self.execute(&isolated.chain(options.iter().cloned()).collect::<Vec<_>>()).await
    }

    async fn execute(&self, options: &[String]) -> Result<Finished, Failure> {
        // systemd must not mistake the trial's exit for the agent's.
        let program = Program::new(&self.postgres).args(self.options.iter().chain(options)).in_english().env("NOTIFY_SOCKET", "");
        let kept = (RUNS.acquire().await, Arc::clone(&self.files));
        let run = tokio::spawn(async move {
            let _kept = kept;
            program.run(&Cancel::never(), Some(Deadline::after(RUN_TIMEOUT))).await.map_err(|error| chain(&error))
        });
        run.await.unwrap_or_else(|error| Err(error.to_string())).map_err(Failure::Undecided)
    }

    /// Returns the errors in `log`, with scratch paths replaced by the real file names.
    fn error_summary(&self, log: &str) -> String {
        let (scratch, sibling_files) = (path_text(self.files.0.path()), self.files.1.iter().map(|file| path_text(file.path())));
        let log = log.replace(&format!("{scratch}/data"), &path_text(&self.data_dir)).replace(&format!("{scratch}/"), "");
        summarize_log(&sibling_files.fold(log, |log, path| log.replace(&path, path.rsplit('-').next().unwrap_or_default())))
    }
}

/// Returns the messages in `log` up to and including the first fatal one, without routine messages.
fn summarize_log(log: &str) -> String {
    const ROUTINE: [&str; 6] =
        ["starting PostgreSQL", "listening on", "database system ", "hostssl record", "skipping missing", EXPECTED_ERROR];
    /// Messages are cut after these phrases, because the rest may quote a password from `pg_hba.conf`.
    const QUOTING: [&str; 4] = ["name=value format", "secret list", "option name", "LDAP URL"];
    const MAX_LENGTH: usize = 600;

    let (mut kept, mut is_routine, mut has_failed) = (Vec::new(), false, false);
    for line in log.lines() {
        let (prefix, text) = line.split_once(":  ").unwrap_or(("DETAIL", line));
        if !["DETAIL", "HINT", "CONTEXT"].iter().any(|level| prefix.ends_with(level)) {
            if has_failed {
                break;
            }
            has_failed = prefix.ends_with("FATAL");
            is_routine = prefix.ends_with("WARNING") || ROUTINE.iter().any(|routine| text.starts_with(routine));
        }
        let text = QUOTING.iter().find_map(|words| Some(&text[..text.find(words)? + words.len()])).unwrap_or(text);
        kept.extend(Some(text.trim().trim_end_matches('.')).filter(|text| !is_routine && !kept.contains(text)));
    }
    kept.join("; ").chars().take(MAX_LENGTH).collect()
}

/// Creates a private directory whose `data` subdirectory has the version, the control file and the mode of the real data directory.
fn scratch(parent: &Path, paths: &Paths) -> io::Result<TempDir> {
    let scratch = tempfile::Builder::new().prefix("quorate-trial.").permissions(Permissions::from_mode(0o700)).tempdir_in(parent)?;
    let data = scratch.path().join("data");
    for directory in ["base", "global", "pg_dynshmem", "pg_notify", "pg_tblspc"] {
        fs::create_dir_all(data.join(directory))?;
    }
    for file in ["PG_VERSION", "global/pg_control"].into_iter().chain(paths.auto_conf.exists().then_some("postgresql.auto.conf")) {
        fs::copy(paths.data_dir.join(file), data.join(file))?;
    }
    fs::set_permissions(data, Permissions::from_mode(paths.data_dir.metadata()?.permissions().mode() | 0o700))?;
    Ok(scratch)
}

/// Writes the candidate's configuration files, and returns the path of its `postgresql.conf`.
fn write_candidate(
    scratch: &Path,
    paths: &Paths,
    mut candidate: Parameters,
    sibling_files: &mut Vec<NamedTempFile>,
) -> io::Result<PathBuf> {
    for (key, parameter, ours) in [(HBA, "hba_file", &paths.pg_hba), (IDENT, "ident_file", &paths.pg_ident)] {
        let Some(text) = candidate.remove(key).filter(|_| candidate.get(parameter) == Some(&path_text(ours))) else { continue };
        let mut path = scratch.join(format!("{key}.conf"));
        if text.contains('@') || text.contains("include") {
            // The file may refer to other files in its directory, so write it next to the real one. Backups skip this prefix.
            let mut file = tempfile::Builder::new().prefix("pgsql_tmp.").suffix(&format!("-{key}.conf")).tempfile_in(&paths.config_dir)?;
            file.write_all(text.as_bytes())?;
            path = file.path().to_owned();
            sibling_files.push(file);
        } else {
            fs::write(&path, text)?;
        }
        candidate.insert(parameter, path_text(&path));
    }
    let former = candidate.remove(INCLUDE).filter(|name| *name != paths.include).map(|name| paths.config_dir.join(name));
    let include = path_text(&std::path::absolute(former.unwrap_or_else(|| paths.first_file()))?);
    let parameters: Vec<_> = candidate.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    let conf = PostgresqlConf { include: &include, parameters: &parameters, hba_file: None, ident_file: None, recovery: &[] };
    let path = scratch.join("postgresql.conf");
    fs::write(&path, render::render(&conf)).map(|()| path)
}
