//! A program that depends only on the packaged `quorate`. It holds an election on an embedded Raft store in the given directory.

use std::net::TcpListener;
use std::time::Duration;

use agent::{BoxError, tokio};

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let directory = std::env::args().nth(1).ok_or("usage: library-user DIRECTORY")?;
    let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
    let url = format!("raft://{address}?self_addr={address}&data_dir={directory}&password=a-long-random-text");
    let store = agent::builtin_stores().open_url(&url).await?;
    let election = store.election("reports", "alice").start()?;
    let leadership = tokio::time::timeout(Duration::from_secs(120), election.campaign()).await??;
    println!("a program built from the packages leads with token {}", leadership.fencing_token().ok_or("there is no token")?);
    leadership.resign().await?;
    election.leave().await;
    store.close().await;
    Ok(())
}
