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

use agent::{Agent, Ended, EngineHandle, Environment, LocalConfig};
use tokio::signal::unix::{SignalKind, signal};

/// Every error ends the program.
type Outcome<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

#[tokio::main]
async fn main() -> Outcome<ExitCode> {
    // The agent logs through the host's `tracing` subscriber.
    tracing_subscriber::fmt().with_ansi(false).with_writer(std::io::stderr).init();
    let file = std::env::args().nth(1).map(PathBuf::from).ok_or("usage: embedded CONFIG")?;
    let config = LocalConfig::load(Some(&file), Environment::of_this_process())?;

    let mut terminate = signal(SignalKind::terminate())?;
    let mut stop = std::pin::pin!(async { terminate.recv().await.unwrap_or_default() });
    // `None` if a stop was requested while the agent waited for the store.
    let Some(agent) = Agent::builder(config).keep_umask().start(stop.as_mut()).await? else { return Ok(ExitCode::SUCCESS) };

    let job = tokio::spawn(do_where_the_primary_is(agent.handle().clone()));
    // Runs until a stop is requested or the engine fails.
    let ended = agent.run(stop, |_| ()).await;
    job.abort();
    Ok(match ended {
        Ended::Shutdown => ExitCode::SUCCESS,
        Ended::Fatal(_) => ExitCode::FAILURE,
    })
}

/// The host's own work. The local database accepts writes while it runs.
async fn do_where_the_primary_is(engine: EngineHandle) {
    let mut pieces = 0;
    while engine.until_primary().await.is_ok() {
        // Dropped before the lock is released, so it never overlaps with the same loop on another node.
        let work = engine.while_primary(async {
            loop {
                pieces += 1;
                println!("{} runs iteration {pieces}", engine.me);
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        });
        let Err(ended): Result<std::convert::Infallible, _> = work.await;
        println!("{} stops: {ended}", engine.me);
    }
}
