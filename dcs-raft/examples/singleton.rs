//! Keeps a command running on exactly one of three machines, without an external store. Start it on each:
//!
//! ```sh
//! store='raft://10.0.0.1,10.0.0.2,10.0.0.3?data_dir=/var/lib/singleton&password=a-long-random-text'
//! cargo run -p dcs-raft --example singleton -- "$store&self_addr=10.0.0.1:2222" alice sleep 1000
//! ```
//!
//! The command is killed before the lease ends, and by the kernel if this program dies (`setpriv` is part of util-linux). Its own children
//! are not, so a script should `exec`. Nothing stops it while this program is frozen: have it send `$FENCING_TOKEN` with its writes.

use std::time::Duration;

use dcs_core::BoxError;
use dcs_core::election::Leadership;
use dcs_core::registry::Registry;
use dcs_raft::RaftFactory;
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [url, name, command @ ..] = arguments.as_slice() else { return Err("usage: singleton URL NAME COMMAND...".into()) };
    if command.is_empty() {
        return Err("usage: singleton URL NAME COMMAND...".into());
    }
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let mut stop = std::pin::pin!(async {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    });

    let store = Registry::new().with(RaftFactory::new()).open_url(url).await?;
    let election = store.election("singleton", name.as_str()).ttl(Duration::from_secs(6)).start()?;
    let mut stopping = false;
    while !stopping {
        let leadership = tokio::select! {
            won = election.campaign() => won?,
            () = &mut stop => break,
        };
        stopping = supervise(command, &leadership, stop.as_mut()).await?;
        // The command has ended, so the next node may start it at once. If this fails, the lock expires.
        if let Err(error) = leadership.resign().await {
            eprintln!("{name}: {}", error.chain());
        }
    }
    election.leave().await;
    store.close().await;
    Ok(())
}

/// Runs `command` until it exits, the leadership ends, or `stop` completes. Returns true if `stop` completed.
async fn supervise(command: &[String], leadership: &Leadership, stop: impl Future<Output = ()>) -> Result<bool, BoxError> {
    let token = leadership.fencing_token().ok_or("the election has no tokens")?;
    let mut child =
        Command::new("setpriv").args(["--pdeathsig", "KILL", "--"]).args(command).env("FENCING_TOKEN", token.to_string()).spawn()?;
    let stopping = tokio::select! {
        ended = leadership.hold(child.wait()) => {
            eprintln!("the command of term {token} ends: {ended:?}");
            false
        }
        () = stop => true,
    };
    child.kill().await?;
    Ok(stopping)
}
