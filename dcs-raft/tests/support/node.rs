//! The entry point of a node's process.

use std::io::Read as _;
use std::os::unix::fs::FileTypeExt as _;
use std::sync::Arc;

use dcs_core::BootClock;
use dcs_raft::{Config, Node};
use nix::sys::signal::Signal;
use serde_json::{Map, Value};
use tokio::signal::unix::{SignalKind, signal};

/// The environment variable that holds a node's configuration section, as JSON.
pub const SECTION: &str = "QUORATE_TEST_RAFT_NODE";

/// Runs this process as a node if `SECTION` is set, and exits when a piped standard input closes. Call it first in `main`.
pub fn run_as_node() {
    let Ok(section) = std::env::var(SECTION) else { return };
    let section: Map<String, Value> = serde_json::from_str(&section).expect("a section");
    tracing_subscriber::fmt().with_max_level(tracing::Level::INFO).with_ansi(false).with_writer(std::io::stderr).init();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime");
    let code = runtime.block_on(async {
        let config = Config::from_section(&section).expect("a good section");
        // Handle SIGXFSZ, so that a write past the file size limit fails as on a full disk instead of killing the process.
        let _too_large = signal(SignalKind::from_raw(Signal::SIGXFSZ as i32)).expect("a signal handler");
        let node = match Node::start(config, Arc::new(BootClock)).await {
            Ok(node) => node,
            Err(error) => {
                tracing::error!("the node does not start: {error}");
                return 1;
            }
        };
        if std::fs::metadata("/dev/stdin").is_ok_and(|input| input.file_type().is_fifo()) {
            let nothing_to_read = tokio::task::spawn_blocking(|| std::io::stdin().read_to_end(&mut Vec::new()));
            let _ended = nothing_to_read.await;
        } else {
            // Without a pipe, the parent process stops the node by other means.
            std::future::pending::<()>().await;
        }
        drop(node);
        0
    });
    std::process::exit(code);
}
