//! Checks that inspect the network, the file system or PostgreSQL's programs.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use ha_engine::settings::values;
use serde_json::Value;

use super::{Context, Subject};
use crate::config::keys::Check;
use crate::config::sections::address::split_host_port;

/// Timeout after which a server counts as unreachable.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Hosts that other nodes cannot connect to.
const LOCAL_ONLY_HOSTS: [&str; 5] = ["127.0.0.1", "0.0.0.0", "*", "::1", "localhost"];
/// The programs that an agent requires.
const PROGRAMS: [&str; 6] = ["pg_ctl", "initdb", "pg_controldata", "pg_basebackup", "postgres", "pg_isready"];

pub(super) fn run(check: Check, value: &Value, context: &Context) -> Result<(), String> {
    match check {
        Check::ConnectAddress => connect_address(value, context),
        Check::ConsulHost => consul_host(value, context),
        Check::DataDir => data_dir(value, context),
        Check::Ipv4 => ipv4(value, context),
        Check::Ipv6 => ipv6(value, context),
        Check::Listen => listen(value, context),
        Check::ListenOnSeveral => listen_on_several(value, context),
        Check::LogFormat => log_format(value, context),
        Check::Program => program(value, context),
        Check::Reachable => reachable(value, context),
        Check::ReachableList => reachable_list(value, context),
        Check::ResolvableList => resolvable_list(value, context),
        Check::SynchronousMode => synchronous_mode(value, context),
        Check::WatchdogMode => watchdog_mode(value, context),
    }
}

pub(super) fn ensure_valid(is_valid: bool) -> Result<(), String> {
    if is_valid { Ok(()) } else { Err("Wrong value".to_owned()) }
}

fn host_port(value: &Value) -> Result<(String, u16), String> {
    let text = value.as_str().ok_or("contains a wrong value")?;
    split_host_port(text, Some(1)).map_err(|_| "contains a wrong value".to_owned())
}

pub(super) fn is_loopback(address: &Value) -> bool {
    host_port(address).is_ok_and(|(host, _)| host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback()))
}

fn connect_address(value: &Value, context: &Context) -> Result<(), String> {
    let (host, _) = host_port(value)?;
    if !context.inspects_host() {
        // Loopback passes, because a program may run a whole cluster on one machine.
        let is_wildcard = host.is_empty() || host == "*" || host.parse().is_ok_and(|address: IpAddr| address.is_unspecified());
        if is_wildcard || host.contains(',') {
            return Err("other nodes cannot connect to it; give one address of this node, and set the listen address separately".to_owned());
        }
        return Ok(());
    }
    if LOCAL_ONLY_HOSTS.contains(&host.as_str()) && !(context.is_one_machine && is_loopback(value)) {
        return Err(r#"must not contain "127.0.0.1", "0.0.0.0", "*", "::1", "localhost""#.to_owned());
    }
    Ok(())
}

fn listen(value: &Value, context: &Context) -> Result<(), String> {
    let (host, port) = host_port(value)?;
    check_port_free(&host, port, context)
}

fn listen_on_several(value: &Value, context: &Context) -> Result<(), String> {
    let (hosts, port) = host_port(value)?;
    let hosts: Vec<&str> = hosts.split(',').map(str::trim).collect();
    if hosts.len() > 1 && hosts.contains(&"*") {
        return Err("expecting '*' alone".to_owned());
    }
    hosts.into_iter().try_for_each(|host| check_port_free(host, port, context))
}

/// Checks that the port is free, unless that check is disabled.
fn check_port_free(host: &str, port: u16, context: &Context) -> Result<(), String> {
    let Subject::ThisHost(options) = context.subject else { return Ok(()) };
    let host = if host == "*" || host.is_empty() { "localhost" } else { host };
    let addresses = resolve(host, port)?;
    if !options.ignore_listen_port && addresses.iter().any(accepts_connection) {
        return Err(format!("Port {port} is already in use."));
    }
    Ok(())
}

fn reachable(value: &Value, context: &Context) -> Result<(), String> {
    let (host, port) = host_port(value)?;
    if !context.inspects_host() {
        return Ok(());
    }
    if resolve(&host, port)?.iter().any(accepts_connection) { Ok(()) } else { Err(format!("{} is not reachable", values::text(value))) }
}

/// Checks the address that the agent would use: `url` overrides `host`, and `port` overrides the port in it.
fn consul_host(value: &Value, context: &Context) -> Result<(), String> {
    const DEFAULT_PORT: u16 = 8500;

    if context.consul.get("url").is_some() || !context.inspects_host() {
        return Ok(());
    }
    let text = values::text(value);
    let (host, port) = split_host_port(&text, Some(DEFAULT_PORT)).map_err(|_| "contains a wrong value".to_owned())?;
    let port = context.consul["port"].as_u64().and_then(|port| u16::try_from(port).ok()).filter(|port| *port > 0).unwrap_or(port);
    if resolve(&host, port)?.iter().any(accepts_connection) {
        return Ok(());
    }
    let detail = if host_port(value)?.1 == port { String::new() } else { format!(" (port {port})") };
    Err(format!("{text}{detail} is not reachable"))
}

/// Checks that every item of a list, or of a comma-separated string, is reachable.
fn reachable_list(value: &Value, context: &Context) -> Result<(), String> {
    let items: Vec<Value> = match value {
        Value::String(text) => text.split(',').map(|item| item.trim().into()).collect(),
        Value::Array(items) => items.clone(),
        _ => return Err("contains a wrong value".to_owned()),
    };
    items.iter().try_for_each(|item| reachable(item, context))
}

/// Checks only that every host resolves. Raft partners need not be running, because one node has to start first.
fn resolvable_list(value: &Value, context: &Context) -> Result<(), String> {
    value.as_array().into_iter().flatten().try_for_each(|item| {
        let (host, port) = host_port(item)?;
        if !context.inspects_host() {
            return Ok(());
        }
        resolve(&host, port).map(drop).map_err(|error| format!("{host}: {error}"))
    })
}

fn resolve(host: &str, port: u16) -> Result<Vec<SocketAddr>, String> {
    (host, port).to_socket_addrs().map(Iterator::collect).map_err(|error| error.to_string())
}

fn accepts_connection(address: &SocketAddr) -> bool {
    TcpStream::connect_timeout(address, CONNECT_TIMEOUT).is_ok()
}

fn ipv4(value: &Value, _: &Context) -> Result<(), String> {
    let is_valid = value.as_str().is_some_and(|text| text.parse::<Ipv4Addr>().is_ok());
    if is_valid { Ok(()) } else { Err("Is not a valid ipv4 address".to_owned()) }
}

fn ipv6(value: &Value, _: &Context) -> Result<(), String> {
    let is_valid = value.as_str().is_some_and(|text| text.parse::<Ipv6Addr>().is_ok());
    if is_valid { Ok(()) } else { Err("Is not a valid ipv6 address".to_owned()) }
}

fn log_format(value: &Value, _: &Context) -> Result<(), String> {
    match value {
        Value::String(_) => Ok(()),
        Value::Array(items) if items.is_empty() => Err("should contain at least one item".to_owned()),
        Value::Array(items) => {
            let is_valid = |item: &Value| match item {
                Value::String(_) => true,
                Value::Object(map) => map.len() == 1 && map.values().all(Value::is_string),
                _ => false,
            };
            if items.iter().all(is_valid) {
                Ok(())
            } else {
                Err("each item should be a string or a dictionary with string values".to_owned())
            }
        }
        _ => Err("Should be a string or a list".to_owned()),
    }
}

fn watchdog_mode(value: &Value, _: &Context) -> Result<(), String> {
    match value {
        Value::Bool(on) => ensure_valid(!on),
        Value::String(word) => ensure_valid(["off", "automatic", "required"].contains(&word.as_str())),
        _ => Err("expected type is not a string".to_owned()),
    }
}

fn synchronous_mode(value: &Value, _: &Context) -> Result<(), String> {
    let quorum = value.as_str().is_some_and(|word| word.eq_ignore_ascii_case("quorum"));
    if quorum || values::bool_word(value).is_some() { Ok(()) } else { Err("invalid value for synchronous_mode".to_owned()) }
}

/// Finds the executable `name` in `directory`, or in `PATH` if `directory` is empty.
fn find_program(name: &str, directory: &str) -> Option<PathBuf> {
    which::which(if name.contains('/') { PathBuf::from(name) } else { Path::new(directory).join(name) }).ok()
}

fn search_path_name(directory: &str) -> &str {
    if directory.is_empty() { "$PATH" } else { directory }
}

fn program(value: &Value, context: &Context) -> Result<(), String> {
    let name = value.as_str().unwrap_or_default();
    if name.is_empty() {
        return Err("is an empty string".to_owned());
    }
    if !context.inspects_host() {
        return Ok(());
    }
    match find_program(name, &context.bin_dir) {
        Some(_) => Ok(()),
        None => Err(format!("does not contain '{name}' in '{}'", search_path_name(&context.bin_dir))),
    }
}

impl Context {
    pub(super) fn inspects_host(&self) -> bool {
        matches!(self.subject, Subject::ThisHost(_))
    }

    fn bin_name<'a>(&'a self, program: &'a str) -> &'a str {
        self.bin_name.get(program).and_then(Value::as_str).unwrap_or(program)
    }
}

/// Returns the findings for PostgreSQL's program directory: a missing directory, or missing programs.
pub(super) fn bin_directory(directory: &str, context: &Context) -> Vec<String> {
    if !context.inspects_host() {
        return Vec::new();
    }
    if !directory.is_empty() {
        match fs::metadata(directory) {
            Err(_) => return vec![format!("Directory '{directory}' does not exist.")],
            Ok(metadata) if !metadata.is_dir() => return vec![format!("'{directory}' is not a directory.")],
            Ok(_) => {}
        }
    }
    PROGRAMS
        .into_iter()
        .map(|program| context.bin_name(program))
        .filter(|name| find_program(name, directory).is_none())
        .map(|name| format!("does not contain '{name}' in '{}'", search_path_name(directory)))
        .collect()
}

fn data_dir(value: &Value, context: &Context) -> Result<(), String> {
    let text = value.as_str().unwrap_or_default();
    if text.is_empty() {
        return Err("is an empty string".to_owned());
    }
    if !context.inspects_host() {
        return Ok(());
    }
    let directory = Path::new(text);
    if directory.exists() && !directory.is_dir() {
        return Err("is not a directory".to_owned());
    }
    if is_empty(directory) {
        return Ok(());
    }
    let Ok(version) = fs::read_to_string(directory.join("PG_VERSION")) else {
        return Err("doesn't look like a valid data directory".to_owned());
    };
    let version = version.trim();
    if !directory.join("pg_wal").is_dir() {
        return Err("data dir for the cluster is not empty, but doesn't contain \"pg_wal\" directory".to_owned());
    }
    let binaries = major_version(context).unwrap_or_default();
    if version != binaries {
        return Err(format!(
            "data_dir directory postgresql version ({version}) doesn't match with 'postgres --version' output ({binaries})"
        ));
    }
    Ok(())
}

/// Whether PostgreSQL would treat the directory as empty.
fn is_empty(directory: &Path) -> bool {
    if directory.join("global/pg_control").is_file() {
        return false;
    }
    let Ok(entries) = fs::read_dir(directory) else { return true };
    entries.flatten().all(|entry| {
        let name = entry.file_name();
        name.as_encoded_bytes().starts_with(b".") || name == "lost+found"
    })
}

/// Returns the major version of the configured programs.
fn major_version(context: &Context) -> Option<String> {
    let program = find_program(context.bin_name("postgres"), &context.bin_dir)?;
    super::major_version_of(&program).ok().map(|major| major.to_string())
}
