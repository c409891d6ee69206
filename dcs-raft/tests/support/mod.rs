//! Test support for running each Raft node as a separate process.
//!
//! A node is the test binary itself, which checks its environment at startup ([`run_as_node`]). The node exits when its standard input
//! closes, because the test that would stop it is then gone.

#![allow(dead_code, unreachable_pub, unused_imports, reason = "each test program uses its own part")]

pub mod load;
mod node;
pub mod nodes;

use std::future::Future;
use std::time::Duration;

pub use store_servers::eventually;

pub use self::node::{SECTION, run_as_node};

/// A timeout that only a failing test reaches, even on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Wraps an async test in a trial with its own runtime.
pub fn trial<F>(name: &'static str, test: fn() -> F) -> libtest_mimic::Trial
where
    F: Future<Output = ()> + 'static,
{
    libtest_mimic::Trial::test(name, move || {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
        runtime.block_on(test());
        Ok(())
    })
}
