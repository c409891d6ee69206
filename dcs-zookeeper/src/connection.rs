//! One connection to one server, opened by the client library and closed by this module.
//!
//! After a lost connection, the library would pick a server itself, resend queued requests even if they were cancelled, and not restore the
//! watch (0.11.2 restores only one-shot watches). So the library is given one server at a time, and its task is aborted when the connection
//! is lost or silent. Unsent requests are dropped, and a new connection resumes the session. A server rejects requests from an old
//! connection once the session has moved.

use std::fmt;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;
use std::time::Duration;

use asyncs::task::{Spawn, Task, enter};
use dcs_core::{Clock, Deadline, Moment};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinHandle};
use zookeeper_client as zk;

use crate::error::Failure;
use crate::session::Session;

/// How a connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Loss {
    /// The connection failed or was closed. The session may still be alive.
    Connection,
    /// The server reported that the session has expired.
    Session,
}

/// An established connection, which may since have been lost.
pub(crate) struct Connection {
    pub(crate) serial: u64,
    /// The server, as `host:port`.
    pub(crate) server: String,
    pub(crate) session: Arc<Session>,
    /// The version of the access settings that this connection was opened with.
    pub(crate) access: u64,
    client: zk::Client,
    loss: LossSignal,
    task: AbortHandle,
}

/// Records how a connection ended. The library's task is aborted only after the loss has been recorded.
#[derive(Clone, Debug)]
struct LossSignal {
    loss: watch::Sender<Option<Loss>>,
    /// Held while recording the loss, and while polling a future that must not be polled after the loss.
    gate: Arc<Mutex<()>>,
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { serial, server, session, .. } = self;
        f.debug_struct("Connection").field("serial", serial).field("server", server).field("session", &session.id).finish_non_exhaustive()
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A connected library client and its background task.
pub(crate) struct Connected {
    pub(crate) client: zk::Client,
    task: JoinHandle<()>,
    loss: LossSignal,
}

/// Intercepts the task that the library spawns, so that this module can abort it.
#[derive(Default)]
struct TaskInterceptor(Mutex<Option<JoinHandle<()>>>, LossSignal);

impl Spawn for TaskInterceptor {
    fn spawn(&self, task: Task) {
        let loss = self.1.clone();
        let handle = tokio::spawn(async move {
            let mut running = Box::into_pin(task.future);
            // Declared after `running`, so that it is dropped first.
            let mut cancelled = Cancelled(Some(loss));
            running.as_mut().await;
            cancelled.0 = None;
        });
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(handle);
    }
}

/// Records the loss if the library's task is dropped unfinished, as in a runtime shutdown. Polling a watch after that would panic.
struct Cancelled(Option<LossSignal>);

impl Drop for Cancelled {
    fn drop(&mut self) {
        if let Some(loss) = &self.0 {
            loss.record(Loss::Connection);
        }
    }
}

/// Connects to the single server `server`.
///
/// # Cancel safety
///
/// Dropping the future closes the connection. A session that was already created expires.
pub(crate) async fn connect(connector: zk::Connector, server: &str) -> Result<Connected, zk::Error> {
    let interceptor = TaskInterceptor::default();
    let mut connecting = pin!(connector.connect(server));
    let client = poll_fn(|cx| {
        let _scope = enter(&interceptor);
        connecting.as_mut().poll(cx)
    })
    .await?;
    let task = interceptor.0.lock().unwrap_or_else(PoisonError::into_inner).take();
    let task = task.ok_or_else(|| zk::Error::UnexpectedError("the library has spawned no task".to_owned()))?;
    Ok(Connected { client, task, loss: interceptor.1.clone() })
}

impl Connection {
    pub(crate) fn new(serial: u64, server: String, session: Arc<Session>, access: u64, connected: Connected) -> Self {
        let Connected { client, task, loss } = connected;
        let connection = Self { serial, server, session, access, task: task.abort_handle(), loss, client };
        let (loss, mut states) = (connection.loss.clone(), connection.client.state_watcher());
        tokio::spawn(async move {
            let abort = task.abort_handle();
            let found = tokio::select! {
                // The task publishes the session state before it exits, so check the state first.
                biased;
                state = states.changed() => match state {
                    zk::SessionState::Expired => Loss::Session,
                    _ => Loss::Connection,
                },
                _ = task => Loss::Connection,
            };
            loss.record(found);
            abort.abort();
        });
        connection
    }

    /// Returns how the connection ended, or `None` while it is open.
    pub(crate) fn lost(&self) -> Option<Loss> {
        self.loss.get()
    }

    /// Waits until the connection ends.
    pub(crate) async fn ended(&self) -> Loss {
        self.loss.recorded().await
    }

    /// Runs `future` until it completes or the connection ends. `future` is never polled after the connection has ended.
    pub(crate) async fn run_until_lost<T>(&self, future: impl Future<Output = T>) -> Result<T, Loss> {
        self.loss.run_until_lost(future).await
    }

    /// Closes the connection and logs the reason. The session stays alive.
    pub(crate) fn close(&self, why: &dyn fmt::Display) {
        if self.loss.record(Loss::Connection) {
            tracing::debug!(server = self.server, "closing the connection to ZooKeeper: {why}");
        }
        self.task.abort();
    }

    /// Sends one request, or several pipelined requests, and returns the response and the send time. Waits until `deadline` or for
    /// `request_timeout`, whichever ends first. If `request_timeout` elapses first, the connection is closed.
    ///
    /// # Cancel safety
    ///
    /// The server still executes a request that was already sent.
    pub(crate) async fn send<T, F>(
        &self,
        clock: &dyn Clock,
        request_timeout: Duration,
        deadline: Deadline,
        request: impl FnOnce(zk::Client) -> F,
    ) -> Result<(T, Moment), Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        if let Some(loss) = self.lost() {
            return Err(self.failure(loss));
        }
        let sent_at = clock.now();
        let limit = deadline.at_most(request_timeout);
        let response = limit.bound("wait for ZooKeeper's response", async {
            tokio::select! {
                biased;
                response = request(self.client.clone()) => response,
                loss = self.ended() => Err(self.failure(loss)),
            }
        });
        match response.await {
            Ok(Ok(response)) => {
                self.session.record_response(sent_at);
                Ok((response, sent_at))
            }
            Ok(Err(failure)) => {
                if failure.is_server_response() {
                    self.session.record_response(sent_at);
                } else if failure.is_expiry() {
                    self.loss.record(Loss::Session);
                    self.task.abort();
                } else {
                    self.close(&failure);
                }
                Err(failure)
            }
            Err(expired) if limit == deadline => Err(expired.into()),
            Err(_) => {
                let failure = Failure::Silent(self.server.clone(), request_timeout);
                self.close(&failure);
                Err(failure)
            }
        }
    }

    fn failure(&self, loss: Loss) -> Failure {
        match loss {
            Loss::Connection => Failure::Lost(self.server.clone()),
            Loss::Session => zk::Error::SessionExpired.into(),
        }
    }
}

impl Default for LossSignal {
    fn default() -> Self {
        Self { loss: watch::Sender::new(None), gate: Arc::default() }
    }
}

impl LossSignal {
    fn gate(&self) -> MutexGuard<'_, ()> {
        self.gate.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records how the connection ended. Returns `false` if a loss was already recorded.
    fn record(&self, found: Loss) -> bool {
        let _gate = self.gate();
        self.loss.send_if_modified(|loss| {
            let first = loss.is_none();
            loss.get_or_insert(found);
            first
        })
    }

    fn get(&self) -> Option<Loss> {
        *self.loss.borrow()
    }

    async fn recorded(&self) -> Loss {
        let mut loss = self.loss.subscribe();
        match loss.wait_for(Option::is_some).await {
            Ok(loss) => loss.unwrap_or(Loss::Connection),
            Err(_) => Loss::Connection,
        }
    }

    async fn run_until_lost<T>(&self, future: impl Future<Output = T>) -> Result<T, Loss> {
        let (mut recorded, mut future) = (pin!(self.recorded()), pin!(future));
        poll_fn(|cx| {
            if let Poll::Ready(loss) = recorded.as_mut().poll(cx) {
                return Poll::Ready(Err(loss));
            }
            let _gate = self.gate();
            match self.get() {
                Some(loss) => Poll::Ready(Err(loss)),
                None => future.as_mut().poll(cx).map(Ok),
            }
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::{Context, Waker};

    use super::*;

    #[test]
    fn future_is_not_polled_after_connection_loss() {
        let signal = LossSignal::default();
        let polled = AtomicBool::new(false);
        let mut waiting = pin!(signal.run_until_lost(poll_fn(|_| {
            polled.store(true, Ordering::SeqCst);
            assert!(signal.gate.try_lock().is_err(), "the end can be noted while it is polled");
            Poll::<()>::Pending
        })));
        let mut cx = Context::from_waker(Waker::noop());
        assert!(waiting.as_mut().poll(&mut cx).is_pending());
        assert!(polled.swap(false, Ordering::SeqCst));
        assert!(signal.record(Loss::Session) && !signal.record(Loss::Connection));
        assert_eq!(waiting.as_mut().poll(&mut cx), Poll::Ready(Err(Loss::Session)));
        assert!(!polled.load(Ordering::SeqCst));
    }
}
