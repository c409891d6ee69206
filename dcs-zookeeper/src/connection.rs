//! One connection to one server, opened by the client library and closed by this module.
//!
//! After a lost connection the library would pick a server itself, resend queued requests even if they were cancelled, and not restore the
//! watch (0.11.2 restores only one-shot watches). So it gets one server at a time, and its task is aborted when the connection is lost or
//! silent. Unsent requests are dropped, and a new connection resumes the session. A server rejects requests of an old connection once the
//! session has moved.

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
    /// The connection is gone, or was given up. The session may live.
    Connection,
    /// The server said that the session is gone.
    Session,
}

/// A connection that was established, and may be lost by now.
pub(crate) struct Connection {
    pub(crate) serial: u64,
    /// The server, as `host:port`.
    pub(crate) server: String,
    pub(crate) session: Arc<Session>,
    /// Which version of the access settings it was made with.
    pub(crate) access: u64,
    client: zk::Client,
    loss: Ending,
    task: AbortHandle,
}

/// How a connection ended, once it has. Its task is aborted only after that was noted.
#[derive(Clone, Debug)]
struct Ending {
    loss: watch::Sender<Option<Loss>>,
    /// Held while it is noted, and while something is polled that must not be polled after that.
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

/// A client that was connected, with the task that the library runs for it.
pub(crate) struct Connected {
    pub(crate) client: zk::Client,
    task: JoinHandle<()>,
    loss: Ending,
}

/// Takes the task that the library wants to spawn.
#[derive(Default)]
struct Catcher(Mutex<Option<JoinHandle<()>>>, Ending);

impl Spawn for Catcher {
    fn spawn(&self, task: Task) {
        let loss = self.1.clone();
        let handle = tokio::spawn(async move {
            let mut running = Box::into_pin(task.future);
            // Declared later, so it is dropped first.
            let mut cancelled = Cancelled(Some(loss));
            running.as_mut().await;
            cancelled.0 = None;
        });
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(handle);
    }
}

/// Notes the loss when the library's task is dropped unfinished, as in a runtime shutdown. A watch that is polled after that panics.
struct Cancelled(Option<Ending>);

impl Drop for Cancelled {
    fn drop(&mut self) {
        if let Some(loss) = &self.0 {
            loss.note(Loss::Connection);
        }
    }
}

/// Connects to the one server in `server`.
///
/// # Cancel safety
///
/// Dropping the future ends the connection. The session that it may have made expires.
pub(crate) async fn connect(connector: zk::Connector, server: &str) -> Result<Connected, zk::Error> {
    let catcher = Catcher::default();
    let mut connecting = pin!(connector.connect(server));
    let client = poll_fn(|cx| {
        let _scope = enter(&catcher);
        connecting.as_mut().poll(cx)
    })
    .await?;
    let task = catcher.0.lock().unwrap_or_else(PoisonError::into_inner).take();
    let task = task.ok_or_else(|| zk::Error::UnexpectedError("the library has spawned no task".to_owned()))?;
    Ok(Connected { client, task, loss: catcher.1.clone() })
}

impl Connection {
    pub(crate) fn new(serial: u64, server: String, session: Arc<Session>, access: u64, connected: Connected) -> Self {
        let Connected { client, task, loss } = connected;
        let connection = Self { serial, server, session, access, task: task.abort_handle(), loss, client };
        let (loss, mut states) = (connection.loss.clone(), connection.client.state_watcher());
        tokio::spawn(async move {
            let abort = task.abort_handle();
            let found = tokio::select! {
                // The task ends by itself after it has told why.
                biased;
                state = states.changed() => match state {
                    zk::SessionState::Expired => Loss::Session,
                    _ => Loss::Connection,
                },
                _ = task => Loss::Connection,
            };
            loss.note(found);
            abort.abort();
        });
        connection
    }

    /// How it ended, if it did.
    pub(crate) fn lost(&self) -> Option<Loss> {
        self.loss.known()
    }

    /// Comes back when it has ended.
    pub(crate) async fn ended(&self) -> Loss {
        self.loss.noted().await
    }

    /// What `future` comes back with, or how the connection ended before. It is not polled any more after that.
    pub(crate) async fn until_it_ends<T>(&self, future: impl Future<Output = T>) -> Result<T, Loss> {
        self.loss.or(future).await
    }

    /// Gives it up.
    pub(crate) fn give_up(&self, why: &dyn fmt::Display) {
        if self.loss.note(Loss::Connection) {
            tracing::debug!(server = self.server, "closing the connection to ZooKeeper: {why}");
        }
        self.task.abort();
    }

    /// Sends one request, or several at once, and waits for the answer: not beyond the deadline, and not beyond `share`, after
    /// which the connection is given up. Returns when it was sent beside the answer.
    ///
    /// # Cancel safety
    ///
    /// What was sent is executed all the same.
    pub(crate) async fn ask<T, F>(
        &self,
        clock: &dyn Clock,
        share: Duration,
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
        let limit = deadline.at_most(share);
        let answer = limit.bound("wait for ZooKeeper's response", async {
            tokio::select! {
                biased;
                answer = request(self.client.clone()) => answer,
                loss = self.ended() => Err(self.failure(loss)),
            }
        });
        match answer.await {
            Ok(Ok(answer)) => {
                self.session.is_alive(sent_at);
                Ok((answer, sent_at))
            }
            Ok(Err(failure)) => {
                if failure.is_answer() {
                    self.session.is_alive(sent_at);
                } else if failure.is_expiry() {
                    self.loss.note(Loss::Session);
                    self.task.abort();
                } else {
                    self.give_up(&failure);
                }
                Err(failure)
            }
            Err(late) if limit == deadline => Err(late.into()),
            Err(_) => {
                let failure = Failure::Silent(self.server.clone(), share);
                self.give_up(&failure);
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

impl Default for Ending {
    fn default() -> Self {
        Self { loss: watch::Sender::new(None), gate: Arc::default() }
    }
}

impl Ending {
    fn gate(&self) -> MutexGuard<'_, ()> {
        self.gate.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes how the connection ended, unless that is known already.
    fn note(&self, found: Loss) -> bool {
        let _gate = self.gate();
        self.loss.send_if_modified(|loss| {
            let first = loss.is_none();
            loss.get_or_insert(found);
            first
        })
    }

    fn known(&self) -> Option<Loss> {
        *self.loss.borrow()
    }

    async fn noted(&self) -> Loss {
        let mut loss = self.loss.subscribe();
        match loss.wait_for(Option::is_some).await {
            Ok(loss) => loss.unwrap_or(Loss::Connection),
            Err(_) => Loss::Connection,
        }
    }

    async fn or<T>(&self, future: impl Future<Output = T>) -> Result<T, Loss> {
        let (mut noted, mut future) = (pin!(self.noted()), pin!(future));
        poll_fn(|cx| {
            if let Poll::Ready(loss) = noted.as_mut().poll(cx) {
                return Poll::Ready(Err(loss));
            }
            let _gate = self.gate();
            match self.known() {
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
    fn nothing_is_polled_once_the_end_is_noted() {
        let ending = Ending::default();
        let polled = AtomicBool::new(false);
        let mut waiting = pin!(ending.or(poll_fn(|_| {
            polled.store(true, Ordering::SeqCst);
            assert!(ending.gate.try_lock().is_err(), "the end can be noted while it is polled");
            Poll::<()>::Pending
        })));
        let mut cx = Context::from_waker(Waker::noop());
        assert!(waiting.as_mut().poll(&mut cx).is_pending());
        assert!(polled.swap(false, Ordering::SeqCst));
        assert!(ending.note(Loss::Session) && !ending.note(Loss::Connection));
        assert_eq!(waiting.as_mut().poll(&mut cx), Poll::Ready(Err(Loss::Session)));
        assert!(!polled.load(Ordering::SeqCst));
    }
}
