//! A private server, which runs the node's own configuration on other data or with other programs. No client, standby or archive can reach
//! it, and it runs no background jobs that write.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail, ensure};

use super::installation::Installation;
use super::login::Login;
use super::output;
use super::scratch::{POLL_INTERVAL, Scratch};
use crate::cancel::Cancel;
use crate::postgres::client::connection::{NEUTRAL_OPTIONS, Target};
use crate::postgres::config::parameters;
use crate::postgres::config::parameters::{Parameters, SyncNames};
use crate::postgres::config::render;
use crate::postgres::process::postmaster::{PidFile, Process};
use crate::postgres::process::runner::Program;
use crate::postgres::{LocalPostgres, blocking, path_text};

/// The port number, which only determines the name of a socket in a private directory.
const PORT: u16 = 50432;

/// The settings that differ from the node's configuration. They go on the command line, which overrides `postgresql.auto.conf`.
const OVERRIDES: [&str; 5] = [
    // No incoming or outgoing connections.
    "listen_addresses= ssl=off archive_command= synchronous_standby_names= unix_socket_group=",
    // No background writes. The apply workers of subscriptions are background workers too.
    "autovacuum=off max_worker_processes=0",
    // The server shares the host's memory with the node's own server.
    "shared_buffers=128MB huge_pages=off",
    // The agent parses the server's log.
    "logging_collector=off log_destination=stderr log_min_messages=warning log_statement=none lc_messages=C",
    "hot_standby=off restart_after_crash=off",
];

/// Per-session settings, by the first version that has them. They also override the settings of a role or a database.
const SESSION_OVERRIDES: [(u32, &str); 3] =
    [(12, "statement_timeout=0"), (14, "idle_session_timeout=0"), (17, "transaction_timeout=0 event_triggers=off")];

/// The recovery settings that have an effect unless they are empty. A restore sets its own values in `postgresql.auto.conf`.
const RECOVERY_SETTINGS: &str = "archive_cleanup_command recovery_end_command restore_command recovery_target recovery_target_lsn \
    recovery_target_name recovery_target_time recovery_target_xid";

#[derive(Clone, Debug)]
pub(in crate::admin) struct Server {
    pub(in crate::admin) scratch: Scratch,
    pub(in crate::admin) programs: Installation,
    pub(in crate::admin) data: PathBuf,
    /// The agent's parameters that this version accepts. `ignored` has the names of the others.
    pub(in crate::admin) parameters: Parameters,
    pub(in crate::admin) ignored: Vec<String>,
}

impl Server {
    /// Writes the configuration that the node's server would have if it were started with `programs`.
    pub(in crate::admin) async fn configure(
        postgres: &LocalPostgres,
        scratch: &Scratch,
        programs: &Installation,
        data: &Path,
    ) -> Result<Self> {
        let settings = postgres.settings();
        let mut configured = parameters::assemble(&settings, Some(programs.version), &SyncNames::of_standby(&settings)).parameters;
        postgres.substitute_rejected(&mut configured);
        let described = described_by(programs, scratch).await?;
        let accepted: Parameters = parameters::validate(programs.version, &configured, &described).kept.into_iter().collect();
        let ignored = configured.iter().filter(|(name, _)| !accepted.contains(name)).map(|(name, _)| name.to_owned()).collect();
        let server = Self { scratch: scratch.clone(), programs: programs.clone(), data: data.to_owned(), parameters: accepted, ignored };
        server.write_conf(postgres).await?;
        Ok(server)
    }

    fn conf(&self) -> PathBuf {
        self.scratch.directory.join(format!("postgresql-{}.conf", self.programs.major()))
    }

    pub(in crate::admin) fn log(&self) -> PathBuf {
        self.scratch.directory.join("server.log")
    }

    async fn write_conf(&self, postgres: &LocalPostgres) -> Result<()> {
        let paths = postgres.paths();
        let data_dir = std::path::absolute(&paths.data_dir)?;
        let auto_conf = std::path::absolute(&paths.auto_conf)?;
        let first = std::path::absolute(blocking(move || paths.first_file()).await)?;
        let own: Vec<_> = self.parameters.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        let cleared: Vec<_> = RECOVERY_SETTINGS.split(' ').map(|name| (name.to_owned(), String::new())).collect();
        let mut text = [render::include(&first), render::lines(&own), render::include(&auto_conf), render::lines(&cleared)].concat();
        tokio::fs::write(self.conf(), &text).await?;
        for name in ["shared_preload_libraries", "session_preload_libraries"] {
            let Some(libraries) = self.value(name).await else { continue };
            text += &render::lines(&[(name.to_owned(), parameters::with_absolute_paths(&libraries, &data_dir))]);
        }
        Ok(tokio::fs::write(self.conf(), text).await?)
    }

    /// Returns the value of the setting `name`, or `None` if the files have an error. A start reports such an error more clearly.
    async fn value(&self, name: &str) -> Option<String> {
        let directory = path_text(&self.scratch.directory);
        let places =
            [format!("-D{directory}"), format!("--data_directory={directory}"), format!("--config-file={}", path_text(&self.conf()))];
        let done = self.scratch.run_with_timeout("postgres", self.programs.program("postgres").args(["-C", name]).args(places)).await;
        done.ok().map(|done| done.stdout.trim_end().to_owned())
    }

    /// Returns the server's options, in the shell syntax that `pg_ctl` and `pg_upgrade` expect. If `archives` is set, the server keeps its
    /// WAL for the node's archiver.
    pub(in crate::admin) fn options(&self, archives: bool) -> String {
        let major = self.programs.major();
        let is_overridden = |name: &str| ["--listen_addresses=", "--port=", "--cluster_name="].iter().any(|own| name.starts_with(own));
        let own = parameters::command_line(&self.parameters).into_iter().filter(|option| !is_overridden(option));
        let mut settings: Vec<String> = own.map(|option| option.trim_start_matches('-').to_owned()).collect();
        settings.extend(OVERRIDES.iter().flat_map(|group| group.split(' ')).map(str::to_owned));
        settings.push(format!("archive_mode={}", if archives { "on" } else { "off" }));
        settings.push(if major >= 15 { "archive_library=" } else { "stats_temp_directory=pg_stat_tmp" }.to_owned());
        let mut options: String = settings.iter().map(|setting| format!("-c {setting} ")).collect();
        let directory = &self.scratch.directory;
        // A `data_directory` in the node's files would override `-D`.
        for (name, path) in [
            ("data_directory", &self.data),
            ("config_file", &self.conf()),
            ("external_pid_file", &directory.join("server.pid")),
            ("hba_file", &directory.join("pg_hba.conf")),
            ("ident_file", &directory.join("pg_ident.conf")),
        ] {
            options += &format!("-c {name}='{}' ", path.display());
        }
        options
    }

    fn session_options(&self) -> String {
        let known = SESSION_OVERRIDES.iter().filter(|(since, _)| self.programs.major() >= *since);
        known.flat_map(|(_, settings)| settings.split(' ')).map(|setting| format!("-c {setting} ")).collect()
    }

    /// Sets up `program` as a client of this server, or of a later version's server in the same scratch directory.
    pub(in crate::admin) fn client(&self, program: Program) -> Program {
        let program = program.env("PGHOST", self.scratch.sockets()).env("PGPORT", PORT.to_string()).env("PGUSER", &self.scratch.user);
        program.env("PGHOSTADDR", "").env("PGOPTIONS", format!("{NEUTRAL_OPTIONS} {}", self.session_options())).env("LC_MESSAGES", "C")
    }

    pub(in crate::admin) fn login(&self) -> Login {
        let hosts = vec![path_text(self.scratch.sockets())];
        let target =
            Target { hosts, port: PORT, user: Some(self.scratch.user.clone()), dbname: "template1".to_owned(), ..Target::default() };
        Login::new(target, &self.session_options())
    }

    /// Starts the server as `pg_upgrade` starts a new server. `fsync` is off, so the caller must sync any files that it wants to keep.
    pub(in crate::admin) async fn start_for_upgrade(&self, cancel: &Cancel) -> Result<()> {
        self.start(&format!("-b {}-c fsync=off", self.options(false)), cancel).await
    }

    /// Starts the server, and waits until it has finished any recovery.
    pub(in crate::admin) async fn start(&self, options: &str, cancel: &Cancel) -> Result<()> {
        let log = self.log();
        let options = format!("{options} -p {PORT} -k '{}'", self.scratch.sockets().display());
        let start = self.programs.program("pg_ctl").args(["start", "--timeout=86400", "-o", &options, "-D", &path_text(&self.data)]);
        let started = self.scratch.run("pg_ctl", start.arg("-l").arg(&log), cancel).await;
        loop {
            ensure!(!cancel.is_cancelled(), "cancelled");
            let data = self.data.clone();
            match blocking(move || Process::owner_of(&data).and_then(|_| PidFile::read(&data))).await {
                Some(file) if file.status.as_deref() == Some("ready") => return Ok(()),
                Some(_) if started.is_ok() => tokio::time::sleep(POLL_INTERVAL).await,
                _ => break,
            }
        }
        let end = blocking(move || output::tail(&log)).await;
        let last_run = end.rsplit("starting PostgreSQL").next().unwrap_or_default();
        tracing::error!("the private server has failed: {last_run}");
        bail!("{}", output::errors_in(last_run))
    }

    pub(in crate::admin) async fn stop(&self, cancel: &Cancel) -> Result<()> {
        let stop = self.programs.program("pg_ctl").args(["stop", "--timeout=86400", "-D"]).arg(&self.data);
        self.scratch.run("pg_ctl", stop, cancel).await.map(drop)
    }
}

async fn described_by(programs: &Installation, scratch: &Scratch) -> Result<BTreeSet<String>> {
    let done = scratch.run_with_timeout("postgres", programs.program("postgres").arg("--describe-config")).await?;
    Ok(parameters::parse_describe_config(&done.stdout))
}
