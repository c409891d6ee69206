//! The ordered log of a run. Its lines serve to debug a failing history, and its hash serves to compare two runs of the same
//! seed.

use std::cell::Cell;
use std::fmt::Write as _;
use std::hash::{DefaultHasher, Hasher};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

use crate::Name;

thread_local! {
    /// The node that is running on this thread, and the simulation time.
    static CURRENT: Cell<(Name, Duration)> = const { Cell::new(("", Duration::ZERO)) };
}

/// Sets the current node and time, because log events do not identify their agent.
pub fn enter(node: Name, now: Duration) {
    CURRENT.set((node, now));
}

/// The history of one run.
#[derive(Debug, Default)]
pub struct Trace {
    hasher: DefaultHasher,
    lines: Vec<String>,
    keep: bool,
    bug: Option<String>,
}

impl Trace {
    /// Creates an empty trace. Lines are always hashed, but stored only if `keep` is set.
    pub fn new(keep: bool) -> Self {
        Self { keep, ..Self::default() }
    }

    fn add(&mut self, now: Duration, source: &str, message: &str) {
        let line = format!("{:>9.3} {source:<5} {message}", now.as_secs_f64());
        self.hasher.write(line.as_bytes());
        if message.starts_with("[error]") && message.contains("BUG") {
            self.bug = Some(format!("{source} says: {message}"));
        }
        if self.keep {
            self.lines.push(line);
        }
    }

    /// Takes the latest `BUG` error that an agent has logged since the previous call.
    pub(crate) fn take_bug(&mut self) -> Option<String> {
        self.bug.take()
    }

    /// Returns the hash of the whole history.
    pub fn hash(&self) -> u64 {
        self.hasher.finish()
    }

    /// Returns the stored lines, which are empty unless `keep` was set.
    pub fn lines(&self) -> &[String] {
        &self.lines
    }
}

/// A trace that both the world and the agents' logs write to.
#[derive(Clone, Debug)]
pub struct SharedTrace(Arc<Mutex<Trace>>);

impl SharedTrace {
    /// Creates an empty shared trace.
    pub fn new(keep: bool) -> Self {
        Self(Arc::new(Mutex::new(Trace::new(keep))))
    }

    /// Locks the trace.
    pub fn lock(&self) -> MutexGuard<'_, Trace> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Appends a line attributed to `source`.
    pub fn note(&self, now: Duration, source: &str, message: &str) {
        self.lock().add(now, source, message);
    }
}

/// Adds the agents' log events to the trace.
impl Subscriber for SharedTrace {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.level() <= &tracing::Level::INFO
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut text = Text(format!("[{}] ", event.metadata().level().as_str().to_lowercase()));
        event.record(&mut text);
        let (node, now) = CURRENT.get();
        self.note(now, node, &text.0);
    }

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

struct Text(String);

impl Visit for Text {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        // Writing to a string does not fail.
        let _ = if field.name() == "message" { write!(self.0, "{value:?}") } else { write!(self.0, " {}={value:?}", field.name()) };
    }
}
