//! `make chaos`: runs real agents, PostgreSQL servers and stores in separate network namespaces, and injects faults on a seeded schedule.
//!
//! ```text
//!   faults   derives the fault schedule from the seed
//!   inject   injects and reverts each fault        packets   builds the nftables rules for packet loss
//!   run      runs rounds of faults; after each, the cluster must recover in time and pass the safety checks
//!   report   prints the final summary
//! ```
//!
//! Each round has several overlapping faults. After the last one ends, clients must be able to write within `recovery_limit` in `run.rs`.
//! Each round ends by checking that no two nodes accepted writes at the same time and that no acknowledged row was lost.

mod faults;
mod inject;
mod packets;
mod report;
mod run;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use tests::{StoreKind, namespaces};

use crate::run::{Ended, Mode};

/// The parsed command-line options.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Options {
    pub(crate) span: Duration,
    pub(crate) seed: u64,
    pub(crate) store: StoreKind,
    pub(crate) mode: Mode,
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let Some(options) = parse_options(&arguments) else {
        eprintln!("usage: chaos [--minutes N] [--seed N] [--store raft|etcd3] [--mode async|on|strict|quorum]");
        return ExitCode::from(2);
    };
    match execute(options) {
        Ok(Ended::Clean) => ExitCode::SUCCESS,
        // The shell's conventional exit status for a program terminated by Ctrl-C.
        Ok(Ended::Interrupted) => ExitCode::from(130),
        Err(error) => {
            eprintln!("\nerror: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn execute(options: Options) -> Result<Ended> {
    namespaces::enter()?;
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?.block_on(run::run(options))
}

fn parse_options(arguments: &[String]) -> Option<Options> {
    let mut options = Options { span: Duration::from_secs(600), seed: fastrand::u64(0..1_000_000), store: StoreKind::Raft, mode: Mode::On };
    let mut arguments = arguments.iter().map(String::as_str);
    while let Some(argument) = arguments.next() {
        let value = arguments.next()?;
        match argument {
            "--minutes" => options.span = Duration::try_from_secs_f64(value.parse::<f64>().ok()? * 60.0).ok()?,
            "--seed" => options.seed = value.parse().ok()?,
            "--store" => {
                options.store = match value {
                    "raft" => StoreKind::Raft,
                    "etcd3" => StoreKind::Etcd,
                    _ => return None,
                }
            }
            "--mode" => options.mode = Mode::named(value)?,
            _ => return None,
        }
    }
    Some(options)
}
