//! One run of `quorate apply`: inspects the host, plans the changes, and then makes them.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use super::command::Command;
use super::files::{self, Outcome, retention_in};
use super::occupant::{self, Occupant};
use super::servers::{self, Packaged};
use super::service::{self, Service};
use super::{pgbouncer, repository, verify};
use crate::install::bundle::pgbackrest::{self, CONFIGURATION, Retention};
use crate::install::bundle::state::{self, Activation, State};
use crate::install::bundle::{Bundle, Files, Layer, RECOVERY, to_json};
use crate::install::cluster::{CA_CERT, Identity, Kind};
use crate::install::directory::{Directory, aside_path};
use crate::install::init::render::INSTALL_DIR;
use crate::volumes::mounts::Mounts;

/// The settings that a service reads only when it starts.
const ADDRESS_SETTINGS: [&str; 3] = ["raft.self_addr", "postgresql.connect_address", "pgbouncer.listen_addr"];
const DATA_DIR: &str = "/postgresql/data_dir";

/// The state of a host and the changes that a run makes there. Contains no secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(in crate::install) struct Report {
    /// Whether the run starts the member.
    pub(in crate::install) is_new: bool,
    pub(in crate::install) is_running: bool,
    /// One line for each change. Empty if the host is up to date.
    pub(in crate::install) changes: Vec<String>,
    /// Whether the service must restart before the run, because its program cannot read the new files.
    pub(in crate::install) is_outdated: bool,
    /// Whether the service must restart after the run, because its address changes.
    pub(in crate::install) needs_restart: bool,
    /// Whether a PostgreSQL parameter changes, which may require a restart.
    pub(in crate::install) changes_parameters: bool,
    pub(in crate::install) changes_repository: bool,
    /// The PostgreSQL major version of a node's data directory, or of a new node's programs.
    pub(in crate::install) version: Option<u32>,
    /// The file and key of each setting that only this host has.
    pub(in crate::install) local_settings: Vec<(String, String)>,
    /// The backup retention configured on the host, if it still has the backup scripts of an earlier version.
    pub(in crate::install) retention: Option<Retention>,
}

pub(super) struct Installation<'a> {
    bundle: &'a Bundle,
    service: Service,
    state: Option<State>,
    occupant: Occupant,
    present: Files,
    outcome: Outcome,
    staged: TempDir,
    /// The servers that must stop before a new node starts.
    packaged: Vec<Packaged>,
    /// The script that creates the agent's users on an adopted server.
    users_script: Option<String>,
    /// The directories of a former member that must be moved aside.
    leftovers: Vec<PathBuf>,
    pub(super) report: Report,
}

fn install_directory() -> Directory {
    Directory::unlocked(INSTALL_DIR.into())
}

fn read_state(kind: Kind) -> Result<Option<State>> {
    let name = State::file(kind);
    let state = install_directory().read_if_present(&name)?.map(|text| State::parse(&text)).transpose();
    state.with_context(|| format!("cannot use {INSTALL_DIR}/{name}"))
}

fn read_files(names: impl IntoIterator<Item = String>) -> Result<Files> {
    let mut files = Files::new();
    for name in names {
        files.extend(install_directory().read_if_present(&name)?.map(|content| (name, content)));
    }
    Ok(files)
}

/// Returns the service of `member`, if this host has that member's files.
pub(super) async fn service_of(member: &Identity, ca: &str) -> Result<Option<Service>> {
    let kind = member.kind;
    let present = read_files([kind.configuration(), kind.copy_of(CA_CERT)])?;
    if !occupant::has_member(member, ca, read_state(kind)?.as_ref(), &present)? {
        return Ok(None);
    }
    Service::observe(kind).await.map(Some)
}

pub(super) fn installed_retention() -> Result<Option<Retention>> {
    retention_in(&read_files([CONFIGURATION.to_owned()])?)
}

impl<'a> Installation<'a> {
    /// Plans and verifies the installation without changing the host. Fails if the member cannot be installed.
    pub(super) async fn prepare(bundle: &'a Bundle) -> Result<Self> {
        bundle.manifest.check()?;
        ensure!(bundle.files.keys().all(|name| bundle.manifest.files.contains(name)), "the member has a file that its manifest lacks");
        let service = Service::observe(bundle.kind()).await?;
        let state = read_state(bundle.kind())?;
        let present = read_files(files::names(bundle, state.as_ref()))?;
        let occupant = occupant::identify(bundle, state.as_ref(), &present)?;
        let outcome = files::decide(&*pgbouncer::adapt(bundle).await?, state.as_ref(), occupant, &present)?;
        let staged = verify::stage(&present, &outcome.files, &service.user)?;
        let report = Report::default();
        let (packaged, users_script, leftovers) = Default::default();
        let mut installation =
            Self { bundle, service, state, occupant, present, outcome, staged, packaged, users_script, leftovers, report };
        installation.assess().await?;
        installation.verify().await?;
        installation.list_changes();
        Ok(installation)
    }

    async fn assess(&mut self) -> Result<()> {
        let is_member = self.occupant == Occupant::ThisMember;
        let is_running = is_member && self.service.is_running;
        let keys = &self.outcome.changed_keys;
        let is_stale = self.state.as_ref().is_some_and(|state| state.stale_invocation.as_ref() == Some(&self.service.invocation));
        let configuration = self.bundle.kind().configuration();
        let has_layer = |layer: &Layer| self.outcome.files.contains_key(&layer.of(&configuration));
        let has_custom_settings = [Layer::All, Layer::Member, Layer::Local].iter().any(has_layer);
        let changes_backups = keys.iter().any(|key| is_backup_setting(key));
        let locates_repository = |key: &String| is_backup_setting(key) || (key.contains(".repo1-") && !key.contains("retention"));
        let has_repository = self.bundle.manifest.repository.is_some();
        let retention = if is_member && has_repository { retention_in(&self.present)? } else { None };
        self.report = Report {
            is_new: !is_member || self.state.as_ref().is_some_and(State::is_unstarted),
            is_running,
            changes: Vec::new(),
            is_outdated: is_running && (has_custom_settings || changes_backups) && self.service.is_outdated().await,
            needs_restart: is_running && (is_stale || ADDRESS_SETTINGS.iter().any(|key| keys.contains(*key))),
            changes_parameters: changes_backups
                || keys.iter().any(|key| key.starts_with("postgresql.parameters.") || key == "postgresql.listen"),
            changes_repository: has_repository && (!is_member || keys.iter().any(locates_repository)),
            version: verify::data_version(&self.outcome.settings),
            local_settings: self.outcome.local_settings()?,
            retention,
        };
        Ok(())
    }

    async fn verify(&mut self) -> Result<()> {
        let manifest = &self.bundle.manifest;
        let changes_options = !pgbackrest::changed_options(&self.present, &self.outcome.files)?.is_empty();
        let changes_backups = self.report.changes_repository || (manifest.repository.is_some() && changes_options);
        if changes_backups || self.outcome.files.contains_key(RECOVERY) {
            repository::ensure_pgbackrest()?;
        }
        let repository = manifest.repository.as_ref().and_then(|repository| repository.directory());
        if let Some(path) = repository.filter(|_| self.report.changes_repository) {
            verify_mounts(&[path.into()])?;
            // A new repository has no marker file yet.
            if !manifest.is_new_repository {
                repository::ensure_shared(manifest, &self.service.user).await?;
            }
        }
        if self.report.is_new {
            self.verify_new_member().await?;
        } else if self.report.needs_restart {
            self.listeners().try_for_each(|listener| verify::ensure_can_listen(listener, true))?;
        }
        if self.outcome.files != self.present {
            verify::configuration(self.staged.path(), self.bundle.kind(), &self.service.user).await?;
        }
        if changes_backups {
            let custom_layers = Vec::from_iter(pgbackrest::layers().iter().filter_map(|layer| self.outcome.files.get(layer)));
            repository::ensure_valid(&self.service.user, self.staged.path(), &custom_layers).await?;
        }
        Ok(())
    }

    async fn verify_new_member(&mut self) -> Result<()> {
        let (kind, adopted) = (self.bundle.kind(), self.bundle.manifest.adopted.as_ref());
        ensure!(
            self.occupant != Occupant::Vacant || !self.service.is_running,
            "{} runs here with another configuration\n\nhint: choose another host, or stop that service",
            service::units(kind)[0]
        );
        if kind == Kind::Router {
            return pgbouncer::ensure_unused();
        }
        verify_mounts(&self.directories())?;
        if self.occupant != Occupant::ThisMember {
            self.find_leftovers()?;
        }
        let server = verify::listener(&self.outcome.settings, "/postgresql/listen");
        if let Some((_, port)) = server {
            self.report.version = Some(verify::programs(&self.outcome.settings, &self.service.user).await?);
            self.packaged = servers::conflicting_servers(port, adopted).await?;
        }
        if let Some(adopted) = adopted.filter(|_| self.occupant == Occupant::Vacant) {
            self.users_script = servers::users_script(self.bundle, adopted, &self.service.user).await?;
        }
        let stops_server = adopted.is_some() || self.packaged.iter().any(Packaged::is_running);
        for listener in self.listeners() {
            verify::ensure_can_listen(listener, self.service.is_running || (stops_server && Some(listener) == server))?;
        }
        Ok(())
    }

    /// Finds the data that must be moved aside, because a new member starts empty. Fails unless it is known to belong to a former member.
    fn find_leftovers(&mut self) -> Result<()> {
        let adopted = self.bundle.manifest.adopted.as_ref().map(|server| Path::new(&server.data_dir));
        if let Some(data_dir) = adopted {
            ensure!(
                verify::has_content(data_dir),
                "the server to adopt is not in {}\n\nhint: check the node's address",
                data_dir.display()
            );
        }
        for directory in self.directories().into_iter().filter(|path| Some(path.as_path()) != adopted && verify::has_content(path)) {
            let is_movable = self.occupant == Occupant::FormerMember && Mounts::read().is_unmounted(&directory) && !directory.is_symlink();
            ensure!(
                is_movable,
                "{} holds data, and a new member starts empty\n\nhint: if no cluster needs them, stop their server and move them away",
                directory.display()
            );
            self.leftovers.push(directory);
        }
        Ok(())
    }

    /// Returns the member's Raft and PostgreSQL data directories.
    fn directories(&self) -> Vec<PathBuf> {
        ["/raft/data_dir", DATA_DIR].into_iter().filter_map(|pointer| verify::path_in(&self.outcome.settings, pointer)).collect()
    }

    fn listeners(&self) -> impl Iterator<Item = (std::net::IpAddr, u16)> {
        let listener = |pointer| verify::listener(&self.outcome.settings, pointer);
        let raft = listener("/raft/bind_addr").or_else(|| listener("/raft/self_addr"));
        [listener("/postgresql/listen"), listener("/restapi/listen"), raft].into_iter().flatten()
    }

    /// Returns the action that brings the files into effect, or `None` if they are in effect already. The baselines are compared too,
    /// because another member on this host may have replaced a shared file.
    fn activation(&self) -> Option<Activation> {
        if self.report.is_new {
            return Some(Activation::Start);
        }
        let is_current = self.state.as_ref().is_some_and(|state| state.unfinished.is_none() && state.baselines == self.outcome.baselines);
        (!is_current || self.outcome.files != self.present).then_some(Activation::Reload)
    }

    fn list_changes(&mut self) {
        let mut changes = Vec::from_iter(self.leftovers.iter().map(|path| format!("move the former member's {} aside", path.display())));
        changes.extend(self.users_script.iter().map(|_| "create the agent's users on the running server".to_owned()));
        changes.extend(self.outcome.changes.iter().cloned());
        changes.extend(self.packaged.iter().map(Packaged::describe));
        let units = service::units(self.bundle.kind()).join(" and ");
        match self.activation() {
            Some(Activation::Start) => changes.push(format!("enable and start {units}")),
            Some(Activation::Reload) if self.report.is_running && !self.report.needs_restart => changes.push(format!("reload {units}")),
            _ => {}
        }
        if changes.is_empty() && self.state.as_ref() != Some(&self.final_state()) {
            changes.push("record the description's revision".to_owned());
        }
        self.report.changes = changes;
    }

    fn final_state(&self) -> State {
        let former_invocation = self.state.as_ref().and_then(|state| state.stale_invocation.clone());
        State {
            format: state::FORMAT,
            member: self.bundle.manifest.member.clone(),
            revision: self.bundle.manifest.revision().to_owned(),
            baselines: self.outcome.baselines.clone(),
            unfinished: None,
            stale_invocation: self.report.needs_restart.then(|| self.service.invocation.clone()).or(former_invocation),
        }
    }

    /// Creates the marker file of a new repository, and verifies that this node can use the repository. Changes nothing else.
    pub(super) async fn prepare_repository(&self) -> Result<()> {
        if !self.report.changes_repository {
            return Ok(());
        }
        let (manifest, user) = (&self.bundle.manifest, &self.service.user);
        repository::ensure_shared(manifest, user).await?;
        let has_data = !self.report.is_new && self.report.version.is_some();
        repository::ensure_usable(manifest, user, self.staged.path(), has_data).await
    }

    /// Makes the changes that the report lists. After an interruption, the next run completes them.
    pub(super) async fn install(self) -> Result<Report> {
        if self.report.changes.is_empty() {
            return Ok(self.report);
        }
        self.ensure_no_conflicting_service()?;
        self.prepare_repository().await?;
        if let Some((script, server)) = self.users_script.clone().zip(self.bundle.manifest.adopted.as_ref()) {
            servers::create_users(script, server, &self.service.user).await?;
        }
        for path in &self.leftovers {
            fs::rename(path, aside_path(path)).with_context(|| format!("cannot move {}", path.display()))?;
        }
        self.write_files()?;
        if self.bundle.kind() == Kind::Router {
            self.prepare_pgbouncer().await?;
        }
        match self.activation() {
            Some(Activation::Start) => self.start().await?,
            Some(Activation::Reload) if !self.report.needs_restart => self.service.reload().await?,
            _ => {}
        }
        let mut directory = install_directory();
        directory.write(&State::file(self.bundle.kind()), to_json(&self.final_state())?);
        directory.commit()?;
        Ok(self.report)
    }

    async fn prepare_pgbouncer(&self) -> Result<()> {
        pgbouncer::raise_file_limit_of_unit().await?;
        if self.report.is_new {
            return pgbouncer::link();
        }
        let keeps_its_process = self.report.is_running && !self.report.needs_restart;
        if keeps_its_process {
            pgbouncer::raise_file_limit_in_place(&self.service.user).await?;
        }
        Ok(())
    }

    fn ensure_no_conflicting_service(&self) -> Result<()> {
        let unit = service::units(self.bundle.kind())[0];
        if self.occupant == Occupant::FormerMember && self.service.is_running {
            bail!("a former member still runs here\n\nhint: `quorate deploy` stops it safely, and `quorate deploy --print` shows how");
        }
        ensure!(
            !self.report.is_outdated,
            "the running agent is of an earlier version, which would ignore the new settings\n\n\
             hint: run `quoratectl upgrade-agent`, or restart {unit} on one host at a time"
        );
        Ok(())
    }

    /// Writes the files. Until the service has loaded them, the state file accepts both the old and the new version of each as unedited.
    fn write_files(&self) -> Result<()> {
        let mut state = State { unfinished: self.activation(), ..self.final_state() };
        for (name, former) in &self.outcome.former_baselines {
            let versions = state.baselines.entry(name.clone()).or_default();
            let missing = Vec::from_iter(former.iter().filter(|version| !versions.contains(version)).cloned());
            versions.extend(missing);
        }
        let mut directory = install_directory().owned_by(self.service.user.clone());
        directory.write_first(&State::file(self.bundle.kind()), to_json(&state)?);
        for name in self.present.keys().filter(|name| !self.outcome.files.contains_key(*name)) {
            directory.remove(name);
        }
        // Only changed files are written, because the agent may write its member file at any time.
        for (name, content) in self.outcome.files.iter().filter(|(name, content)| self.present.get(*name) != Some(content)) {
            directory.write(name, content.clone());
        }
        directory.commit().map(drop)
    }

    async fn start(&self) -> Result<()> {
        let (manifest, user) = (&self.bundle.manifest, &self.service.user);
        if let Some(home) = manifest.home.as_ref().filter(|_| self.bundle.kind() != Kind::Router) {
            let script = r#"umask 077; mkdir -p "$0" && test -w "$0""#;
            if !Command::as_user(user, "sh").args(["-c", script, home]).finish().await?.is_success {
                let owner = [format!("--owner={}", user.uid), format!("--group={}", user.gid)];
                Command::new("install").args(owner).args(["-d", "-m", "700", home]).run().await?;
            }
        }
        for server in &self.packaged {
            server.stop().await?;
        }
        if let Some(server) = &manifest.adopted {
            servers::release_adopted(server).await?;
        }
        self.service.start(&Vec::from_iter(self.directories().iter().map(|path| path.to_string_lossy().into_owned()))).await
    }
}

fn is_backup_setting(key: &str) -> bool {
    key.starts_with("quorate.backup.") || key.starts_with("quorate.secret_files.quorate.backup.")
}

fn verify_mounts(paths: &[PathBuf]) -> Result<()> {
    let (fstab, mounts) = (fs::read_to_string("/etc/fstab").unwrap_or_default(), Mounts::read());
    paths.iter().try_for_each(|path| verify::ensure_mounted(path, &fstab, &mounts))
}
