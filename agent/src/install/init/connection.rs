//! Renders the connection settings for applications. No I/O.

use std::fmt::Write as _;

use super::Files;
use crate::install::cluster::{CA_CERT, Cluster, Database, Kind, Member, PGBOUNCER_PORT};

/// The file with the connection settings that name no database.
pub(super) const WITHOUT_DATABASE: &str = "connection.env";

/// The connect timeout for one host, in seconds. Without it, a host that has lost power delays a client for over two minutes.
const CONNECT_TIMEOUT: u8 = 3;
/// The connect timeout for a router, which holds logins during a switchover. It covers the defaults of `quorate.drain_timeout` and
/// `quorate.hold_timeout`. `tcp_user_timeout` ends the attempt sooner if the router's host is dead.
const ROUTER_CONNECT_TIMEOUT: u8 = 35;
/// The range of [`Connection::dead_host_timeout`], in seconds. The lower bound leaves time for a few retransmissions.
const MIN_DEAD_HOST_TIMEOUT: u16 = 3;
const MAX_DEAD_HOST_TIMEOUT: u16 = 60;

type Parameters = Vec<(&'static str, String)>;

/// An application's connection to the primary, which goes through the routers if there are any.
pub(super) struct Connection<'a> {
    cluster: &'a Cluster,
    database: Option<&'a Database>,
}

/// The members that a client tries in order.
struct Servers<'a> {
    members: Vec<&'a Member>,
    first_port: u16,
}

impl<'a> Connection<'a> {
    /// Returns one connection for each database, or a single one without a database if the description has none.
    pub(super) fn all(cluster: &'a Cluster) -> Vec<Self> {
        if cluster.databases.is_empty() {
            return vec![Self { cluster, database: None }];
        }
        cluster.databases.iter().map(|database| Self { cluster, database: Some(database) }).collect()
    }

    pub(super) fn file(&self) -> String {
        self.database.map_or_else(|| WITHOUT_DATABASE.to_owned(), |database| format!("{}.env", database.name))
    }

    pub(super) fn passfile(&self) -> Option<String> {
        self.database.map(Database::passfile)
    }

    /// Whether [`Self::plain_uri`] suits a driver that accepts only one host.
    pub(super) fn has_one_host(&self) -> bool {
        self.entry_points().members.len() == 1
    }

    pub(super) fn conninfo(&self) -> String {
        self.keywords(&self.entry_points(), [self.pool_timeouts(), self.target(), self.tls_and_login()].concat())
    }

    pub(super) fn uri(&self) -> String {
        self.uri_with([self.pool_timeouts(), self.target()].concat())
    }

    /// Returns a URI without timeouts, for asyncpg. That driver passes unknown parameters to the server, which then rejects the login.
    pub(super) fn plain_uri(&self) -> String {
        self.uri_with(self.target())
    }

    /// Returns the JDBC URL. It omits `socketTimeout`, which would also abort a long statement.
    pub(super) fn jdbc_url(&self) -> String {
        let name = self.name();
        let mut parameters = Vec::from_iter(self.database.map(|_| ("user", name.to_owned())));
        parameters.extend([("connectTimeout", CONNECT_TIMEOUT.to_string()), ("tcpKeepAlive", "true".to_owned())]);
        // The router's PgBouncer may predate the support for prepared statements.
        let (key, value) = if self.cluster.has_router() { ("prepareThreshold", "0") } else { ("targetServerType", "primary") };
        parameters.push((key, value.to_owned()));
        parameters.extend(tls());
        format!("jdbc:postgresql://{}/{name}?{}", self.entry_points().addresses(), joined(&parameters, "&"))
    }

    /// Returns the connection string for bulk loads and dumps. It omits `tcp_user_timeout`, which would disconnect a healthy sender whose
    /// server waits for a lock. It bypasses the routers, because `pg_dump` and `pg_restore` leave their settings in a pooled session.
    fn bulk_conninfo(&self) -> String {
        let timeouts = timeouts(CONNECT_TIMEOUT, [30, 10, 3]);
        self.keywords(&self.nodes(), [timeouts, only_primary(), self.tls_and_login()].concat())
    }

    /// Returns the content of [`Self::file`], in the syntax that shells, systemd and dotenv libraries share. No value contains a quote.
    fn variables(&self) -> String {
        let (ttl, timeout) = (self.cluster.current_ttl(), self.dead_host_timeout());
        let mut text = format!(
            "# Connection settings for the cluster {}, whose ttl is {ttl} s. Paths start at the application's working directory.\n\
             # This file is generated. \"Connect applications\" in the manual has the settings for each driver's pool.\n",
            self.cluster.name
        );
        let mut section = |comment: &str, variables: &[(&str, String)]| {
            let _ = writeln!(text, "\n# {comment}");
            text.extend(variables.iter().map(|(name, value)| format!("{name}='{value}'\n")));
        };
        section(
            &format!("libpq and the drivers that use it, such as psycopg. A session ends when its host has been silent for {timeout} s."),
            &[("DATABASE_CONNINFO", self.conninfo()), ("DATABASE_URL", self.uri())],
        );
        section("Bulk loads and dumps with libpq.", &[("BULK_DATABASE_CONNINFO", self.bulk_conninfo())]);
        section(
            "pgJDBC, asyncpg and node-postgres need HAProxy or a router to detect a dead host. node-postgres accepts only one host.",
            &[("JDBC_DATABASE_URL", self.jdbc_url()), ("PLAIN_DATABASE_URL", self.plain_uri())],
        );
        if let Some(passfile) = self.passfile() {
            section("The password, for the drivers that do not read `passfile`.", &[("PGPASSFILE", passfile)]);
        }
        text
    }

    /// Returns the seconds after which libpq disconnects from an unresponsive host. A worker may wait twice: on its own connection, and
    /// then on an idle one that it takes from the pool just before that one times out. Both waits fit into one failover.
    fn dead_host_timeout(&self) -> u16 {
        (self.cluster.current_ttl() / 2).clamp(MIN_DEAD_HOST_TIMEOUT, MAX_DEAD_HOST_TIMEOUT)
    }

    /// Returns the timeouts for pooled connections. Keepalives cover a session that is idle or awaits a response, and `tcp_user_timeout`
    /// covers unacknowledged data. A healthy host responds to the probes however long a statement runs.
    fn pool_timeouts(&self) -> Parameters {
        let timeout = self.dead_host_timeout();
        let idle = timeout / 2;
        let connect_timeout = if self.cluster.has_router() { ROUTER_CONNECT_TIMEOUT } else { CONNECT_TIMEOUT };
        let mut parameters = timeouts(connect_timeout, [idle, 1, timeout - idle]);
        parameters.push(("tcp_user_timeout", (u32::from(timeout) * 1000).to_string()));
        parameters
    }

    /// Returns the parameters that select the primary. A router needs none, because it forwards only to the primary.
    fn target(&self) -> Parameters {
        if self.cluster.has_router() { Vec::new() } else { only_primary() }
    }

    fn tls_and_login(&self) -> Parameters {
        let name = self.name();
        let login = self.passfile().map(|passfile| [("dbname", name.to_owned()), ("user", name.to_owned()), ("passfile", passfile)]);
        tls().into_iter().chain(login.into_iter().flatten()).collect()
    }

    fn keywords(&self, servers: &Servers<'_>, parameters: Parameters) -> String {
        let hosts = Vec::from_iter(servers.members.iter().map(|member| member.host.as_str())).join(",");
        let ports = Vec::from_iter(servers.members.iter().map(|member| member.port(servers.first_port).to_string())).join(",");
        format!("host={hosts} port={ports} {}", joined(&parameters, " "))
    }

    /// Builds a URI. Names and hosts need no escaping, because they contain only characters that are valid in a URI.
    fn uri_with(&self, mut parameters: Parameters) -> String {
        parameters.extend(tls());
        parameters.extend(self.passfile().map(|passfile| ("passfile", passfile)));
        let name = self.name();
        let user = if self.database.is_some() { format!("{name}@") } else { String::new() };
        format!("postgresql://{user}{}/{name}?{}", self.entry_points().addresses(), joined(&parameters, "&"))
    }

    /// Returns the name of the database and its owner, or an empty string if there is no database.
    fn name(&self) -> &str {
        self.database.map_or("", |database| &database.name)
    }

    fn entry_points(&self) -> Servers<'a> {
        if !self.cluster.has_router() {
            return self.nodes();
        }
        Servers { members: self.cluster.of_kind(Kind::Router).collect(), first_port: PGBOUNCER_PORT }
    }

    fn nodes(&self) -> Servers<'a> {
        Servers { members: self.cluster.of_kind(Kind::Node).collect(), first_port: self.cluster.ports.postgresql }
    }
}

impl Servers<'_> {
    fn addresses(&self) -> String {
        Vec::from_iter(self.members.iter().map(|member| member.address(self.first_port))).join(",")
    }
}

/// Returns the applications' files. If `has_generic_file` is set, the file without a database is still updated once databases exist.
pub(super) fn files(cluster: &Cluster, has_generic_file: bool) -> Files {
    let generic = has_generic_file.then_some(Connection { cluster, database: None });
    generic.into_iter().chain(Connection::all(cluster)).map(|connection| (connection.file(), connection.variables())).collect()
}

fn timeouts(connect_timeout: u8, [idle, interval, count]: [u16; 3]) -> Parameters {
    vec![
        ("connect_timeout", connect_timeout.to_string()),
        ("keepalives_idle", idle.to_string()),
        ("keepalives_interval", interval.to_string()),
        ("keepalives_count", count.to_string()),
    ]
}

fn only_primary() -> Parameters {
    vec![("target_session_attrs", "read-write".to_owned())]
}

fn tls() -> Parameters {
    vec![("sslmode", "verify-full".to_owned()), ("sslrootcert", CA_CERT.to_owned())]
}

fn joined(parameters: &Parameters, separator: &str) -> String {
    Vec::from_iter(parameters.iter().map(|(key, value)| format!("{key}={value}"))).join(separator)
}
