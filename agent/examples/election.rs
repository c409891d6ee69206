//! Elects the leader of a task in the store at a URL. Start it under several names, and stop the leader with Ctrl-C or `kill -9`:
//!
//! ```sh
//! cargo run -p agent --example election -- etcd3://127.0.0.1:2379 alice
//! cargo run -p agent --example election -- etcd3://127.0.0.1:2379 bob
//! ```
//!
//! `etcd://`, `consul://` and `zookeeper://` work the same way. With embedded Raft, three processes form the store themselves:
//!
//! ```sh
//! nodes='raft://127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003?password=a-long-random-text'
//! cargo run -p agent --example election -- "$nodes&self_addr=127.0.0.1:7001&data_dir=/tmp/alice" alice
//! ```

use std::time::Duration;

use agent::BoxError;
use agent::dcs_core::election::Election;

/// A leader that dies is replaced after this time.
const TTL: Duration = Duration::from_secs(6);

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, url, name] = &arguments[..] else { return Err("usage: election STORE_URL NAME".into()) };
    let store = agent::builtin_stores().open_url(url).await?;
    let election = store.election("example", name.as_str()).ttl(TTL).start()?;
    let outcome = run_candidate(&election, name).await;
    election.leave().await;
    store.close().await;
    outcome
}

/// Campaigns for leadership and runs the work while this process is the leader, until Ctrl-C.
async fn run_candidate(election: &Election, name: &str) -> Result<(), BoxError> {
    let mut stop = std::pin::pin!(tokio::signal::ctrl_c());
    loop {
        println!("{name} campaigns");
        let leadership = tokio::select! {
            won = election.campaign() => won?,
            signal = &mut stop => return Ok(signal?),
        };
        let is_stopping = tokio::select! {
            // `hold` cancels the work before another candidate can become the leader.
            ended = leadership.hold(work(name, leadership.fencing_token())) => {
                println!("{name} no longer leads: {ended:?}");
                false
            }
            _ = &mut stop => true,
        };
        // The work has stopped, so the next candidate need not wait for the ttl.
        leadership.resign().await?;
        if is_stopping {
            return Ok(());
        }
    }
}

/// Runs the task that only one process may run at a time. A real task would send the fencing token with each write.
async fn work(name: &str, fencing_token: Option<u64>) {
    loop {
        println!("{name} works with token {}", fencing_token.unwrap_or_default());
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}
