//! Sends `READY`, `RELOADING` and `STOPPING` to systemd. Does nothing without `NOTIFY_SOCKET`.

use sd_notify::NotifyState;

/// Notifies systemd that the main loop is about to start, or that a reload has finished.
pub(crate) fn ready() {
    notify(&[NotifyState::Ready]);
}

/// Notifies systemd that a reload has begun.
pub(crate) fn reloading() {
    match NotifyState::monotonic_usec_now() {
        Ok(now) => notify(&[NotifyState::Reloading, now]),
        Err(error) => tracing::debug!("cannot read the monotonic clock: {error}"),
    }
}

/// Notifies systemd that shutdown has begun.
pub(crate) fn stopping() {
    notify(&[NotifyState::Stopping]);
}

fn notify(state: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        tracing::debug!("cannot notify systemd: {error}");
    }
}
