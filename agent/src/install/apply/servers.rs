//! PostgreSQL servers that run on a host before it becomes a node: the empty server of Debian's package, or a server to adopt.

use std::fs;
use std::path::Path;

use anyhow::{Result, bail, ensure};
use nix::unistd::User;

use super::command::{Command, is_installed};
use super::service::systemctl;
use crate::install::bundle::Bundle;
use crate::install::cluster::Adopted;
use crate::install::init::adopt;

/// The first object ID that `initdb` does not use.
const FIRST_USER_OID: u32 = 16_384;
/// The number of databases that `initdb` creates: `template0`, `template1` and `postgres`.
const INITIAL_DATABASES: usize = 3;
const AGENT_ROLE: &str = "quorate_superuser";

/// A server that Debian's tools manage.
pub(super) struct Packaged {
    version: String,
    name: String,
    is_running: bool,
}

/// Returns the packaged servers that must stop because they use the node's `port`. Fails if one has data and is not being adopted.
pub(super) async fn conflicting_servers(port: u16, adopted: Option<&Adopted>) -> Result<Vec<Packaged>> {
    if !is_installed("pg_lsclusters") {
        return Ok(Vec::new());
    }
    let mut servers = Vec::new();
    for line in Command::new("pg_lsclusters").args(["--no-header"]).run().await?.lines() {
        let [version, name, server_port, status, _owner, data_dir, ..] = Vec::from_iter(line.split_whitespace())[..] else { continue };
        let server = Packaged { version: version.to_owned(), name: name.to_owned(), is_running: status.starts_with("online") };
        let starts_at_boot = fs::read_to_string(server.start_conf()).is_ok_and(|text| text.lines().any(|line| line.trim() == "auto"));
        if server_port != port.to_string() || !(server.is_running || starts_at_boot) {
            continue;
        }
        ensure!(
            adopted.is_some_and(|adopted| adopted.data_dir == data_dir) || is_unused(Path::new(data_dir)),
            "the PostgreSQL server {version}/{name} has port {port}, and {data_dir} holds data\n\n\
             hint: create the cluster with --adopt or another --pg-port, or stop that server and put `manual` into {}",
            server.start_conf()
        );
        servers.push(server);
    }
    Ok(servers)
}

/// Whether `data_dir` has only the databases and tables that `initdb` creates. Returns `false` if it cannot be read.
pub(super) fn is_unused(data_dir: &Path) -> bool {
    let numeric_entries = |directory: &Path| {
        let entries = fs::read_dir(directory).ok()?.flatten();
        Some(Vec::from_iter(entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok())))
    };
    let base = data_dir.join("base");
    let is_empty =
        |oid: &u32| numeric_entries(&base.join(oid.to_string())).is_some_and(|files| files.iter().all(|file| *file < FIRST_USER_OID));
    let has_only_initial_databases =
        numeric_entries(&base).is_some_and(|oids| oids.len() == INITIAL_DATABASES && oids.iter().all(is_empty));
    let has_no_tablespace = numeric_entries(&data_dir.join("pg_tblspc")).is_some_and(|tablespaces| tablespaces.is_empty());
    has_only_initial_databases && has_no_tablespace && !data_dir.join("standby.signal").exists()
}

impl Packaged {
    pub(super) fn is_running(&self) -> bool {
        self.is_running
    }

    pub(super) fn describe(&self) -> String {
        format!("stop the PostgreSQL server {}/{}, and keep it from starting at boot", self.version, self.name)
    }

    /// Stops the server and disables its start at boot. Keeps its data.
    pub(super) async fn stop(&self) -> Result<()> {
        fs::write(self.start_conf(), "manual\n")?;
        if self.is_running {
            Command::new("pg_ctlcluster").args([&self.version, &self.name, "stop"]).without_timeout().run().await?;
        }
        Ok(())
    }

    fn start_conf(&self) -> String {
        format!("/etc/postgresql/{}/{}/start.conf", self.version, self.name)
    }
}

/// Disables and stops the unit of an adopted server on RHEL. Debian's `postgresql` unit is left alone: it controls the other servers too.
pub(super) async fn release_adopted(server: &Adopted) -> Result<()> {
    let version = server.bin_dir.strip_prefix("/usr/pgsql").and_then(|rest| rest.split('/').next()).unwrap_or_default();
    let unit = format!("postgresql{version}");
    let environment = systemctl(&["show", "--property=Environment"], &[&unit]).run().await?;
    let data_dir = environment.split(['=', ' ']).skip_while(|word| *word != "PGDATA").nth(1);
    if data_dir.is_some_and(|data_dir| Path::new(data_dir) == Path::new(&server.data_dir)) {
        systemctl(&["disable", "--now"], &[&unit]).without_timeout().run().await?;
    }
    Ok(())
}

/// Returns the script that creates the agent's users on the adopted server, or `None` if the user has already run it.
pub(in crate::install) async fn users_script(bundle: &Bundle, server: &Adopted, user: &User) -> Result<Option<String>> {
    let Some(script) = bundle.files.get(adopt::SCRIPT) else { return Ok(None) };
    let count = format!("SELECT count(*) FROM pg_roles WHERE rolname = '{AGENT_ROLE}'");
    let login_error = match psql(server, user).input(count.clone()).run().await {
        Ok(count) if count == "0" => return Ok(Some(script.clone())),
        // An earlier attempt may have set other passwords.
        Ok(_) => return Ok(Some(script.replace("CREATE ROLE", "ALTER ROLE"))),
        Err(login_error) => login_error,
    };
    let password = bundle.files.get("superuser.password").map_or("", |password| password.trim());
    let as_agent = || psql(server, user).args(["-U", AGENT_ROLE]).env("PGPASSWORD", password).input(count.clone());
    if as_agent().run().await.is_ok() || as_agent().args(["-h", "localhost"]).run().await.is_ok() {
        return Ok(None);
    }
    bail!("cannot log in to the server to adopt: {login_error:#}\n\nhint: start it, or run {} there as a superuser", adopt::SCRIPT)
}

pub(in crate::install) async fn create_users(script: String, server: &Adopted, user: &User) -> Result<()> {
    psql(server, user).input(script).run().await.map(drop)
}

fn psql(server: &Adopted, user: &User) -> Command {
    let command = Command::as_user(user, &format!("{}/psql", server.bin_dir));
    let host = server.socket_dir().into_iter().flat_map(|socket| ["-h", socket]);
    command.args(["-XAtqw", "-v", "ON_ERROR_STOP=1", "-d", "postgres", "-p", &server.port.to_string()]).args(host)
}
