//! ZooKeeper servers from Debian 12 (3.8), one `java` process each.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};

use crate::certificates::Files;
use crate::{Network, Plan, Servers, eventually, on_the_path};

/// Debian's directory of Java libraries.
const JARS: &str = "/usr/share/java";

/// The JARs on a server's class path. The first references most of its dependencies, but not the Netty JARs that TLS needs.
const CLASS_PATH: [&str; 4] = ["zookeeper.jar", "slf4j-simple.jar", "netty-codec.jar", "netty-resolver.jar"];

/// The server's data subdirectory, which ZooKeeper names after the format version.
const DATA: &str = "version-2";

/// The file with the server's certificate and key. ZooKeeper infers the format from the extension.
const KEY_STORE: &str = "key.pem";

/// The file with the CAs that the server trusts for client certificates.
const TRUST_STORE: &str = "trust.pem";

/// Maximum time for a server to become ready.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// Options for starting ZooKeeper.
#[derive(Clone, Debug)]
pub struct Options {
    /// The number of servers.
    pub servers: u8,
    /// Accepts only TLS connections from clients, with this server certificate and key.
    pub tls: Option<Files>,
    /// Requires clients to present a certificate signed by this CA.
    pub client_ca: Option<PathBuf>,
    /// The address that clients connect to. Defaults to an address in the test's network.
    pub address: Option<IpAddr>,
    /// `tickTime`: half the minimum session timeout, and the granularity of session expiry.
    pub tick: Duration,
    /// The maximum session timeout that the server grants.
    pub longest_session: Duration,
    /// Additional lines for `zoo.cfg`.
    pub more: Vec<String>,
}

impl Default for Options {
    fn default() -> Self {
        let (tick, longest_session) = (Duration::from_millis(200), Duration::from_secs(60));
        Self { servers: 1, tls: None, client_ca: None, address: None, tick, longest_session, more: Vec::new() }
    }
}

/// Returns the missing prerequisite for running ZooKeeper, with a hint, or `None` if all are installed.
#[must_use]
pub fn missing() -> Option<String> {
    let install = "`apt-get install libzookeeper-java libslf4j-java openjdk-17-jre-headless` installs it";
    if on_the_path("java").is_none() {
        return Some(format!("no `java` on the PATH; {install}"));
    }
    let absent = CLASS_PATH.iter().find(|jar| !Path::new(JARS).join(jar).exists())?;
    Some(format!("there is no {JARS}/{absent}; {install}"))
}

impl Options {
    /// Three servers.
    #[must_use]
    pub fn three() -> Self {
        Self { servers: 3, ..Self::default() }
    }

    /// One server with TLS enabled.
    #[must_use]
    pub fn with_tls(files: &Files) -> Self {
        Self { tls: Some(files.clone()), ..Self::default() }
    }

    /// Returns the plans for the servers of one ensemble.
    ///
    /// # Errors
    ///
    /// A prerequisite is not installed, or no port is free.
    pub fn plan(&self, network: &Network, directory: &Path) -> Result<Vec<Plan>> {
        if let Some(missing) = missing() {
            bail!(missing);
        }
        let java = on_the_path("java").context("it was there just now")?;
        let addresses = (0..self.servers)
            .map(|index| {
                let free = |port| network.free(crate::network::SERVERS + index, port);
                let client = match self.address {
                    Some(address) => crate::network::lasting(address, 1)?[0],
                    None => free(2181)?,
                };
                Ok([client, free(2888)?, free(3888)?])
            })
            .collect::<Result<Vec<[SocketAddr; 3]>>>()?;
        let ensemble: Vec<String> = addresses
            .iter()
            .enumerate()
            .map(|(index, [_, quorum, election])| format!("server.{}={}:{}:{}", index + 1, quorum.ip(), quorum.port(), election.port()))
            .collect();
        let classes: Vec<String> = CLASS_PATH.iter().map(|jar| format!("{JARS}/{jar}")).collect();
        let certificates = self.certificates()?;
        let plans = addresses.iter().enumerate().map(|(index, [client, ..])| {
            let home = directory.join(format!("zookeeper{}", index + 1));
            let mut lines = self.config_lines(*client, &home);
            if self.servers > 1 {
                lines.extend(ensemble.iter().cloned());
            }
            let arguments = [
                // Minimizes the JVM's memory and CPU use.
                "-Xms32m",
                "-Xmx128m",
                "-XX:+UseSerialGC",
                "-XX:TieredStopAtLevel=1",
                "-Xshare:auto",
                "-Dorg.slf4j.simpleLogger.showDateTime=true",
                "-cp",
                &classes.join(":"),
                "org.apache.zookeeper.server.quorum.QuorumPeerMain",
                "zoo.cfg",
            ];
            Plan {
                name: format!("zookeeper{}", index + 1),
                address: *client,
                program: java.clone(),
                arguments: arguments.map(str::to_owned).into(),
                environment: Vec::new(),
                directory: home,
                files: [("zoo.cfg", format!("{}\n", lines.join("\n")).into_bytes()), ("myid", format!("{}\n", index + 1).into_bytes())]
                    .into_iter()
                    .chain(certificates.clone())
                    .collect(),
                data: DATA,
            }
        });
        Ok(plans.collect())
    }

    /// Returns the certificates in ZooKeeper's layout: a key store with the server's key and certificate, and a trust store.
    fn certificates(&self) -> Result<Vec<(&'static str, Vec<u8>)>> {
        let Some(files) = &self.tls else { return Ok(Vec::new()) };
        let mut own = std::fs::read(&files.key)?;
        let cert = std::fs::read(&files.cert)?;
        own.extend(&cert);
        let trusted = self.client_ca.as_ref().map_or(Ok(cert), std::fs::read)?;
        Ok(vec![(KEY_STORE, own), (TRUST_STORE, trusted)])
    }

    fn config_lines(&self, client: SocketAddr, home: &Path) -> Vec<String> {
        let mut lines = vec![
            format!("tickTime={}", self.tick.as_millis()),
            // High enough to avoid spurious elections on a busy machine, but low enough that followers detect a frozen leader within one
            // operation's timeout. `initLimit` applies if the leader freezes right after its election.
            "initLimit=20".to_owned(),
            "syncLimit=10".to_owned(),
            format!("maxSessionTimeout={}", self.longest_session.as_millis()),
            format!("dataDir={}", home.display()),
            "maxClientCnxns=0".to_owned(),
            "admin.enableServer=false".to_owned(),
            "4lw.commands.whitelist=*".to_owned(),
        ];
        if self.tls.is_none() {
            lines.extend([format!("clientPort={}", client.port()), format!("clientPortAddress={}", client.ip())]);
        } else {
            lines.extend([
                "serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory".to_owned(),
                format!("secureClientPort={}", client.port()),
                format!("secureClientPortAddress={}", client.ip()),
                format!("ssl.keyStore.location={}", home.join(KEY_STORE).display()),
                format!("ssl.trustStore.location={}", home.join(TRUST_STORE).display()),
                format!("ssl.clientAuth={}", if self.client_ca.is_some() { "need" } else { "none" }),
                "authProvider.x509=org.apache.zookeeper.server.auth.X509AuthenticationProvider".to_owned(),
            ]);
        }
        lines.extend(self.more.iter().cloned());
        lines
    }

    /// Starts the servers and waits until all are ready.
    ///
    /// # Errors
    ///
    /// A server cannot be started.
    pub async fn start(&self) -> Result<Servers> {
        let servers = Servers::start(|network, directory| self.plan(network, directory))?;
        for index in 0..servers.len() {
            if self.tls.is_some() {
                // Reads the log, because four-letter commands would need TLS too.
                servers.wait_for_log(index, &["bound to port"]).await;
            } else {
                serves(&servers, index).await;
            }
        }
        Ok(servers)
    }
}

/// Waits until a server without TLS is ready.
pub async fn serves(servers: &Servers, index: usize) {
    let address = servers.addresses()[index];
    eventually("ZooKeeper serves", STARTUP_TIMEOUT, || async move {
        let response = tokio::task::spawn_blocking(move || word(address, "srvr")).await;
        match response.map_err(|error| error.to_string())? {
            Ok(response) if response.contains("Mode:") => Ok(()),
            Ok(response) => Err(response),
            Err(error) => Err(error.to_string()),
        }
    })
    .await;
}

/// Sends a four-letter command such as `mntr` to a server without TLS. A starting server accepts connections but does not respond, so this
/// uses its own short timeout.
///
/// # Errors
///
/// The server does not respond.
pub fn word(server: SocketAddr, word: &str) -> Result<String> {
    let timeout = Duration::from_secs(2);
    let mut stream = TcpStream::connect_timeout(&server, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(word.as_bytes())?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    Ok(text)
}
