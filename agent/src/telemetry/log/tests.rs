use std::sync::mpsc;

use tokio::time::Instant;
use tracing::{debug, error, info, warn};

use super::*;

/// A log destination that captures its output. Writes block while the test holds `gate`.
#[derive(Clone, Default)]
struct Capture {
    text: Arc<Mutex<Vec<u8>>>,
    gate: Arc<Mutex<()>>,
}

impl io::Write for Capture {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let _open = self.gate.lock().expect("not poisoned");
        self.text.lock().expect("not poisoned").extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Capture {
    fn lines(&self) -> Vec<String> {
        String::from_utf8(self.text.lock().expect("not poisoned").clone()).expect("UTF-8").lines().map(str::to_owned).collect()
    }
}

fn plain(level: LogLevel) -> LogSettings {
    LogSettings { format: crate::config::LogFormat::Plain("%(levelname)s: %(message)s".to_owned()), level, ..LogSettings::default() }
}

/// Runs `work` with a separate log, and returns the printed lines.
fn logged(settings: &LogSettings, work: impl FnOnce(&mut Log, &Capture)) -> Vec<String> {
    let capture = Capture::default();
    let (mut log, layer) = Log::start(LogLevel::Debug).expect("a thread");
    log.apply_to(settings, NextSink::Custom(Box::new(capture.clone())));
    tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || work(&mut log, &capture));
    log.shutdown().expect("not stuck");
    capture.lines()
}

#[derive(Debug, thiserror::Error)]
#[error("the outer reason")]
struct Outer(#[source] io::Error);

#[test]
fn messages_fields_and_errors_follow_the_conventions() {
    let lines = logged(&plain(LogLevel::Info), |_, _| {
        info!("no action. I am (n1), a secondary");
        info!(lsn = 17, peer = "n 2", "waiting");
        info!(target: "patroni.ha", hidden = 1, "verbatim");
        debug!("not at this level");
        let reason = Outer(io::Error::other("the inner one"));
        error!(error = &reason as &dyn std::error::Error, "it failed");
        warn!(error = &reason as &dyn std::error::Error, "it failed a little");
        error!(critical = true, "Can't start");
    });
    assert_eq!(
        lines,
        [
            "INFO: no action. I am (n1), a secondary",
            "INFO: waiting lsn=17 peer=\"n 2\"",
            "INFO: verbatim",
            "ERROR: it failed",
            "the outer reason",
            "  caused by: the inner one",
            "WARNING: it failed a little error=\"the outer reason: the inner one\"",
            "CRITICAL: Can't start",
        ]
    );
}

#[test]
fn critical_level_logs_only_critical_errors() {
    let lines = logged(&plain(LogLevel::Critical), |_, _| {
        error!("it failed");
        error!(critical = true, "Can't start");
    });
    assert_eq!(lines, ["CRITICAL: Can't start"]);
}

#[test]
fn levels_change_at_run_time() {
    let lines = logged(&plain(LogLevel::Error), |log, capture| {
        info!("before");
        log.apply_to(&plain(LogLevel::Info), NextSink::Custom(Box::new(capture.clone())));
        info!("after");
    });
    assert_eq!(lines, ["INFO: after"]);
}

/// Must hold: P21-4
#[test]
fn stuck_destination_drops_and_counts_records_without_blocking() {
    let settings = LogSettings { max_queue_size: 3, ..plain(LogLevel::Info) };
    let lines = logged(&settings, |log, capture| {
        let closed = capture.gate.lock().expect("not poisoned");
        info!("first");
        // The writer thread takes the first record, and blocks while writing it.
        let deadline = Instant::now() + Duration::from_secs(10);
        while log.queue_state().waiting > 0 {
            assert!(Instant::now() < deadline, "the thread did not take the record");
            std::thread::yield_now();
        }
        for number in 0..10 {
            info!("{number}");
        }
        assert_eq!(log.queue_state(), QueueState { waiting: 3, lost: 7 });
        drop(closed);
        while log.queue_state().waiting > 0 {
            assert!(Instant::now() < deadline, "the queue was not emptied");
            std::thread::yield_now();
        }
        info!("last");
    });
    assert_eq!(lines, ["INFO: first", "INFO: 0", "INFO: 1", "INFO: 2", "INFO: last", "WARNING: QueueHandler has lost 7 log records"]);
}

#[test]
fn full_queue_at_shutdown_is_an_error() {
    let capture = Capture::default();
    let (log, layer) = Log::start(LogLevel::Info).expect("a thread");
    log.apply_to(&LogSettings { max_queue_size: 1, ..plain(LogLevel::Info) }, NextSink::Custom(Box::new(capture.clone())));
    let gate = Arc::clone(&capture.gate);
    let closed = gate.lock().expect("not poisoned");
    tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || {
        let deadline = Instant::now() + Duration::from_secs(10);
        info!("taken");
        while log.queue_state().waiting > 0 {
            assert!(Instant::now() < deadline, "the thread did not take the record");
            std::thread::yield_now();
        }
        info!("waiting");
    });
    assert_eq!(log.shutdown(), Err(LogStuck));
    drop(closed);
}

#[test]
fn destination_switches_to_a_file_and_back() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = LogFile { dir: dir.path().to_owned(), mode: None, file_size: 25_000_000, file_num: 4 };
    let written = || std::fs::read_to_string(dir.path().join("patroni.log")).expect("the log file exists");
    let lines = logged(&plain(LogLevel::Info), |log, capture| {
        info!("one");
        let to_file = LogSettings { file: Some(file.clone()), ..plain(LogLevel::Info) };
        log.apply(&to_file).expect("writable");
        info!("two");
        log.apply(&LogSettings { deduplicate_heartbeat_logs: true, ..to_file }).expect("the same file");
        info!("three");
        log.apply_to(&plain(LogLevel::Info), NextSink::Custom(Box::new(capture.clone())));
        info!("four");
    });
    assert_eq!(lines, ["INFO: one", "INFO: four"]);
    assert_eq!(written(), "INFO: two\nINFO: three\n");
}

#[test]
fn missing_directory_is_reported_and_settings_are_kept() {
    let lines = logged(&plain(LogLevel::Info), |log, _| {
        let file = LogFile { dir: "/nonexistent".into(), mode: None, file_size: 1, file_num: 1 };
        let error = log.apply(&LogSettings { file: Some(file), ..plain(LogLevel::Error) }).expect_err("the directory is missing");
        assert!(error.to_string().contains("`log.dir: /nonexistent`"), "{error}");
        info!("still here");
    });
    assert_eq!(lines, ["INFO: still here"]);
}

/// Must hold: P21-1, P21-2
#[test]
fn idle_cycle_logs_one_line_at_info_and_two_at_debug() {
    let cycle = |_: &mut Log, _: &Capture| {
        info!(target: "ha_engine::driver", "Lock owner: n1; I am n1");
        info!(target: "ha_engine::driver", "no action. I am (n1), the leader with the lock");
    };
    assert_eq!(logged(&plain(LogLevel::Info), cycle).len(), 1);
    assert_eq!(logged(&plain(LogLevel::Debug), cycle).len(), 2);
}

#[test]
fn unbounded_queue_loses_no_records_from_many_threads() {
    let settings = LogSettings { max_queue_size: 0, ..plain(LogLevel::Info) };
    let capture = Capture::default();
    let (log, layer) = Log::start(LogLevel::Debug).expect("a thread");
    log.apply_to(&settings, NextSink::Custom(Box::new(capture.clone())));
    let subscriber = Arc::new(tracing_subscriber::registry().with(layer));
    let (done, all) = mpsc::channel();
    for _ in 0..4 {
        let (subscriber, done) = (Arc::clone(&subscriber), done.clone());
        std::thread::spawn(move || {
            tracing::subscriber::with_default(subscriber, || (0..500).for_each(|number| info!("{number}")));
            let _ = done.send(());
        });
    }
    (0..4).for_each(|_| all.recv().expect("a thread ended"));
    log.shutdown().expect("not stuck");
    assert_eq!(capture.lines().len(), 2000);
}
