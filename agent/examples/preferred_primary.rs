//! Watches a cluster, and moves the primary back to a preferred member once that member has caught up.

use std::time::Duration;

use agent::control::{Client, LeaderChange, Switchover};
use agent::tokio;

#[tokio::main]
async fn main() -> Result<(), agent::BoxError> {
    let mut arguments = std::env::args().skip(1);
    let (file, preferred) = arguments.next().zip(arguments.next()).ok_or("usage: preferred_primary CONFIG MEMBER")?;
    let client = Client::from_file(file).await?;
    let mut changes = client.changes();
    while let Some(change) = changes.next().await {
        let Ok(change) = change.inspect_err(|error| eprintln!("{error}")) else { continue };
        if let Some(LeaderChange { old: Some(old), new, reason, .. }) = change.leader {
            println!("{new} leads after {old}: {reason:?}");
        }
        if change.topology.paused || !change.topology.has_caught_up(&preferred, 1 << 20) {
            continue;
        }
        if let Err(error) = client.switchover(Switchover::to(&preferred)).await {
            eprintln!("{preferred} cannot take over yet: {error}");
            tokio::time::sleep(Duration::from_secs(10)).await;
            changes = client.changes(); // A new stream starts with the current topology, so the retry needs no change in the cluster.
        }
    }
    Ok(())
}
