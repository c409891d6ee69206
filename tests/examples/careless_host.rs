//! A host application that mishandles its embedded agent, for the scenarios in `host.rs`. It uses only the released API, and has no lease
//! guard.
//!
//! When the file `ending` appears next to the configuration file, the host removes it and performs the action that it names.

use std::future::pending;
use std::path::{Path, PathBuf};
use std::time::Duration;

use agent::{Agent, Environment, LocalConfig};
use anyhow::{Context, Result, bail};

fn main() -> Result<()> {
    tracing_subscriber::fmt().with_ansi(false).with_writer(std::io::stderr).init();
    let file = PathBuf::from(std::env::args_os().nth(1).context("usage: careless_host CONFIG")?);
    let runtime = tokio::runtime::Runtime::new()?;
    let stays = runtime.block_on(host(&file))?;
    runtime.shutdown_background();
    if stays {
        loop {
            std::thread::park();
        }
    }
    Ok(())
}

/// Returns whether the process outlives its runtime.
async fn host(file: &Path) -> Result<bool> {
    loop {
        let agent = Agent::builder(LocalConfig::load(Some(file), Environment::empty())?).start(pending()).await?.context("stopped")?;
        let handle = agent.handle().clone();
        match next_command(file).await.as_str() {
            "error" => bail!("the host has failed"),
            // Unwinds without a panic message, which the harness would report as a bug in the agent.
            "panic" => std::panic::resume_unwind(Box::new(())),
            "exit" => std::process::exit(1),
            ending @ ("runtime" | "background") => {
                tokio::spawn(agent.run(pending(), |_| ()));
                return Ok(ending == "runtime");
            }
            "drop" => drop((agent, handle)),
            "abort" => tokio::spawn(agent.run(pending(), |_| ())).abort(),
            "cancel" => drop(tokio::time::timeout(Duration::ZERO, agent.run(pending(), |_| ())).await),
            "replace" => {
                drop(agent.run(pending(), |_| ()));
                continue;
            }
            "detach" => drop(agent),
            other => bail!("unknown ending `{other}`"),
        }
        // The next command starts another agent.
        next_command(file).await;
    }
}

async fn next_command(config: &Path) -> String {
    let file = config.with_file_name("ending");
    loop {
        match tokio::fs::read_to_string(&file).await {
            Ok(text) if !text.is_empty() && tokio::fs::remove_file(&file).await.is_ok() => return text,
            _ => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    }
}
