//! Members on loopback addresses. They run in their directories as plain processes, without systemd.

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, Uid, User};

use super::description::Description;
use crate::control::requests::Wait;
use crate::install::apply::command::{Command, search_path};
use crate::install::apply::session::{Request, Response};
use crate::install::apply::{Report, pgbouncer, repository, servers};
use crate::install::bundle::Bundle;
use crate::install::bundle::pgbackrest::{self, CONFIGURATION, Retention};
use crate::install::cluster::{Adopted, Kind, Member};

/// The timeout for a router to write PgBouncer's list of databases.
const ROUTER_START_TIMEOUT: Duration = Duration::from_secs(60);

struct LocalMember<'a> {
    description: &'a Description,
    member: &'a Member,
    path: PathBuf,
}

/// Executes `request` for a loopback member, as `quorate apply` does on a host.
pub(super) async fn execute(description: &Description, member: &Member, request: Request) -> Result<Response> {
    let local = LocalMember { description, member, path: description.directory.path_of(&member.name).into() };
    match request {
        Request::Inspect(_) => return Ok(Response::Report(local.report())),
        Request::Find(_) => return Ok(Response::Found(!local.processes().is_empty())),
        Request::Retention => return Ok(Response::Retention(local.retention())),
        Request::PrepareRepository(bundle) => local.prepare_repository(&bundle).await?,
        Request::Apply(bundle) if local.report().is_new => local.install(&bundle).await?,
        Request::Apply(_) => local.signal(Signal::SIGHUP)?,
        Request::Retire(_) => local.stop().await?,
        Request::Restart(_) => {
            local.stop().await?;
            local.start().await?;
        }
    }
    Ok(Response::Done)
}

/// Returns the user that runs the members. For root this is `postgres`, because PostgreSQL refuses to run as root.
fn user() -> Result<User> {
    let found = if Uid::effective().is_root() { User::from_name("postgres") } else { User::from_uid(Uid::effective()) };
    found?.context("there is no user to run PostgreSQL\n\nhint: run this command as another user than root")
}

impl LocalMember<'_> {
    fn report(&self) -> Report {
        let (pending, name) = (&self.description.cluster.pending, &self.member.name);
        let is_running = !self.processes().is_empty();
        let record = self.member.kind.member_file().and_then(|file| fs::metadata(self.path.join(file)).ok());
        let has_joined = record.is_some_and(|record| record.len() > 0);
        let is_new = (pending.is_creation || pending.joining.contains(name)) && !is_running && !has_joined;
        let reloads = is_running && pending.has_new_revision;
        Report {
            is_new,
            is_running,
            changes: Vec::from_iter(reloads.then(|| "reload".to_owned())),
            // An agent of this version would have replaced the file that holds the retention.
            is_outdated: is_running && self.retention().is_some(),
            retention: self.retention(),
            needs_restart: is_running && pending.moved.contains(name),
            changes_parameters: reloads,
            changes_repository: pending.has_new_repository && self.member.kind == Kind::Node,
            ..Report::default()
        }
    }

    /// Returns the backup retention configured for the member, if it still has the backup scripts of an earlier version.
    fn retention(&self) -> Option<Retention> {
        let text = fs::read_to_string(self.path.join(CONFIGURATION)).ok().filter(|text| pgbackrest::is_legacy_configuration(text))?;
        Some(pgbackrest::retention_in(&text, CONFIGURATION).unwrap_or(Retention::Forever))
    }

    /// Returns the processes that run with the member's configuration files, however they were started.
    fn processes(&self) -> Vec<Pid> {
        let files = [self.member.kind.configuration(), "pgbouncer.ini".to_owned()];
        let files = Vec::from_iter(files.iter().filter_map(|file| self.path.join(file).canonicalize().ok()));
        let runs_member = |process: &Path| {
            let line = fs::read_to_string(process.join("cmdline")).ok()?;
            let arguments = Vec::from_iter(line.split_terminator('\0'));
            let program = Path::new(arguments.first()?).file_name()?;
            let is_service = ["quorate", "pgbouncer"].iter().any(|name| program == *name)
                && arguments.iter().all(|argument| !argument.starts_with("--"));
            Some(is_service && files.contains(&process.join("cwd").join(arguments.last()?).canonicalize().ok()?))
        };
        let all = fs::read_dir("/proc").into_iter().flatten().flatten();
        let found = all.filter(|entry| runs_member(&entry.path()) == Some(true));
        found.filter_map(|entry| Some(Pid::from_raw(entry.file_name().to_str()?.parse().ok()?))).collect()
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        self.processes().into_iter().try_for_each(|pid| kill(pid, signal).with_context(|| format!("cannot signal the process {pid}")))
    }

    async fn stop(&self) -> Result<()> {
        self.signal(Signal::SIGTERM)?;
        // No timeout, because the duration of the shutdown checkpoint depends on the data.
        let wait = Wait::new(Duration::MAX);
        while !self.processes().is_empty() {
            wait.sleep_or_fail("it has not stopped").await?;
        }
        Ok(())
    }

    async fn prepare_repository(&self, bundle: &Bundle) -> Result<()> {
        let user = self.chown_directories(bundle).await?;
        repository::ensure_pgbackrest()?;
        repository::ensure_shared(&bundle.manifest, &user).await?;
        repository::ensure_usable(&bundle.manifest, &user, &self.path, self.report().is_running).await
    }

    /// Makes the user that runs the member the owner of its directories. Returns that user.
    async fn chown_directories(&self, bundle: &Bundle) -> Result<User> {
        let user = user()?;
        if Uid::effective().is_root() {
            let home = bundle.manifest.home.iter().map(PathBuf::from);
            for path in home.chain([self.path.clone()]) {
                fs::create_dir_all(&path).with_context(|| format!("cannot create {}", path.display()))?;
                Command::new("chown").args(["-R", &format!("{}:", user.name)]).args([path]).run().await?;
            }
        }
        Ok(user)
    }

    async fn install(&self, bundle: &Bundle) -> Result<()> {
        let user = self.chown_directories(bundle).await?;
        let is_running = |server: &&Adopted| Path::new(&server.data_dir).join("postmaster.pid").exists();
        if let Some(server) = bundle.manifest.adopted.as_ref().filter(is_running) {
            if let Some(script) = servers::users_script(bundle, server, &user).await? {
                servers::create_users(script, server, &user).await?;
            }
            // Debian's tools would otherwise start the server independently of the agent.
            let start_conf = Path::new(&server.config_dir).join("start.conf");
            if start_conf.exists() {
                fs::write(start_conf, "manual\n")?;
            }
            let pg_ctl = Command::as_user(&user, &format!("{}/pg_ctl", server.bin_dir));
            pg_ctl.args(["stop", "--timeout=86400", "-D", &server.data_dir]).without_timeout().run().await?;
        }
        self.start().await
    }

    async fn start(&self) -> Result<()> {
        let kind = self.member.kind;
        let subcommand = match kind {
            Kind::Node => None,
            Kind::Witness => Some("raft-controller"),
            Kind::Router => Some("router"),
        };
        let mut member = std::process::Command::new(std::env::current_exe()?);
        member.arg0("quorate").args(subcommand).arg(self.path.join(kind.configuration()));
        self.spawn(member, "log")?;
        if kind != Kind::Router {
            return Ok(());
        }
        let wait = Wait::new(ROUTER_START_TIMEOUT);
        while !self.path.join("databases.ini").exists() {
            wait.sleep_or_fail(format!("the router has not started; see {}", self.path.join("log").display())).await?;
        }
        let mut pooler = std::process::Command::new("pgbouncer");
        pooler.arg(self.path.join("pgbouncer.ini")).env("PATH", search_path());
        pgbouncer::raise_file_limit_of(self.spawn(pooler, "pgbouncer.log")?, &user()?).await
    }

    /// Starts a process that outlives this one and does not receive Ctrl-C. Returns its PID.
    fn spawn(&self, mut command: std::process::Command, log: &str) -> Result<u32> {
        let log = File::options().append(true).create(true).open(self.path.join(log))?;
        if Uid::effective().is_root() {
            let user = user()?;
            command.uid(user.uid.as_raw()).gid(user.gid.as_raw()).env("HOME", user.dir).current_dir("/");
        }
        let spawned = command.process_group(0).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn();
        spawned.map(|child| child.id()).with_context(|| format!("cannot run {}", command.get_program().display()))
    }
}
