//! `--adopt`: reads the settings of a running server, without changing it.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use postgres_protocol::password::scram_sha_256;

use super::Files;
use crate::config::{Environment, LOCAL_PARAMETERS, RunningServer};
use crate::install::cluster::{Adopted, Roles};
use crate::install::directory;

const MANUAL_ADOPTION_HINT: &str = "or adopt the server with `quorate --generate-config`";

/// The parameters that the generated files set, and that `ALTER SYSTEM` would override.
const REPLACED_PARAMETERS: [&str; 7] =
    ["ssl_cert_file", "ssl_key_file", "ssl_ca_file", "ssl_crl_file", "hba_file", "ident_file", "hosts_file"];

/// Other parameters that the nodes do not inherit from the adopted server.
const DROPPED_PARAMETERS: [&str; 7] =
    ["ssl", "cluster_name", "external_pid_file", "stats_temp_directory", "max_stack_depth", "synchronous_standby_names", "wal_log_hints"];

/// Inspects the server that becomes `node`.
pub(super) async fn inspect(dsn: &str, node: &str) -> Result<Adopted> {
    // Peer authentication needs no password.
    let found = RunningServer::find(Some(dsn), &Environment::empty(), |name| std::env::var(name).ok(), async |_| Some(String::new())).await;
    let hint = "hint: run --adopt on the server's host as its operating system user, with PGPASSWORD if the login needs it";
    let server = found.map_err(|error| anyhow!("{}\n\n{hint}", error.lines().next().unwrap_or_default()))?;
    ensure!(server.survey.version >= 130_000, "the server is older than PostgreSQL 13\n\nhint: upgrade it first");
    describe(node, server.bin_dir, server.survey.parameters)
}

pub(super) fn describe(node: &str, bin_dir: String, mut parameters: BTreeMap<String, String>) -> Result<Adopted> {
    let mut take = |name: &str| parameters.remove(name).with_context(|| format!("the server does not report `{name}`"));
    let (data_dir, config_file) = (take("data_directory")?, take("config_file")?);
    ensure!(!Path::new(&data_dir).join("standby.signal").exists(), "the server is a standby\n\nhint: adopt its primary");
    ensure!(
        take("ssl_ca_file").unwrap_or_default().is_empty(),
        "the server verifies client certificates, and the cluster's CA would replace their CA\n\nhint: unset `ssl_ca_file`, {MANUAL_ADOPTION_HINT}"
    );
    let altered = fs::read_to_string(format!("{data_dir}/postgresql.auto.conf")).unwrap_or_default();
    if let Some(name) =
        altered.lines().filter_map(|line| line.split([' ', '=']).next()).find(|name| *name == "ssl" || REPLACED_PARAMETERS.contains(name))
    {
        bail!(
            "postgresql.auto.conf would override the cluster's `{name}`\n\nhint: run `ALTER SYSTEM RESET {name}`, {MANUAL_ADOPTION_HINT}"
        );
    }
    let config_dir = config_file.strip_suffix("/postgresql.conf");
    let slots = fs::read_dir(format!("{data_dir}/pg_replslot")).with_context(|| format!("cannot list {data_dir}/pg_replslot"))?;
    let pg_hba = rules(&take("hba_file")?)?;
    let mut server = Adopted {
        node: node.to_owned(),
        port: take("port")?.parse()?,
        listen_addresses: take("listen_addresses")?,
        config_dir: config_dir
            .with_context(|| format!("{config_file} is not named postgresql.conf\n\nhint: rename it, {MANUAL_ADOPTION_HINT}"))?
            .to_owned(),
        socket_dirs: take("unix_socket_directories").ok(),
        has_dynamic_rules: !pg_hba.iter().any(|rule| has_secret(rule)),
        pg_hba,
        pg_ident: rules(&take("ident_file")?)?,
        slots: slots.flatten().map(|slot| slot.file_name().to_string_lossy().into_owned()).collect(),
        shared: BTreeMap::new(),
        local: BTreeMap::new(),
        bin_dir,
        data_dir,
    };
    let prevents_replication = [("wal_level", "minimal"), ("max_wal_senders", "0"), ("max_replication_slots", "0"), ("wal_keep_size", "0")];
    parameters.retain(|name, value| {
        !REPLACED_PARAMETERS.iter().chain(&DROPPED_PARAMETERS).any(|it| it == name) && !prevents_replication.contains(&(name, value))
    });
    (server.local, server.shared) = parameters.into_iter().partition(|(name, _)| LOCAL_PARAMETERS.contains(&name.as_str()));
    Ok(server)
}

pub(super) fn has_archive(server: &Adopted) -> bool {
    server.local.contains_key("archive_command") || server.shared.get("archive_library").is_some_and(|library| !library.is_empty())
}

/// Returns the rules in an HBA or user name map file.
fn rules(path: &str) -> Result<Vec<String>> {
    let text = directory::read(path)?.replace("\r\n", "\n").replace("\\\n", "");
    let rules: Vec<_> = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    let names_file = |rule: &&str| {
        let mut words = rule.split('#').next().unwrap_or_default().split([' ', '\t', ',']);
        matches!(words.next(), Some("include" | "include_dir" | "include_if_exists")) || words.any(|word| word.starts_with('@'))
    };
    ensure!(
        !rules.iter().any(names_file),
        "{path} includes a file, which the other nodes lack\n\nhint: inline that file, {MANUAL_ADOPTION_HINT}"
    );
    Ok(rules.into_iter().map(str::to_owned).collect())
}

/// Whether an HBA rule contains a password, which the dynamic configuration would expose.
fn has_secret(rule: &str) -> bool {
    ["ldapbindpasswd", "radiussecret"].iter().any(|option| rule.contains(option))
}

/// The name of the file with the output of [`roles_script`].
pub(in crate::install) const SCRIPT: &str = "adopt.sql";

/// Returns the SQL that creates the agent's users. It contains SCRAM verifiers, so no password can reach the server's log.
pub(super) fn roles_script(roles: &Roles, shared: &Files) -> String {
    let Roles { superuser, replication, rewind, .. } = roles;
    let login = |user: &str| format!("LOGIN PASSWORD '{}'", scram_sha_256(shared[&format!("{user}.password")].trim().as_bytes()));
    let [first, second, third] = ["superuser", "replication", "rewind"].map(login);
    format!(
        "\\set ON_ERROR_STOP on
\\connect postgres
BEGIN;
CREATE ROLE {superuser} SUPERUSER {first};
CREATE ROLE {replication} REPLICATION {second};
CREATE ROLE {rewind} {third};
GRANT CONNECT ON DATABASE postgres TO {replication}, {rewind};
GRANT EXECUTE ON FUNCTION pg_catalog.pg_ls_dir(text, boolean, boolean), pg_catalog.pg_stat_file(text, boolean),
  pg_catalog.pg_read_binary_file(text), pg_catalog.pg_read_binary_file(text, bigint, bigint, boolean) TO {rewind};
COMMIT;
"
    )
}
