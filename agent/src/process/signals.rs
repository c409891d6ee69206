//! The signals that stop or reload a process.

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;

/// Stop and reload signals.
pub(crate) struct Signals {
    /// The number of stop signals received.
    stopped: watch::Receiver<u32>,
    pub(crate) hangup: Signal,
}

impl Signals {
    /// Installs the signal handlers.
    pub(crate) fn listen() -> std::io::Result<Self> {
        let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
        let hangup = signal(SignalKind::hangup())?;
        let (stop, stopped) = watch::channel(0_u32);
        tokio::spawn(async move {
            // The sender stays alive with this task.
            loop {
                tokio::select! {
                    _ = terminate.recv() => {}
                    _ = interrupt.recv() => {}
                }
                stop.send_modify(|times| *times = times.saturating_add(1));
            }
        });
        Ok(Self { stopped, hangup })
    }

    /// Completes at the first stop signal.
    pub(crate) fn stop_requested(&self) -> impl Future<Output = ()> + Send + use<> {
        self.stop_signals_received(1)
    }

    /// Completes after the given number of stop signals.
    pub(crate) fn stop_signals_received(&self, count: u32) -> impl Future<Output = ()> + Send + use<> {
        let mut stopped = self.stopped.clone();
        async move {
            // A closed channel means that the signal task has ended, so no more signals can arrive.
            if stopped.wait_for(|times| *times >= count).await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }
}
