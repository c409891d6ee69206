//! The settings with which applications connect. Pure.

use std::fmt::Write as _;

use super::Files;
use crate::cli::cluster::{CA_CERT, Cluster, Database, Kind, Member, PGBOUNCER_PORT};

/// The file with the settings that name no database.
pub(super) const WITHOUT_DATABASE: &str = "connection.env";

/// The seconds that a client waits for one host. Without a limit, a host that has lost power delays it for over two minutes.
const CONNECT_TIMEOUT: u8 = 3;
/// The same for a router, which holds a login during a switchover: the defaults of `quorate.drain_timeout` and `quorate.hold_timeout`.
/// `tcp_user_timeout` ends the attempt sooner if the router's host is dead.
const ROUTER_CONNECT_TIMEOUT: u8 = 35;
/// The range of [`Connection::silence_limit`], in seconds. The lower bound leaves time for a few retransmissions.
const SHORTEST_SILENCE: u16 = 3;
const LONGEST_SILENCE: u16 = 60;

type Parameters = Vec<(&'static str, String)>;

/// How an application reaches the primary: through the routers, if there are any.
pub(super) struct Connection<'a> {
    cluster: &'a Cluster,
    database: Option<&'a Database>,
}

/// The members that a client tries in turn.
struct Servers<'a> {
    members: Vec<&'a Member>,
    first_port: u16,
}

impl<'a> Connection<'a> {
    /// One for each database, or one without a database if the description has none.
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
        self.entry().members.len() == 1
    }

    pub(super) fn conninfo(&self) -> String {
        self.keywords(&self.entry(), [self.pool_timeouts(), self.target(), self.tls_and_login()].concat())
    }

    pub(super) fn uri(&self) -> String {
        self.uri_with([self.pool_timeouts(), self.target()].concat())
    }

    /// asyncpg sends the parameters that it does not know to the server, which refuses the login. So this URI has no timeouts.
    pub(super) fn plain_uri(&self) -> String {
        self.uri_with(self.target())
    }

    /// It has no `socketTimeout`, which would also end a long statement.
    pub(super) fn jdbc_url(&self) -> String {
        let name = self.name();
        let mut parameters = Vec::from_iter(self.database.map(|_| ("user", name.to_owned())));
        parameters.extend([("connectTimeout", CONNECT_TIMEOUT.to_string()), ("tcpKeepAlive", "true".to_owned())]);
        // The router's PgBouncer may predate the support for prepared statements.
        let (key, value) = if self.cluster.has_router() { ("prepareThreshold", "0") } else { ("targetServerType", "primary") };
        parameters.push((key, value.to_owned()));
        parameters.extend(tls());
        format!("jdbc:postgresql://{}/{name}?{}", self.entry().addresses(), joined(&parameters, "&"))
    }

    /// For bulk loads and dumps. `tcp_user_timeout` would end a healthy sender whose server waits for a lock. The string bypasses the
    /// routers, because `pg_dump` and `pg_restore` leave their settings in a pooled session.
    fn bulk_conninfo(&self) -> String {
        let timeouts = timeouts(CONNECT_TIMEOUT, [30, 10, 3]);
        self.keywords(&self.nodes(), [timeouts, only_primary(), self.tls_and_login()].concat())
    }

    /// The content of [`Self::file`], in the syntax that shells, systemd and dotenv libraries share. No value has a quote.
    fn variables(&self) -> String {
        let (ttl, limit) = (self.cluster.current_ttl(), self.silence_limit());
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
            &format!("libpq and the drivers that use it, such as psycopg. A session ends when its host has been silent for {limit} s."),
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

    /// The seconds after which libpq gives up a host that acknowledges nothing. A worker may wait twice: for its own connection, and
    /// then for an idle one that it takes from the pool just before that expires. Both waits fit into one failover.
    fn silence_limit(&self) -> u16 {
        (self.cluster.current_ttl() / 2).clamp(SHORTEST_SILENCE, LONGEST_SILENCE)
    }

    /// Keepalives cover a session that is idle or awaits a response, and `tcp_user_timeout` covers unacknowledged data. A healthy host
    /// answers the probes however long its statement runs.
    fn pool_timeouts(&self) -> Parameters {
        let limit = self.silence_limit();
        let idle = limit / 2;
        let connect_timeout = if self.cluster.has_router() { ROUTER_CONNECT_TIMEOUT } else { CONNECT_TIMEOUT };
        let mut parameters = timeouts(connect_timeout, [idle, 1, limit - idle]);
        parameters.push(("tcp_user_timeout", (u32::from(limit) * 1000).to_string()));
        parameters
    }

    /// A router leads only to the primary.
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

    /// Names and hosts have only characters that a URI admits.
    fn uri_with(&self, mut parameters: Parameters) -> String {
        parameters.extend(tls());
        parameters.extend(self.passfile().map(|passfile| ("passfile", passfile)));
        let name = self.name();
        let user = if self.database.is_some() { format!("{name}@") } else { String::new() };
        format!("postgresql://{user}{}/{name}?{}", self.entry().addresses(), joined(&parameters, "&"))
    }

    /// The name of the database and of its owner; empty without one.
    fn name(&self) -> &str {
        self.database.map_or("", |database| &database.name)
    }

    fn entry(&self) -> Servers<'a> {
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

/// The applications' files. One without a database stays up to date after the first database is added, if it `has_generic_file`.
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
