//! Logging: a `tracing` layer, a bounded queue and a writer thread.
//!
//! ```text
//!   info!(…) ──► LogLayer ──► queue (bounded; overflow is dropped and counted) ──► thread ──► stderr or patroni.log
//! ```
//!
//! Logging never blocks on the destination. Changes of level, format and destination apply in order with the records.
//!
//! # Conventions
//!
//! - The message is a sentence. Fields follow it as `key=value`.
//! - The field `error` is the reason. With `error!` it is printed on separate lines, with its causes (pass it as `&dyn Error`).
//! - `error!(critical = true, …)` is for errors that end the process.
//! - A target such as `target: "patroni.ha"` names the logger explicitly. The message is then printed without its fields.

use std::collections::VecDeque;
use std::io::{self, Write as _};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, RwLock};
use std::thread::JoinHandle;
use std::time::Duration;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};

use super::filter::Filter;
use super::format::Formatter;
use super::idle_cycles::IdleCycleFilter;
use super::record::Record;
use super::rolling::RollingFile;
use crate::config::{LogFile, LogLevel, LogSettings};

/// How long a shutdown waits for the queued records to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// The queue was full, or the destination was blocked, when the process shut down. The exit status is then 5.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the log could not be written")]
pub(crate) struct LogStuck;

/// The log destination could not be opened.
#[derive(Debug, thiserror::Error)]
#[error("cannot open the log file in `log.dir: {dir}`: {error}\n\nhint: the directory must exist and be writable by this user")]
pub(crate) struct LogUnavailable {
    dir: String,
    error: io::Error,
}

/// The state of the log queue, for the node's status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueState {
    /// The number of records waiting to be written.
    pub waiting: usize,
    /// The number of records dropped because the queue was full, since the last warning about lost records.
    pub lost: u64,
}

/// A message to the writer thread.
enum Item {
    Record(Box<Record>),
    Settings(Box<Settings>),
    Stop,
}

/// The writer's settings.
struct Settings {
    formatter: Formatter,
    level: LogLevel,
    deduplicate: bool,
    sink: NextSink,
}

enum NextSink {
    Stderr,
    File(RollingFile),
    /// The file that is already open, with new rotation limits.
    SameFile(LogFile),
    #[cfg(test)]
    Custom(Box<dyn io::Write + Send>),
}

struct Queue {
    items: VecDeque<Item>,
    records: usize,
    capacity: usize,
}

struct Shared {
    queue: Mutex<Queue>,
    not_empty: Condvar,
    lost: AtomicU64,
    filter: RwLock<Arc<Filter>>,
}

impl Shared {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn filter(&self) -> Arc<Filter> {
        Arc::clone(&self.filter.read().unwrap_or_else(PoisonError::into_inner))
    }

    fn push(&self, record: Record) {
        let mut queue = self.queue();
        if queue.records >= queue.capacity {
            self.lost.fetch_add(1, Ordering::Relaxed);
            return;
        }
        queue.push(record);
        if queue.records < queue.capacity {
            let lost = self.lost.swap(0, Ordering::Relaxed);
            if lost > 0 {
                queue.push(Record::internal(LogLevel::Warning, format!("QueueHandler has lost {lost} log records")));
            }
        }
        drop(queue);
        self.not_empty.notify_one();
    }

    fn push_control(&self, item: Item) {
        self.queue().items.push_back(item);
        self.not_empty.notify_one();
    }

    fn next(&self) -> Item {
        let mut queue = self.queue();
        loop {
            if let Some(item) = queue.items.pop_front() {
                if matches!(item, Item::Record(_)) {
                    queue.records -= 1;
                }
                return item;
            }
            queue = self.not_empty.wait(queue).unwrap_or_else(PoisonError::into_inner);
        }
    }
}

impl Queue {
    fn push(&mut self, record: Record) {
        self.items.push_back(Item::Record(Box::new(record)));
        self.records += 1;
    }
}

/// The log of this process.
pub(crate) struct Log {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
    finished: std::sync::mpsc::Receiver<()>,
    /// The directory of the open log file, used to detect whether new settings refer to the same file.
    open_dir: Option<std::path::PathBuf>,
    zone: TimeZone,
    started: Timestamp,
}

impl std::fmt::Debug for Log {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Log").field("queue", &self.queue_state()).finish_non_exhaustive()
    }
}

impl Log {
    /// Installs the log as the global subscriber. Until [`Log::apply`] is called, all of the agent's records go to stderr.
    ///
    /// # Errors
    ///
    /// A subscriber is already installed, or the thread cannot be spawned.
    pub(crate) fn install(level: LogLevel) -> anyhow::Result<Self> {
        let (log, layer) = Self::start(level)?;
        tracing::subscriber::set_global_default(tracing_subscriber::registry().with(layer))?;
        Ok(log)
    }

    /// Starts the log without installing it globally.
    ///
    /// # Errors
    ///
    /// The thread cannot be spawned.
    pub(crate) fn start(level: LogLevel) -> io::Result<(Self, LogLayer)> {
        let settings = LogSettings { level, ..LogSettings::default() };
        let shared = Arc::new(Shared {
            queue: Mutex::new(Queue { items: VecDeque::new(), records: 0, capacity: capacity(&settings) }),
            not_empty: Condvar::new(),
            lost: AtomicU64::new(0),
            filter: RwLock::new(Arc::new(Filter::new(&settings))),
        });
        let (zone, started) = (TimeZone::system(), Timestamp::now());
        let first =
            Settings { formatter: Formatter::new(&settings, zone.clone(), started), level, deduplicate: false, sink: NextSink::Stderr };
        let (ended, finished) = std::sync::mpsc::channel();
        let writer = Arc::clone(&shared);
        let thread = std::thread::Builder::new().name("log".to_owned()).spawn(move || {
            write_records(&writer, first);
            let _ = ended.send(());
        })?;
        let layer = LogLayer { shared: Arc::clone(&shared) };
        Ok((Self { shared, thread: Some(thread), finished, open_dir: None, zone, started }, layer))
    }

    /// Applies `settings`. The levels change immediately, and the format and destination apply to subsequent records.
    ///
    /// # Errors
    ///
    /// The log file could not be opened. The previous settings stay active.
    pub(crate) fn apply(&mut self, settings: &LogSettings) -> Result<(), LogUnavailable> {
        let sink = match &settings.file {
            None => NextSink::Stderr,
            Some(file) if self.open_dir.as_ref() == Some(&file.dir) => NextSink::SameFile(file.clone()),
            Some(file) => NextSink::File(
                RollingFile::open(file.clone()).map_err(|error| LogUnavailable { dir: file.dir.display().to_string(), error })?,
            ),
        };
        self.open_dir = settings.file.as_ref().map(|file| file.dir.clone());
        self.apply_to(settings, sink);
        Ok(())
    }

    fn apply_to(&self, settings: &LogSettings, sink: NextSink) {
        self.shared.queue().capacity = capacity(settings);
        *self.shared.filter.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(Filter::new(settings));
        tracing::callsite::rebuild_interest_cache();
        self.shared.push_control(Item::Settings(Box::new(Settings {
            formatter: Formatter::new(settings, self.zone.clone(), self.started),
            level: settings.level,
            deduplicate: settings.deduplicate_heartbeat_logs,
            sink,
        })));
    }

    /// Returns the state of the queue.
    pub(crate) fn queue_state(&self) -> QueueState {
        self.handle().queue_state()
    }

    /// Returns a cheap handle for reading the state of the queue.
    pub(crate) fn handle(&self) -> LogHandle {
        LogHandle { shared: Arc::clone(&self.shared) }
    }

    /// Writes the queued records and stops the writer thread. Blocks for a few seconds at most.
    ///
    /// # Errors
    ///
    /// The queue is full or the destination is blocked, so some records are lost.
    pub(crate) fn shutdown(mut self) -> Result<(), LogStuck> {
        {
            let queue = self.shared.queue();
            if queue.records >= queue.capacity {
                return Err(LogStuck);
            }
        }
        self.shared.push_control(Item::Stop);
        self.finished.recv_timeout(FLUSH_TIMEOUT).map_err(|_| LogStuck)?;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
        Ok(())
    }
}

/// A handle for reading the state of the log queue.
#[derive(Clone)]
pub struct LogHandle {
    shared: Arc<Shared>,
}

impl std::fmt::Debug for LogHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.queue_state().fmt(f)
    }
}

impl LogHandle {
    /// Returns the state of the queue.
    pub fn queue_state(&self) -> QueueState {
        QueueState { waiting: self.shared.queue().records, lost: self.shared.lost.load(Ordering::Relaxed) }
    }
}

#[cfg(test)]
impl LogHandle {
    /// Returns a handle to a log whose queue is never drained.
    pub(crate) fn stuck(waiting: usize, lost: u64) -> Self {
        let settings = LogSettings::default();
        let shared = Shared {
            queue: Mutex::new(Queue { items: VecDeque::new(), records: waiting, capacity: capacity(&settings) }),
            not_empty: Condvar::new(),
            lost: AtomicU64::new(lost),
            filter: RwLock::new(Arc::new(Filter::new(&settings))),
        };
        Self { shared: Arc::new(shared) }
    }
}

/// Returns the capacity of the queue. A `max_queue_size` of 0 means no limit.
fn capacity(settings: &LogSettings) -> usize {
    match settings.max_queue_size {
        0 => usize::MAX,
        size => size,
    }
}

/// The layer that turns events into records.
pub(crate) struct LogLayer {
    shared: Arc<Shared>,
}

impl std::fmt::Debug for LogLayer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LogLayer")
    }
}

impl<S: Subscriber> Layer<S> for LogLayer {
    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, S>) -> bool {
        metadata.is_event() && self.shared.filter().allows(metadata.target(), *metadata.level())
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(if self.shared.filter().most_verbose_level() == LogLevel::Debug {
            LevelFilter::from_level(Level::DEBUG)
        } else {
            LevelFilter::from_level(Level::INFO)
        })
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let record = Record::of(event);
        let wanted = self.shared.filter().wants(event.metadata().target(), record.level);
        if wanted {
            self.shared.push(record);
        }
    }
}

/// Runs the writer thread, which takes records from the queue and writes them in order.
fn write_records(shared: &Shared, first: Settings) {
    let mut thinner = IdleCycleFilter::default();
    let Settings { mut formatter, mut level, mut deduplicate, .. } = first;
    let mut sink = Sink::Stderr;
    loop {
        match shared.next() {
            Item::Stop => break,
            Item::Settings(settings) => {
                let next;
                Settings { formatter, level, deduplicate, sink: next } = *settings;
                sink.switch_to(next);
            }
            Item::Record(record) => {
                for record in thinner.pass(*record, level, deduplicate) {
                    sink.write(formatter.render(&record).as_bytes());
                }
            }
        }
    }
}

enum Sink {
    Stderr,
    File(RollingFile),
    #[cfg(test)]
    Custom(Box<dyn io::Write + Send>),
}

impl Sink {
    fn switch_to(&mut self, next: NextSink) {
        match (next, &mut *self) {
            (NextSink::Stderr, _) => *self = Self::Stderr,
            (NextSink::File(file), _) => *self = Self::File(file),
            (NextSink::SameFile(limits), Self::File(file)) => file.set_limits(limits),
            (NextSink::SameFile(limits), _) => {
                if let Ok(file) = RollingFile::open(limits) {
                    *self = Self::File(file);
                }
            }
            #[cfg(test)]
            (NextSink::Custom(writer), _) => *self = Self::Custom(writer),
        }
    }

    /// Writes `line`. If the log file cannot be written, the error and the line go to stderr.
    fn write(&mut self, line: &[u8]) {
        match self {
            Self::Stderr => {
                let _ = io::stderr().write_all(line);
            }
            Self::File(file) => {
                if let Err(error) = file.write_line(line) {
                    let _ = writeln!(io::stderr(), "cannot write the log in `{}`: {error}", file.dir().display());
                    let _ = io::stderr().write_all(line);
                }
            }
            #[cfg(test)]
            Self::Custom(writer) => {
                let _ = writer.write_all(line);
            }
        }
    }
}

#[cfg(test)]
mod tests;
