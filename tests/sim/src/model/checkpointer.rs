//! The checkpointer of a running server. It runs one immediate checkpoint at a time, and reads the configuration only between them.

use std::time::Duration;

/// How long a large server takes to write all of its buffers.
pub const FULL_CHECKPOINT: Duration = Duration::from_secs(100);
/// The maximum duration of a checkpoint on a small server.
const LONGEST_ORDINARY: Duration = Duration::from_secs(3);
/// The most work that one tick does, so that a checkpoint makes no progress while its server is halted.
const LONGEST_TICK: Duration = Duration::from_millis(50);

/// How fast the buffers of a large server become dirty again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    /// At a tenth of the checkpointer's speed, so a checkpoint shortens the next one.
    Light,
    /// Every checkpoint has to write all buffers.
    Heavy,
}

/// An immediate checkpoint in progress.
#[derive(Clone, Copy, Debug)]
pub struct Checkpoint {
    remaining: Duration,
    /// The timeline that it records in the control file. A standby's restartpoint has none.
    pub timeline: Option<u32>,
}

/// The state of the checkpointer process.
#[derive(Clone, Debug, Default)]
pub struct Checkpointer {
    /// Until this time it runs an immediate checkpoint for another client, such as a backup.
    pub busy_until: Duration,
    /// When the last checkpoint began. `None` means that all buffers are dirty.
    pub last_begun_at: Option<Duration>,
    running: Option<Checkpoint>,
    /// The minimum duration of the next checkpoint, if one has been requested. As in PostgreSQL, waiting requests share it.
    requested: Option<Duration>,
    begun: u64,
    completed: u64,
    worked: Duration,
    ticked_at: Duration,
}

impl Checkpointer {
    /// Requests a checkpoint that takes at least `span`, and returns its number. A checkpoint in progress does not satisfy the request.
    pub fn request(&mut self, span: Duration) -> u64 {
        self.requested = self.requested.max(Some(span));
        self.begun + 1
    }

    /// Whether the checkpoint with this number is complete.
    pub fn has_completed(&self, number: u64) -> bool {
        self.completed >= number
    }

    /// Whether a requested checkpoint is waiting or in progress.
    pub fn has_requests(&self) -> bool {
        self.running.is_some() || self.requested.is_some()
    }

    /// Whether it is inside an immediate checkpoint, and so ignores a reload.
    pub fn is_writing(&self, now: Duration) -> bool {
        self.running.is_some() || now < self.busy_until
    }

    /// Whether a query sees it waiting for work. The moment between two checkpoints is too short for that.
    pub fn is_idle(&self, now: Duration) -> bool {
        !self.has_requests() && self.busy_until <= now
    }

    /// The bytes that it has written, at one per microsecond.
    pub fn progress(&self) -> u64 {
        self.worked.as_micros().try_into().unwrap_or(u64::MAX)
    }

    /// Works until `now`, and returns the checkpoint that this completes. `load` is set on a large server, and `timeline` on a primary.
    pub fn tick(&mut self, now: Duration, load: Option<Load>, timeline: Option<u32>) -> Option<Checkpoint> {
        let elapsed = now.saturating_sub(self.ticked_at).min(LONGEST_TICK);
        self.ticked_at = now;
        if self.is_writing(now) {
            self.worked += elapsed;
        }
        if now < self.busy_until {
            return None;
        }
        let Some(running) = &mut self.running else {
            let remaining = self.requested.take()?.max(self.time_for_dirty_buffers(now, load));
            self.running = Some(Checkpoint { remaining, timeline });
            self.last_begun_at = Some(now);
            self.begun += 1;
            return None;
        };
        running.remaining = running.remaining.saturating_sub(elapsed);
        if load.is_none() {
            // A checkpoint does not outlast the fault that made it slow.
            running.remaining = running.remaining.min(LONGEST_ORDINARY);
        }
        let completed = self.running.take_if(|running| running.remaining.is_zero())?;
        self.completed = self.begun;
        Some(completed)
    }

    fn time_for_dirty_buffers(&self, now: Duration, load: Option<Load>) -> Duration {
        match (load, self.last_begun_at) {
            (None, _) => Duration::ZERO,
            (Some(Load::Light), Some(begun_at)) => (now.saturating_sub(begun_at) / 10).min(FULL_CHECKPOINT),
            (Some(_), _) => FULL_CHECKPOINT,
        }
    }
}
