//! `--generate-config`: generates a configuration that adopts a running server.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use dcs_core::Deadline;
use ha_engine::postgres::inspect::{self, Survey};
use ha_engine::settings::values;
use serde_json::{Map, Value, json};

use super::{Host, PLACEHOLDER, default_parameters, render, template};
use crate::config::env::Environment;

/// Timeout for all queries to the server.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Credential settings: libpq keyword, configuration key and libpq variable.
const CREDENTIALS: [(&str, &str, &str); 12] = [
    ("user", "username", "PGUSER"),
    ("password", "password", "PGPASSWORD"),
    ("sslmode", "sslmode", "PGSSLMODE"),
    ("sslcert", "sslcert", "PGSSLCERT"),
    ("sslkey", "sslkey", "PGSSLKEY"),
    ("sslpassword", "sslpassword", ""),
    ("sslrootcert", "sslrootcert", "PGSSLROOTCERT"),
    ("sslcrl", "sslcrl", "PGSSLCRL"),
    ("sslcrldir", "sslcrldir", "PGSSLCRLDIR"),
    ("gssencmode", "gssencmode", "PGGSSENCMODE"),
    ("channel_binding", "channel_binding", "PGCHANNELBINDING"),
    ("sslnegotiation", "sslnegotiation", "PGSSLNEGOTIATION"),
];
/// The connection keywords that locate the server, and their libpq variables.
const SERVER_KEYWORDS: [(&str, &str); 3] = [("host", "PGHOST"), ("port", "PGPORT"), ("dbname", "PGDATABASE")];
/// Implicit defaults of a connection string.
const DSN_DEFAULTS: [(&str, &str); 4] =
    [("sslmode", "prefer"), ("gssencmode", "prefer"), ("channel_binding", "prefer"), ("sslnegotiation", "postgres")];
/// Parameters that stay in the local file: file locations, and commands, which editors of the dynamic configuration must not control.
pub(crate) const LOCAL_PARAMETERS: [&str; 9] = [
    "archive_command",
    "restore_command",
    "archive_cleanup_command",
    "recovery_end_command",
    "ssl_passphrase_command",
    "hba_file",
    "ident_file",
    "hosts_file",
    "config_file",
];
/// The keywords that begin a line of `pg_hba.conf`. The last three exist since PostgreSQL 16.
const HBA_KEYWORDS: [&str; 9] =
    ["local", "host", "hostssl", "hostnossl", "hostgssenc", "hostnogssenc", "include", "include_if_exists", "include_dir"];

/// The settings read from the server.
pub(crate) struct RunningServer {
    pub(crate) survey: Survey,
    /// The libpq parameters of the connection that was used.
    connection: BTreeMap<String, String>,
    /// The lines of `pg_hba.conf`, if it is in the default location.
    pg_hba: Option<Vec<String>>,
    /// The lines of `pg_ident.conf`, if it is in the default location.
    pg_ident: Option<Vec<String>>,
    /// The lines of `pg_hosts.conf`, if it is in the default location.
    pg_hosts: Option<Vec<String>>,
    pub(crate) bin_dir: String,
}

impl RunningServer {
    /// Inspects the server as the superuser named by `dsn`, libpq's variables or `PATRONI_*`. Calls `prompt_password` if none is set.
    ///
    /// # Errors
    ///
    /// The server cannot be inspected.
    pub(crate) async fn find(
        dsn: Option<&str>,
        environment: &Environment,
        variable: impl Fn(&str) -> Option<String>,
        prompt_password: impl AsyncFnOnce(&str) -> Option<String>,
    ) -> Result<Self, String> {
        let mut connection = connection(dsn, environment, variable)?;
        if !connection.contains_key("password") {
            let user = connection.get("user").cloned().unwrap_or_default();
            let password = prompt_password(&format!("Password of `{user}`: "))
                .await
                .ok_or_else(|| format!("no password supplied for user `{user}`\n\nhint: set PGPASSWORD, or include it in --dsn"))?;
            connection.insert("password".to_owned(), password);
        }
        let survey = inspect::survey(&connection, Deadline::after(QUERY_TIMEOUT)).await.map_err(|error| error.to_string())?;
        let parameter = |name: &str| survey.parameters.get(name).map(String::as_str).unwrap_or_default();
        let data_dir = Path::new(parameter("data_directory"));
        let bin_dir = bin_dir(data_dir)?;
        let lines = |parameter_name: &str, file: &str| -> Result<Option<Vec<String>>, String> {
            let path = data_dir.join(file);
            if Path::new(parameter(parameter_name)) != path {
                return Ok(None);
            }
            let text = fs::read_to_string(&path).map_err(|error| format!("cannot read `{}`: {error}", path.display()))?;
            Ok(Some(text.lines().map(|line| line.trim().to_owned()).collect()))
        };
        let keywords = if survey.version >= 160_000 { &HBA_KEYWORDS[..] } else { &HBA_KEYWORDS[..6] };
        let is_rule = |line: &String| line.split_whitespace().next().is_some_and(|word| keywords.contains(&word));
        let is_mapping = |line: &String| !line.is_empty() && !line.starts_with('#');
        let pg_hba = lines("hba_file", "pg_hba.conf")?.map(|lines| lines.into_iter().filter(is_rule).collect());
        let pg_ident = lines("ident_file", "pg_ident.conf")?.map(|lines| lines.into_iter().filter(is_mapping).collect());
        let pg_hosts = if data_dir.join("pg_hosts.conf").exists() { lines("hosts_file", "pg_hosts.conf")? } else { None };
        let pg_hosts = pg_hosts.map(|lines| lines.into_iter().filter(is_mapping).collect());
        Ok(Self { survey, connection, pg_hba, pg_ident, pg_hosts, bin_dir })
    }
}

/// Returns the connection parameters. `dsn` takes precedence, then libpq's variables, then the `PATRONI_*` superuser variables.
fn connection(
    dsn: Option<&str>,
    environment: &Environment,
    variable: impl Fn(&str) -> Option<String>,
) -> Result<BTreeMap<String, String>, String> {
    let mut connection = match dsn {
        Some(dsn) => inspect::connection_keywords(dsn).ok_or("Failed to parse DSN string")?,
        None => BTreeMap::new(),
    };
    let tree = Value::Object(environment.tree().to_map());
    for (keyword, config_key, libpq_variable) in
        CREDENTIALS.into_iter().chain(SERVER_KEYWORDS.map(|(keyword, libpq_variable)| (keyword, "", libpq_variable)))
    {
        let from_libpq = || variable(libpq_variable).filter(|value| !libpq_variable.is_empty() && !value.is_empty());
        let from_config = || tree.pointer(&format!("/postgresql/authentication/superuser/{config_key}")).map(values::text);
        if !connection.contains_key(keyword)
            && let Some(value) = from_libpq().or_else(from_config)
        {
            connection.insert(keyword.to_owned(), value);
        }
    }
    if dsn.is_some() {
        for (keyword, value) in DSN_DEFAULTS {
            connection.entry(keyword.to_owned()).or_insert_with(|| value.to_owned());
        }
    }
    if !connection.contains_key("user")
        && let Ok(Some(user)) = nix::unistd::User::from_uid(nix::unistd::geteuid())
    {
        connection.insert("user".to_owned(), user.name);
    }
    Ok(connection)
}

/// Returns the directory of the running postmaster's executable.
fn bin_dir(data_dir: &Path) -> Result<String, String> {
    let path = data_dir.join("postmaster.pid");
    let text = fs::read_to_string(&path).map_err(|error| {
        format!("cannot read `{}`: {error}\n\nhint: run this on the database host, as the server's user", path.display())
    })?;
    let pid: u32 = text
        .lines()
        .next()
        .and_then(|line| line.trim().parse().ok())
        .ok_or_else(|| format!("`{}` does not begin with a process ID", path.display()))?;
    let program = fs::read_link(format!("/proc/{pid}/exe")).map_err(|error| {
        format!("cannot find the postmaster's executable (pid {pid}): {error}\n\nhint: run this command as the user that runs PostgreSQL")
    })?;
    Ok(program.parent().map(|directory| directory.to_string_lossy().into_owned()).unwrap_or_default())
}

/// Renders the configuration that adopts `server`, without a final newline.
pub(in crate::config) fn configuration(host: Option<&Host>, environment: &Environment, server: &RunningServer) -> String {
    let mut config = template(host, environment);
    let parameters = &server.survey.parameters;
    let get = |name: &str| parameters.get(name).filter(|value| !value.is_empty());
    let (mut shared, mut local) = (default_parameters(), Map::new());
    for (name, value) in parameters {
        match name.as_str() {
            "data_directory" | "cluster_name" | "listen_addresses" | "port" => {}
            name if LOCAL_PARAMETERS.contains(&name) => drop(local.insert(name.to_owned(), value.as_str().into())),
            name => drop(shared.insert(name.to_owned(), value.as_str().into())),
        }
    }
    if let Some(name) = get("cluster_name") {
        config["scope"] = name.as_str().into();
    }

    let postgresql = &mut config["postgresql"];
    let port = get("port").map_or("5432", String::as_str);
    let address = values::text(&postgresql["connect_address"]);
    let address = address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host);
    let connect_port = server.connection.get("port").map_or(port, String::as_str);
    postgresql["connect_address"] = format!("{address}:{connect_port}").into();
    postgresql["listen"] = format!("{}:{port}", get("listen_addresses").map(String::as_str).unwrap_or_default()).into();
    postgresql["bin_dir"] = server.bin_dir.as_str().into();
    if let Some(directory) = get("data_directory") {
        postgresql["data_dir"] = directory.as_str().into();
        // Distributions keep `postgresql.conf` outside the data directory, where the agent would not find it by default.
        let configured = get("config_file").and_then(|file| Path::new(file).parent()).filter(|parent| *parent != Path::new(directory));
        if let Some(config_dir) = configured {
            postgresql["config_dir"] = config_dir.to_string_lossy().into();
        }
    }
    let superuser: Map<String, Value> = CREDENTIALS
        .iter()
        .filter(|(keyword, ..)| inspect::is_known_to(keyword, server.survey.version))
        .filter_map(|(keyword, key, _)| Some(((*key).to_owned(), server.connection.get(*keyword)?.as_str().into())))
        .collect();
    postgresql["authentication"] = json!({"superuser": superuser, "replication": {"username": PLACEHOLDER, "password": PLACEHOLDER}});
    postgresql["parameters"] = local.into();
    if let Some(lines) = &server.pg_hba {
        postgresql["pg_hba"] = json!(lines);
    }
    for (key, lines) in [("pg_ident", &server.pg_ident), ("pg_hosts", &server.pg_hosts)] {
        if let Some(lines) = lines.as_ref().filter(|lines| !lines.is_empty()) {
            postgresql[key] = json!(lines);
        }
    }
    render(&config, &json!({"parameters": shared, "use_slots": true}))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::config::tree::Source;
    use crate::config::yaml;

    fn server(parameters: &[(&str, &str)]) -> RunningServer {
        let parameters = parameters.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let connection =
            connection(Some("host=/run user=boss password=secret"), &Environment::empty(), |_| None).expect("a connection string");
        RunningServer {
            survey: Survey { version: 150_013, parameters },
            connection,
            pg_hba: Some(vec!["local all all peer".to_owned()]),
            pg_ident: Some(Vec::new()),
            pg_hosts: None,
            bin_dir: "/usr/lib/postgresql/15/bin".to_owned(),
        }
    }

    fn read(server: &RunningServer, environment: &Environment) -> Value {
        let host = Host { name: "node1".to_owned(), address: "192.0.2.1".to_owned() };
        let text = configuration(Some(&host), environment, server);
        yaml::parse(&text, &Arc::new(Source::Variable("TEST".to_owned()))).expect("valid YAML").root.to_value()
    }

    /// Must hold: C15-4
    #[test]
    fn generated_file_contains_every_server_parameter() {
        let config = read(
            &server(&[
                ("archive_command", "cp %p /archive/%f"),
                ("cluster_name", "shop"),
                ("config_file", "/etc/postgresql/15/main/postgresql.conf"),
                ("data_directory", "/srv/data"),
                ("listen_addresses", "localhost, 10.0.0.1"),
                ("max_connections", "77"),
                ("port", "5433"),
                ("work_mem", "8MB"),
            ]),
            &Environment::empty(),
        );
        let postgresql = &config["postgresql"];
        let shared = &config["bootstrap"]["dcs"]["postgresql"]["parameters"];
        assert_eq!(
            (&shared["max_connections"], &shared["work_mem"], &shared["wal_log_hints"]),
            (&json!("77"), &json!("8MB"), &json!("on"))
        );
        assert_eq!(postgresql["parameters"]["archive_command"], "cp %p /archive/%f");
        assert_eq!((&config["scope"], &postgresql["data_dir"]), (&json!("shop"), &json!("/srv/data")));
        assert_eq!((&postgresql["listen"], &postgresql["connect_address"]), (&json!("localhost, 10.0.0.1:5433"), &json!("192.0.2.1:5433")));
        assert_eq!(postgresql["config_dir"], "/etc/postgresql/15/main");
        assert_eq!((&postgresql["pg_hba"], postgresql.get("pg_ident")), (&json!(["local all all peer"]), None));
        let superuser =
            json!({"username": "boss", "password": "secret", "sslmode": "prefer", "gssencmode": "prefer", "channel_binding": "prefer"});
        assert_eq!(postgresql["authentication"]["superuser"], superuser, "PostgreSQL 15 has no sslnegotiation");
    }

    #[test]
    fn superuser_comes_from_dsn_then_libpq_then_patroni_variables() {
        let environment = Environment::read([("PATRONI_SUPERUSER_USERNAME", "ours"), ("PATRONI_SUPERUSER_PASSWORD", "ours")]);
        let libpq = |name: &str| (name == "PGUSER").then(|| "theirs".to_owned());
        let user = |dsn| connection(dsn, &environment, libpq).map(|found| (found["user"].clone(), found["password"].clone()));
        assert_eq!(user(Some("postgres://typed:secret@h/d")), Ok(("typed".to_owned(), "secret".to_owned())));
        assert_eq!(user(None), Ok(("theirs".to_owned(), "ours".to_owned())));
        assert_eq!(user(Some("nonsense")), Err("Failed to parse DSN string".to_owned()));
    }

    #[test]
    fn pg_hosts_and_its_location_stay_local() {
        let mut server = server(&[("hosts_file", "/srv/data/pg_hosts.conf")]);
        server.pg_hosts = Some(vec!["db.example.org a.crt a.key".to_owned()]);
        let config = read(&server, &Environment::empty());
        assert_eq!(config["postgresql"]["pg_hosts"], json!(["db.example.org a.crt a.key"]));
        assert_eq!(config["postgresql"]["parameters"]["hosts_file"], "/srv/data/pg_hosts.conf");
    }
}
