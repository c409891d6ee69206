//! Changes a cluster with `quorate init`, and then with `quorate deploy` or the commands that it prints.

use anyhow::{Context as _, Result, ensure};

use super::{Hosts, run_in};
use crate::poll::{self, WAIT_TIMEOUT};
use crate::process::Program;

impl Hosts {
    /// Runs `quorate init` and `quorate deploy` in the administrator's `shell`, and waits for a clean check. Returns the last connection
    /// string for applications.
    pub async fn init(&self, shell: &Program, arguments: &str) -> Result<String> {
        let printed = run_in(shell.clone(), &format!("quorate init {arguments}")).await?;
        let deploy = printed.lines().last().and_then(|line| line.trim().strip_prefix("quorate deploy "));
        let directory = deploy.with_context(|| format!("`quorate init` names no next step:\n{printed}"))?;
        run_in(shell.clone(), &format!("quorate deploy {directory} --force 2>&1")).await?;
        poll::until("the check is clean", WAIT_TIMEOUT, async || check(shell, directory).await).await?;
        connection_in(&printed)
    }

    /// Runs the commands of `quorate deploy --print`, each in a shell that does not stop at a failure.
    pub async fn follow_printed_plan(&self, directory: &str) -> Result<()> {
        let printed = self.run(&format!("quorate deploy {directory} --print")).await?;
        for step in printed.split("\n\n") {
            let Some((heading, command)) = step.split_once("\n     ") else { continue };
            let command = format!("set +e; {command}");
            let outcome = match self.numbers.iter().find(|&&host| heading.contains(&format!(". On {},", self.address(host)))) {
                Some(&host) => self.run_on(host, &command).await,
                None => self.run(&command).await,
            };
            outcome.with_context(|| format!("the step \"{heading}\" of:\n{printed}"))?;
        }
        Ok(())
    }
}

/// The last connection string in the output of `quorate init` or `quorate deploy`.
pub fn connection_in(printed: &str) -> Result<String> {
    let connection = printed.lines().map(str::trim).rfind(|line| line.starts_with("host="));
    Ok(connection.with_context(|| format!("there is no connection string in:\n{printed}"))?.to_owned())
}

/// Runs `quoratectl check`. The only allowed findings are those about a removed node and those inherent to a single node.
async fn check(shell: &Program, directory: &str) -> Result<()> {
    let finished = shell.clone().arguments([format!("quoratectl -c {directory}/quoratectl.yml check")]).run().await?;
    let record = run_in(shell.clone(), &format!("cat {directory}/cluster.json")).await?;
    let report = &finished.stdout;
    let is_single_node = report.contains("a Raft cluster of 1 cannot lose a voter");
    let is_expected = |line: &str| match line.rsplit_once('[').map(|(_, id)| id.trim_end_matches(']')) {
        Some("member.missing") => record.contains("former_members"),
        Some("store.quorum" | "failover.none" | "sync.degraded") => is_single_node,
        _ => false,
    };
    let mut findings = report.lines().filter(|line| line.starts_with("WARNING") || line.starts_with("CRITICAL"));
    ensure!(report.contains("failed now") && findings.all(is_expected), "{report}{}", finished.stderr);
    Ok(())
}
