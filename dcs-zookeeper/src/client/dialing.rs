//! Establishes connections: server order, session resumption and connection timeouts.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::tls::Verify;
use dcs_core::{Deadline, Timing, names};
use zookeeper_client as zk;

use super::{Client, Hosts, ROOT, Settings, end_when_idle};
use crate::connection::{Connection, connect};
use crate::diagnosis;
use crate::error::Failure;
use crate::host::Host;
use crate::session::Session;

impl Client {
    /// Tries each server once, starting after the last server used.
    pub(super) async fn try_each_server(&self) -> Result<(), Failure> {
        let hosts = match &self.0.hosts {
            Hosts::Fixed(hosts) => hosts.clone(),
            Hosts::Exhibitor(exhibitor) => exhibitor.servers().await?,
        };
        let settings = self.settings().clone();
        let first = *self.slot().first.get_or_insert_with(|| fastrand::usize(..hosts.len().max(1)));
        let (mut unreachable, mut permanent) = (None, None);
        for offset in 0..hosts.len() {
            let index = (first + offset) % hosts.len();
            loop {
                match self.try_host(&hosts[index], &settings).await {
                    Ok(connection) => {
                        if self.install_connection(connection, index) {
                            return Ok(());
                        }
                        // The session was abandoned during the dial. Retry this server with a new session.
                        continue;
                    }
                    Err(Failure::Unreachable(message)) => {
                        tracing::debug!("cannot use a ZooKeeper server: {message}");
                        unreachable.get_or_insert(index);
                    }
                    Err(failure) => permanent = Some(failure),
                }
                break;
            }
        }
        Err(match (permanent, unreachable) {
            (Some(failure), _) => failure,
            // The library hides the cause. Diagnosis is slow, so it runs only after all servers have been tried.
            (None, Some(index)) => Failure::Unreachable(diagnosis::of(&hosts[index], settings.access.tls.as_ref()).await),
            (None, None) => Failure::NoHosts("no server is known".to_owned()),
        })
    }

    /// Makes `connection` the current connection. Returns `false` if its session was abandoned while it was being resumed.
    fn install_connection(&self, connection: Connection, index: usize) -> bool {
        let mut slot = self.slot();
        if slot.abandoned.contains(&connection.session.id) {
            connection.close(&"its session was abandoned");
            return false;
        }
        // If this server fails, the next dial starts with the following server.
        slot.first = Some(index + 1);
        slot.session = Some(Arc::clone(&connection.session));
        tracing::debug!(server = connection.server, session = format!("{:#x}", connection.session.id), "connected to ZooKeeper");
        let serial = connection.serial;
        let connection = Arc::new(connection);
        tokio::spawn(end_when_idle(Arc::downgrade(&self.0), Arc::downgrade(&connection)));
        slot.connection = Some(connection);
        drop(slot);
        self.0.in_use.send_replace(serial);
        true
    }

    /// Connects to one host. Tries each of its addresses in order, or connects by name if the certificate must match the name.
    async fn try_host(&self, host: &Host, settings: &Settings) -> Result<Connection, Failure> {
        let limit = connect_timeout(settings.timing) + lookup_delay(host, settings);
        let unreachable = |error: &dyn fmt::Display| Failure::Unreachable(format!("{host}: {error}"));
        let targets = if verifies_name(settings) {
            vec![format!("tcp+tls://{host}")]
        } else {
            let scheme = if settings.access.tls.is_some() { "tcp+tls" } else { "tcp" };
            let looked_up = Deadline::after(limit).bound("look up a name", names::resolve(&host.name, host.port));
            let addresses = looked_up.await.map_err(|expired| unreachable(&expired))?.map_err(|error| unreachable(&error))?;
            addresses.iter().map(|address| format!("{scheme}://{address}")).collect()
        };
        let mut failure = unreachable(&"the name has no address");
        for target in targets {
            match Deadline::after(limit).bound("connect", self.try_target(&target, host, settings)).await {
                Ok(Ok(connection)) => return Ok(connection),
                Ok(Err(error)) => failure = error,
                Err(expired) => failure = unreachable(&expired),
            }
        }
        Err(failure)
    }

    async fn try_target(&self, target: &str, host: &Host, settings: &Settings) -> Result<Connection, Failure> {
        let session = self.session();
        if let Some(session) = session {
            match self.establish(target, host, settings, Some(&session)).await {
                Err(failure) if failure.is_expiry() => {
                    tracing::info!(session = format!("{:#x}", session.id), "the ZooKeeper session expired");
                    self.forget(&session);
                }
                outcome => return outcome,
            }
        }
        self.establish(target, host, settings, None).await
    }

    fn forget(&self, session: &Session) {
        let mut slot = self.slot();
        if slot.session.as_ref().is_some_and(|current| current.id == session.id) {
            slot.session = None;
        }
    }

    async fn establish(
        &self,
        target: &str,
        host: &Host,
        settings: &Settings,
        resume: Option<&Arc<Session>>,
    ) -> Result<Connection, Failure> {
        let asked = resume.map_or(settings.timing.ttl, |session| session.requested_timeout);
        let read_timeout = read_timeout(settings.timing) + lookup_delay(host, settings);
        let mut connector =
            zk::Client::connector().with_session_timeout(asked).with_connection_timeout(read_timeout).with_fail_eagerly().with_detached();
        for (scheme, credential) in &settings.access.auth {
            connector = connector.with_auth(scheme, credential.as_bytes());
        }
        if let Some(tls) = &settings.access.tls {
            let (settings, of) = (tls.clone(), host.clone());
            let options = tokio::task::spawn_blocking(move || crate::tls::options(&settings, &of)).await;
            let options = options.map_err(|error| Failure::Unreachable(error.to_string()))?;
            connector = connector.with_tls(options.map_err(|error| Failure::Tls(Arc::new(error)))?);
        }
        if let Some(session) = resume {
            connector = connector.with_session(session.info.clone());
        }
        let sent_at = self.now();
        let connected = connect(connector, target).await.map_err(|error| match error {
            zk::Error::SessionExpired if resume.is_some() => error.into(),
            zk::Error::AuthFailed => Failure::Credentials,
            error => Failure::Unreachable(format!("{host}: {error}")),
        })?;
        let granted = connected.client.session_timeout();
        let idle = ping_interval(read_timeout, granted);
        let (session, before) = match resume {
            Some(session) => (Arc::clone(session), session.record_resume(granted, idle, sent_at)),
            None => (Arc::new(Session::new(connected.client.session().clone(), asked, granted, idle, sent_at)), asked),
        };
        if granted < asked && granted != before {
            tracing::warn!(
                server = %host,
                ?asked,
                ?granted,
                "ZooKeeper granted a session timeout shorter than the ttl, which shortens the leader lease; check \
                 `maxSessionTimeout` and `tickTime`"
            );
        }
        let connection = Connection::new(self.next_serial(), host.to_string(), session, settings.version, connected);
        // This server may lag behind the previous one. A `sync` prevents it from returning older state.
        let caught_up = self
            .send_on(&connection, Deadline::after(connect_timeout(settings.timing)), |client| async move { Ok(client.sync(ROOT).await?) });
        caught_up.await.map_err(|failure| match failure {
            failure if failure.is_expiry() => failure,
            failure => Failure::Unreachable(format!("{host}: {failure}")),
        })?;
        Ok(connection)
    }

    fn next_serial(&self) -> u64 {
        let mut slot = self.slot();
        slot.serial += 1;
        slot.serial
    }
}

fn verifies_name(settings: &Settings) -> bool {
    settings.access.tls.as_ref().is_some_and(|tls| tls.verify == Verify::Full)
}

/// The library can verify a certificate only against a name that it resolves itself, within its one timeout for connecting and reading.
fn lookup_delay(host: &Host, settings: &Settings) -> Duration {
    if verifies_name(settings) { names::delay(&host.name) } else { Duration::ZERO }
}

/// Returns the timeout for connecting to one server.
fn connect_timeout(timing: Timing) -> Duration {
    (timing.retry_timeout / 2).max(Duration::from_secs(1))
}

/// Returns how long a server may send nothing, not even a ping response, before the connection is closed.
fn read_timeout(timing: Timing) -> Duration {
    connect_timeout(timing)
}

/// Returns the library's ping interval for the connection timeout `read_timeout` and the session timeout `granted`.
fn ping_interval(read_timeout: Duration, granted: Duration) -> Duration {
    let read_timeout = if read_timeout > granted * 3 / 5 { granted * 2 / 5 } else { read_timeout };
    (read_timeout * 3 / 8).min(Duration::from_secs(10))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::super::*;
    use super::*;

    /// Connects to a mock server that always grants the same session and then closes the connection.
    async fn connection(serial: u64) -> Connection {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let target = format!("tcp://{}", listener.local_addr().unwrap());
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut response = Vec::new();
            for number in [37_i32, 0, 8000] {
                response.extend(number.to_be_bytes());
            }
            response.extend(7_i64.to_be_bytes());
            response.extend(16_i32.to_be_bytes());
            response.extend([1; 16]);
            response.push(0);
            // Send the connect response, then a ping response.
            for response in [response, [16_i32, -2, 0, 0, 0].map(i32::to_be_bytes).concat()] {
                let length = stream.read_i32().await.unwrap();
                stream.read_exact(&mut vec![0; length as usize]).await.unwrap();
                stream.write_all(&response).await.unwrap();
            }
        };
        let ((), connected) = tokio::join!(serve, connect(zk::Client::connector().with_detached(), &target));
        let connected = connected.unwrap();
        let second = Duration::from_secs(1);
        let session = Session::new(connected.client.session().clone(), 8 * second, 8 * second, second, Moment::ZERO);
        Connection::new(serial, target, Arc::new(session), 0, connected)
    }

    #[tokio::test]
    async fn in_flight_dial_does_not_revive_abandoned_session() {
        let section = serde_json::json!({"hosts": "a"});
        let config = Config::from_section(section.as_object().unwrap()).unwrap();
        let second = Duration::from_secs(1);
        let timing = Timing { ttl: 8 * second, loop_wait: second, retry_timeout: second };
        let client = Client::new(&config, timing, Arc::new(dcs_core::BootClock));
        assert!(client.install_connection(connection(1).await, 0));
        let first = client.slot().connection.clone().unwrap();
        assert_eq!(client.session().map(|session| session.id), Some(7));
        client.abandon_session(&first);
        assert!(client.session().is_none());
        assert!(!client.install_connection(connection(2).await, 0));
        assert!(client.session().is_none());
        assert_eq!(client.slot().connection.as_ref().map(|connection| connection.serial), Some(1));
        client.slot().session = Some(Arc::clone(&first.session));
        assert!(client.session().is_none());
    }

    #[test]
    fn read_timeout_is_well_below_session_timeout() {
        let seconds = Duration::from_secs;
        let timing = |ttl, loop_wait, retry_timeout| Timing {
            ttl: seconds(ttl),
            loop_wait: seconds(loop_wait),
            retry_timeout: seconds(retry_timeout),
        };
        assert_eq!(read_timeout(timing(30, 10, 10)), seconds(5));
        assert_eq!(read_timeout(timing(5, 1, 1)), seconds(1));
        assert_eq!(ping_interval(seconds(5), seconds(30)), Duration::from_millis(1875));
        // If the connection timeout is too long for the session, the library uses two fifths of the session timeout instead.
        assert_eq!(ping_interval(seconds(5), seconds(4)), Duration::from_millis(600));
    }
}
