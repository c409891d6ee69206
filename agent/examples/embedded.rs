//! Embeds the agent in a program that runs work only on the primary.
//!
//! ```sh
//! cargo run -p agent --example embedded -- postgres0.yml
//! ```
//!
//! It takes the same configuration file as `quorate`, and the cluster sees an ordinary agent. PostgreSQL refuses to run as root, so run it
//! as the owner of the data directory.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use agent::{Agent, BoxError, Ended, EngineHandle, Environment, LocalConfig, WorkError};
use tokio::signal::unix::{SignalKind, signal};

fn main() -> Result<ExitCode, BoxError> {
    // The lease guard runs this same executable in a second process.
    agent::run_lease_guard_if_requested();
    host()
}

#[tokio::main]
async fn host() -> Result<ExitCode, BoxError> {
    // The agent logs through the host's `tracing` subscriber.
    tracing_subscriber::fmt().with_ansi(false).with_writer(std::io::stderr).init();
    let file = std::env::args().nth(1).map(PathBuf::from).ok_or("usage: embedded CONFIG")?;
    let config = LocalConfig::load(Some(&file), Environment::of_this_process())?;

    let mut terminate = signal(SignalKind::terminate())?;
    let mut stop = std::pin::pin!(async { terminate.recv().await.unwrap_or_default() });
    // `None` if a stop was requested while the agent waited for the store.
    let Some(agent) = Agent::builder(config).lease_guard().keep_umask().start(stop.as_mut()).await? else { return Ok(ExitCode::SUCCESS) };

    let job = tokio::spawn(run_on_primary(agent.handle().clone()));
    // Runs until a stop is requested or the engine fails.
    let ended = agent.run(stop, |_| ()).await;
    job.abort();
    Ok(match ended {
        Ended::Shutdown => ExitCode::SUCCESS,
        Ended::Fatal(_) => ExitCode::FAILURE,
    })
}

/// Runs the host program's own work whenever the local database is the primary and accepts writes.
async fn run_on_primary(engine: EngineHandle) {
    let mut pieces = 0;
    while engine.until_primary().await.is_ok() {
        // Dropped before the lock is released, so it never overlaps with the same loop on another node.
        let work = engine.while_primary_with_token(async |token| {
            loop {
                pieces += 1;
                println!("{} runs iteration {pieces} with token {token}", engine.me);
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        });
        let Err(ended): Result<std::convert::Infallible, _> = work.await;
        println!("{} stops: {ended}", engine.me);
        if let WorkError::Store(_) = ended {
            return;
        }
    }
}
