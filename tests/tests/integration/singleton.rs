//! Runs the unmodified `singleton` example, which keeps a command running on one node.

use std::fs;
use std::process::{Child, Command};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use store_servers::network::Network;
use tests::agents::workspace_binary;
use tests::poll::{self, WAIT_TIMEOUT};

/// Logs its start, and whether another instance holds the file lock at that time.
const JOB: &str = r#"exec 9>running; flock -n 9 && alone=alone; echo "$0 $FENCING_TOKEN ${alone:-overlap}" >>log; exec sleep 600"#;

struct Node(Child);

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test]
async fn singleton_command_fails_over_without_overlap() -> Result<()> {
    let (directory, program) = (tempfile::tempdir()?, workspace_binary("examples/singleton")?);
    let network = Network::claim()?;
    let addresses = (1..=3).map(|host| Ok(network.free(host, 5010)?.to_string())).collect::<Result<Vec<_>>>()?;
    let start = |node: usize| {
        let data = directory.path().join(node.to_string());
        let url = format!("raft://{}?self_addr={}&data_dir={}&password=secret", addresses.join(","), addresses[node], data.display());
        let name = node.to_string();
        Command::new(&program).args([&url, &name, "sh", "-c", JOB, &name]).current_dir(&directory).spawn().map(Node)
    };
    let mut nodes = [start(0)?, start(1)?, start(2)?];

    let mut last_token = 0;
    for (term, signal) in [Signal::SIGKILL, Signal::SIGTERM, Signal::SIGKILL].into_iter().enumerate() {
        let line = poll::until("the command starts", WAIT_TIMEOUT, async || {
            fs::read_to_string(directory.path().join("log"))?.lines().nth(term).map(str::to_owned).context("not yet")
        })
        .await?;
        let [node, token, "alone"] = line.split(' ').collect::<Vec<_>>()[..] else { anyhow::bail!("two instances: {line}") };
        let (node, token): (usize, u64) = (node.parse()?, token.parse()?);
        ensure!(token > last_token, "token {token} after {last_token}");
        last_token = token;
        kill(Pid::from_raw(nodes[node].0.id().cast_signed()), signal)?;
        nodes[node].0.wait()?;
        nodes[node] = start(node)?;
    }
    Ok(())
}
