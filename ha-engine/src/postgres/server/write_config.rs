//! Writes `postgresql.conf`, `pg_hba.conf`, `pg_ident.conf`, `pg_hosts.conf` and the password file.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use dcs_core::Deadline;
use dcs_core::model::{Role, ServerState};

use crate::cancel::Cancel;
use crate::postgres::client::conninfo::{self, ConnInfo};
use crate::postgres::config::parameters::{self, Parameters, SyncNames};
use crate::postgres::config::recovery::Recovery;
use crate::postgres::config::render::{self, PostgresqlConf};
use crate::postgres::config::report::Line;
use crate::postgres::config::{files, gucs, hba, local_address};
use crate::postgres::datadir::control::Identity;
use crate::postgres::preflight::trial::{HBA, IDENT, INCLUDE};
use crate::postgres::process::runner::Program;
use crate::postgres::state::{Addresses, Binary, Stage};
use crate::postgres::{LocalPostgres, PROGRAM_TIMEOUT, blocking, locked};
use crate::settings::{EffectiveSettings, SyncMode};

impl LocalPostgres {
    /// Assembles the server parameters from the current settings.
    pub(crate) fn assemble_parameters(&self) {
        let settings = self.settings();
        let major = self.cached().major;
        let mut assembled = parameters::assemble(&settings, major, &self.sync_names(&settings));
        let mut cached = self.cached();
        assembled.parameters.substitute(&cached.substitutes);
        (cached.parameters, cached.recovery_conf) = (assembled.parameters, assembled.recovery_conf);
    }

    /// Returns how `synchronous_standby_names` is determined: by the configuration or by the agent.
    pub(crate) fn sync_names(&self, settings: &EffectiveSettings) -> SyncNames {
        if let Some(text) = &self.cached().synchronous_names {
            return SyncNames::Decided(text.clone());
        }
        if settings.global.synchronous_mode == SyncMode::Off {
            return SyncNames::Configured;
        }
        if self.role() == Role::Primary && self.server_state() == ServerState::Running {
            // The agent started after the server: commits already wait for the members in `/sync`.
            return SyncNames::Decided(self.cached().parameters.get(SyncNames::PARAMETER).unwrap_or_default().to_owned());
        }
        let primary = matches!(self.role(), Role::Primary | Role::Promoted);
        SyncNames::Undecided { wait_for_all: primary && settings.global.synchronous_mode_strict }
    }

    /// Determines the addresses for the agent's own connections, and publishes the URLs at which others reach the server.
    pub(crate) fn resolve_addresses(&self) {
        let settings = self.settings();
        let found = {
            let mut cached = self.cached();
            let found = local_address::local_addresses(&settings.postgresql, &cached.parameters);
            cached.addresses = Addresses {
                sql: found.sql.host.unwrap_or_default(),
                replication: found.replication.host.unwrap_or_default(),
                port: found.sql.port.parse().unwrap_or(settings.postgresql.listen.port),
            };
            (found.conn_url, found.proxy_url)
        };
        self.state.send_if_modified(|local| {
            let changed = (&local.conn_url, &local.proxy_url) != (&found.0, &found.1);
            (local.conn_url, local.proxy_url) = found;
            changed
        });
    }

    /// Returns the version that parameters are validated against.
    pub(crate) async fn known_version(&self) -> Option<u32> {
        let running = self.cached().running_version;
        let major = self.major().await;
        let binary = if running.is_some() { None } else { self.binary().await.version };
        parameters::effective_version(running, binary, major)
    }

    /// Returns the version and parameter names of the `postgres` binary, cached until the file changes.
    async fn binary(&self) -> Arc<Binary> {
        let program = self.program("postgres");
        let path = program.clone();
        let file = blocking(move || Identity::of(&resolve_program(path))).await;
        let known = self.cached().binary.clone();
        if let Some(known) = known.filter(|known| known.file.is_some() && known.file == file) {
            return known;
        }
        let run_postgres = async |argument: &str| {
            let program = Program::new(&program).arg(argument);
            match program.run(&Cancel::never(), Some(Deadline::after(PROGRAM_TIMEOUT))).await {
                Ok(done) if done.success() => Some(done.stdout),
                Ok(done) => {
                    tracing::error!("Failed to execute {program}: exit code {}", done.code());
                    None
                }
                Err(error) => {
                    tracing::error!("{}", dcs_core::chain(&error));
                    None
                }
            }
        };
        let version = run_postgres("--version").await.and_then(|text| parameters::parse_version_output(&text));
        let described = run_postgres("--describe-config").await.map(|text| parameters::parse_describe_config(&text));
        // If `--describe-config` failed, omit the file identity, so that the next call runs the binary again.
        let file = file.filter(|_| described.is_some());
        let binary = Arc::new(Binary { file, version, described: described.unwrap_or_default(), tested_values: Mutex::default() });
        self.cached().binary = Some(Arc::clone(&binary));
        binary
    }

    /// Returns the lower-case names of the `parameters` that the built-in table lacks for `version` but the installed binary accepts.
    /// `--describe-config` omits some parameters, so each name that it does not list is tested with `postgres -C`.
    pub(crate) async fn uncatalogued(&self, version: u32, parameters: &Parameters) -> BTreeSet<String> {
        let (binary, mut accepted) = (self.binary().await, BTreeSet::new());
        let is_unknown = |name: &str| !name.contains('.') && gucs::server(version, name).is_none() && parameters::is_identifier(name);
        let unknown: Vec<_> = parameters.iter().filter(|(name, _)| is_unknown(name)).collect();
        for (name, value) in unknown {
            let name = name.to_ascii_lowercase();
            let remembered =
                locked(&binary.tested_values).get(&name).filter(|(tested_value, _)| tested_value == value).map(|(_, accepts)| *accepts);
            let mut accepts = binary.described.contains(&name).then_some(true).or(remembered);
            if accepts.is_none() {
                let program = Program::new(self.program("postgres")).args(["-C", &name, "-D/", "--config-file=/dev/null"]);
                let done = program.arg(format!("--{name}={value}")).run(&Cancel::never(), Some(Deadline::after(PROGRAM_TIMEOUT))).await;
                accepts = done.ok().map(|done| done.success());
                locked(&binary.tested_values).extend(accepts.map(|accepts| (name.clone(), (value.to_owned(), accepts))));
            }
            accepted.extend(accepts.unwrap_or_default().then_some(name));
        }
        accepted
    }

    /// Writes `postgresql.conf` with `parameters`, or with the current ones if that is `None`.
    pub(crate) async fn write_postgresql_conf(&self, parameters: Option<&Parameters>) -> io::Result<()> {
        let version = self.known_version().await.ok_or_else(|| io::Error::other("the version of PostgreSQL is unknown"))?;
        let binary = self.binary().await;
        let described = &binary.described;
        let _writing = self.conf_write_lock.lock().await;
        let has_pinned_wal = self.has_pinned_wal().await;
        let manages_slots = version >= 170_000 && self.settings().manages_standby_slots();
        let (parameters, recovery, stage) = {
            let cached = self.cached();
            let mut parameters = parameters.unwrap_or(&cached.parameters).clone();
            parameters.substitute(&cached.substitutes);
            if cached.feedback_enforced {
                parameters.insert("hot_standby_feedback", "on");
            }
            if has_pinned_wal {
                parameters.insert("wal_recycle", "off");
            }
            if manages_slots {
                parameters::set_synchronized_standby_slots(&mut parameters);
            }
            (parameters, cached.recovery.clone().map(|recovery| recovery.substituted(&cached.substitutes)), cached.stage)
        };
        let validated = parameters::validate(version, &parameters, &self.uncatalogued(version, &parameters).await);
        validated.lines.iter().for_each(Line::emit);
        let passfile = match &recovery {
            Some(Recovery { primary_conninfo: Some(conninfo), .. }) => self.write_passfile(conninfo).await,
            _ => None,
        };
        let recovery = recovery.map(|recovery| recovery.render(version, described, passfile.as_deref())).unwrap_or_default();
        recovery.lines.iter().for_each(Line::emit);
        let (paths, modes) = (self.paths(), self.modes);
        let working_include = self.cached().substitute_for(INCLUDE, &paths.include).and_then(|substitute| substitute.kept.clone());
        let keeps_recovery = matches!(stage, Stage::Custom { keep_existing_recovery_conf: true });
        let decided = (self.settings().global.synchronous_mode != SyncMode::Off).then_some(SyncNames::PARAMETER);
        blocking(move || {
            let mut text = render::render(&PostgresqlConf {
                include: working_include.as_ref().unwrap_or(&paths.include),
                parameters: &validated.kept,
                hba_file: (stage.is_custom() || !parameters.contains("hba_file")).then_some(&*paths.pg_hba),
                ident_file: (!parameters.contains("ident_file")).then_some(&*paths.pg_ident),
                recovery: &recovery.kept,
            });
            files::keep_original_conf(&paths, modes)?;
            // A clone or a rewind copies the source's files, and their `data_directory` would override `-D`.
            if files::names_other_data(&paths, text.as_bytes()) {
                text.push_str(&render::own_data_directory(&paths.data_dir));
            }
            files::write(&paths, modes, &paths.postgresql_conf, text.as_bytes())?;
            if !keeps_recovery {
                files::clean_auto_conf(&paths, modes, decided);
            }
            Ok(())
        })
        .await
    }

    /// Writes `pg_hba.conf` if the agent manages it. Returns whether it was written.
    pub(crate) async fn write_hba(&self) -> io::Result<bool> {
        let settings = self.settings();
        let (paths, modes) = (self.paths(), self.modes);
        let (custom, redirected) = {
            let cached = self.cached();
            (cached.stage.is_custom(), paths.hba_redirected(cached.parameters.get("hba_file")))
        };
        let text = if custom {
            let authentication = &settings.postgresql.authentication;
            let replication = authentication.replication.username.clone().unwrap_or_default();
            let superuser = authentication.superuser.username.clone();
            let addresses = self.replication_addresses().await;
            hba::render_trust(&replication, superuser.as_deref(), &addresses)
        } else if let Some(lines) = settings.postgresql.pg_hba.as_deref().filter(|lines| !lines.is_empty() && !redirected) {
            hba::render_lines(lines)
        } else {
            return Ok(false);
        };
        if self.cached().substitute_for(HBA, &text).is_some() {
            return Ok(false);
        }
        blocking(move || files::write(&paths, modes, &paths.pg_hba, text.as_bytes())).await.map(|()| true)
    }

    /// Returns the source addresses of local replication connections, or an empty list if they use a Unix socket.
    async fn replication_addresses(&self) -> Vec<IpAddr> {
        let Addresses { replication, port, .. } = self.cached().addresses.clone();
        if replication.is_empty() || replication.starts_with('/') {
            return Vec::new();
        }
        let resolved = blocking(move || {
            let found = (replication.as_str(), port).to_socket_addrs();
            found.map(|found| found.flat_map(|address| [Some(address.ip()), source_address(address)]).flatten().collect::<BTreeSet<_>>())
        });
        resolved.await.map(|found| found.into_iter().collect()).unwrap_or_default()
    }

    /// Writes `pg_ident.conf` if the agent manages it. Returns whether it was written.
    pub(crate) async fn write_ident(&self) -> io::Result<bool> {
        let settings = self.settings();
        let (paths, modes) = (self.paths(), self.modes);
        if paths.ident_redirected(self.cached().parameters.get("ident_file")) {
            return Ok(false);
        }
        let Some(lines) = settings.postgresql.pg_ident.as_deref().filter(|lines| !lines.is_empty()) else { return Ok(false) };
        let text = hba::render_lines(lines);
        if self.cached().substitute_for(IDENT, &text).is_some() {
            return Ok(false);
        }
        blocking(move || files::write(&paths, modes, &paths.pg_ident, text.as_bytes())).await.map(|()| true)
    }

    /// Writes `pg_hosts.conf` if the server version supports it and the agent manages it. Returns whether it was written.
    pub(crate) async fn write_hosts(&self) -> io::Result<bool> {
        let (paths, modes, lines) = (self.paths(), self.modes, self.settings().postgresql.pg_hosts());
        let redirected = paths.hosts_redirected(self.cached().parameters.get("hosts_file"));
        if lines.is_empty() || redirected || self.major().await < Some(190_000) {
            return Ok(false);
        }
        blocking(move || files::write(&paths, modes, &paths.pg_hosts, hba::render_lines(&lines).as_bytes())).await.map(|()| true)
    }

    /// Writes the access files. Returns whether at least one was written. Failures are logged.
    pub(crate) async fn write_access_files(&self) -> bool {
        let mut written = false;
        for (file, result) in [
            ("pg_hba.conf", self.write_hba().await),
            ("pg_ident.conf", self.write_ident().await),
            ("pg_hosts.conf", self.write_hosts().await),
        ] {
            match result {
                Ok(done) => written |= done,
                Err(error) => tracing::error!("{file} could not be written: {error}"),
            }
        }
        written
    }

    /// Appends the bootstrap rules of a new cluster to `pg_hba.conf`, unless `postgresql.pg_hba` is set or `hba_file` points elsewhere.
    pub(crate) async fn append_hba(&self, lines: &[String]) -> io::Result<()> {
        let (paths, modes, lines) = (self.paths(), self.modes, lines.to_vec());
        let configured = self.settings().postgresql.pg_hba.as_ref().is_some_and(|lines| !lines.is_empty());
        if lines.is_empty() || configured || paths.hba_redirected(self.cached().parameters.get("hba_file")) {
            return Ok(());
        }
        blocking(move || {
            let existing = std::fs::read_to_string(&paths.pg_hba)?;
            files::write(&paths, modes, &paths.pg_hba, hba::appended(&existing, &lines).as_bytes())
        })
        .await
    }

    /// Writes all configuration files before a start.
    pub(crate) async fn write_configuration_for_start(&self, parameters: &Parameters) -> Result<(), String> {
        let write_error = |file: &str, error: io::Error| format!("cannot start PostgreSQL: {file} could not be written: {error}");
        // The configuration directory may not have been writable after the clone.
        let conf = self.paths().postgresql_conf;
        if !blocking(move || conf.exists()).await {
            self.restore_backups().await;
        }
        self.write_postgresql_conf(Some(parameters)).await.map_err(|error| write_error("postgresql.conf", error))?;
        self.resolve_addresses();
        self.write_hba().await.map_err(|error| write_error("pg_hba.conf", error))?;
        self.write_ident().await.map_err(|error| write_error("pg_ident.conf", error))?;
        self.write_hosts().await.map_err(|error| write_error("pg_hosts.conf", error))?;
        self.claim_access_files();
        Ok(())
    }

    /// Ensures that the directories that a start requires exist.
    pub(crate) async fn check_directories(&self, parameters: &Parameters) -> Result<(), String> {
        let settings = self.settings();
        let (data_dir, parameters) = (self.data_dir(), parameters.clone());
        blocking(move || {
            let passfile = settings.postgresql.krbsrvname.is_none().then_some(&*settings.postgresql.pgpass);
            files::ensure_directories(&data_dir, &parameters, passfile).map_err(|error| error.to_string())
        })
        .await
    }

    /// Turns `hot_standby` off for a bootstrap recovery that ends in a promotion. A hot standby cannot replay past a raised parameter.
    pub(crate) fn disable_hot_standby_for_bootstrap(&self, parameters: &mut Parameters) {
        let cached = self.cached();
        let disable = match cached.stage {
            Stage::Custom { keep_existing_recovery_conf: true } => true,
            Stage::Custom { .. } => cached.recovery.as_ref().is_some_and(Recovery::ends_in_promotion),
            Stage::Normal | Stage::Initdb => false,
        };
        if disable {
            parameters.insert("hot_standby", "off");
        }
    }

    /// Copies configuration files into the data directory. Failures are logged.
    pub(crate) async fn save_backups(&self) {
        let (paths, modes) = (self.paths(), self.modes);
        let (hba, ident) = self.redirected(&paths);
        blocking(move || files::save_backups(&paths, modes, hba, ident)).await;
    }

    /// Restores missing configuration files from their backups. Failures are logged.
    pub(crate) async fn restore_backups(&self) {
        let (paths, modes) = (self.paths(), self.modes);
        let (hba, ident) = self.redirected(&paths);
        blocking(move || files::restore_backups(&paths, modes, hba, ident)).await;
    }

    fn redirected(&self, paths: &files::Paths) -> (bool, bool) {
        let cached = self.cached();
        (paths.hba_redirected(cached.parameters.get("hba_file")), paths.ident_redirected(cached.parameters.get("ident_file")))
    }

    /// Writes the credentials of `conninfo` to the password file. Returns its path, or `None` without a password or after a failure.
    pub(crate) async fn write_passfile(&self, conninfo: &ConnInfo) -> Option<PathBuf> {
        let lines = conninfo.passfile_lines()?;
        let path = self.settings().postgresql.pgpass.clone();
        let target = path.clone();
        match blocking(move || conninfo::write_passfile(&target, &lines)).await {
            Ok(()) => Some(path),
            Err(error) => {
                tracing::error!("the password file {} could not be written: {error}; correct `postgresql.pgpass`", path.display());
                None
            }
        }
    }

    /// Sets the recovery settings and their signal file. The settings are written with the next `postgresql.conf`.
    pub(crate) async fn set_recovery(&self, recovery: Recovery) -> io::Result<()> {
        let (paths, modes, standby) = (self.paths(), self.modes, recovery.standby);
        self.cached().recovery = Some(recovery);
        blocking(move || files::write_signal(&paths, modes, standby)).await
    }
}

/// Returns the source address of a connection to `destination`, without sending anything. For a local destination it is usually the same
/// address, but a connection to `127.0.0.2` comes from `127.0.0.1`.
fn source_address(destination: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = if destination.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(destination).ok()?;
    socket.local_addr().ok().map(|address| address.ip())
}

/// Returns the file that executing `program` would run. A name without a directory is looked up in `PATH`.
pub(crate) fn resolve_program(program: PathBuf) -> PathBuf {
    if program.components().count() > 1 {
        return program;
    }
    which::which(&program).unwrap_or(program)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::sync::Arc;

    use dcs_core::BootClock;
    use serde_json::json;

    use super::source_address;
    use crate::postgres::{LocalPostgres, testing};
    use crate::settings::{BootstrapSettings, InCode, PostgresSettings};

    #[test]
    fn loopback_connections_originate_from_127_0_0_1() {
        let source = |destination: &str| source_address(destination.parse().expect("an address")).map(|address| address.to_string());
        assert_eq!(source("127.0.0.1:5432").as_deref(), Some("127.0.0.1"));
        assert_eq!(source("127.8.9.10:5432").as_deref(), Some("127.0.0.1"));
    }

    /// The file is written from PostgreSQL 19 on, unless its setting is empty or `hosts_file` points elsewhere.
    #[tokio::test]
    async fn pg_hosts_is_written_only_when_supported_and_managed() {
        for (major, lines, hosts_file, is_written) in [
            (190_000, json!(["* a.crt a.key"]), None, true),
            (190_000, json!(["* a.crt a.key"]), Some("other.conf"), false),
            (190_000, json!([]), None, false),
            (180_000, json!(["* a.crt a.key"]), None, false),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let (root, file) = (directory.path(), directory.path().join("pg_hosts.conf"));
            fs::write(&file, "original\n").unwrap();
            let mut postgresql = PostgresSettings { data_dir: root.to_owned(), config_dir: root.to_owned(), ..testing::settings() };
            postgresql.replica_method_sections.insert("pg_hosts".to_owned(), lines);
            postgresql.parameters.extend(hosts_file.map(|name| ("hosts_file".to_owned(), name.to_owned())));
            let settings = InCode::new("a".into(), "demo", "", BootstrapSettings::default(), postgresql).unwrap().settings();
            let postgres = LocalPostgres::new(settings, Arc::new(BootClock));
            postgres.cached().major = Some(major);
            postgres.assemble_parameters();
            let location = root.join(hosts_file.unwrap_or("pg_hosts.conf"));
            assert_eq!(postgres.cached().parameters.get("hosts_file"), location.to_str().filter(|_| major == 190_000));

            postgres.write_access_files().await;
            postgres.save_backups().await;
            fs::remove_file(&file).unwrap();
            postgres.restore_backups().await;
            let text = fs::read_to_string(&file).unwrap();
            assert!(text.ends_with(if is_written { "\n* a.crt a.key\n" } else { "original\n" }), "{major}, {hosts_file:?}: {text}");
        }
    }
}
