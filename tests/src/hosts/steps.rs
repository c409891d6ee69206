//! Runs the steps that `quorate init` prints, verbatim.

use anyhow::{Context as _, Result, ensure};

use super::{Hosts, run_in};
use crate::poll::{self, WAIT_TIMEOUT};
use crate::process::Program;

/// A numbered heading and its commands.
struct Step<'a> {
    heading: &'a str,
    script: String,
}

impl Hosts {
    /// Runs `quorate init` in the administrator's `shell`, and then every step that it prints. Returns the last connection string that it
    /// gives to applications, if any.
    pub async fn init(&self, shell: &Program, arguments: &str) -> Result<Option<String>> {
        let printed = run_in(shell.clone(), &format!("quorate init {arguments}")).await?;
        self.follow_steps(shell, &printed).await
    }

    /// The second half of [`Hosts::init`], for a test that edits the files first.
    pub async fn follow_steps(&self, shell: &Program, printed: &str) -> Result<Option<String>> {
        let mut connection = None;
        for Step { heading, script } in parse(printed) {
            let outcome = if let Some(host) = self.host_of(heading) {
                self.follow_on(host, heading, &script).await
            } else if heading.starts_with("Check the cluster") {
                poll::until(heading, WAIT_TIMEOUT, async || check(shell, heading, &script).await).await
            } else if heading.starts_with("Give") {
                connection = Some(script.trim().to_owned());
                Ok(())
            } else {
                run_in(shell.clone(), &script).await.map(drop)
            };
            outcome.with_context(|| format!("the step \"{heading}\" of:\n{printed}"))?;
        }
        Ok(connection)
    }

    fn host_of(&self, heading: &str) -> Option<u8> {
        self.numbers.iter().copied().find(|&host| heading.starts_with(&format!("On {},", self.address(host))))
    }

    async fn follow_on(&self, host: u8, heading: &str, script: &str) -> Result<()> {
        if self.is_on(host) {
            return self.run_on(host, script).await.map(drop);
        }
        ensure!(heading.contains("Skip this if the host is gone"), "the host is off");
        Ok(())
    }
}

/// Runs `quoratectl check`. The only allowed findings are those that the step announces and those inherent to a single node.
async fn check(shell: &Program, heading: &str, script: &str) -> Result<()> {
    let finished = shell.clone().arguments([script]).run().await?;
    let report = &finished.stdout;
    let is_single_node = report.contains("a Raft cluster of 1 cannot lose a voter");
    let is_expected = |line: &str| match line.rsplit_once('[').map(|(_, id)| id.trim_end_matches(']')) {
        Some("member.missing") => heading.contains("member.missing"),
        Some("store.quorum" | "failover.none" | "sync.degraded") => is_single_node,
        _ => false,
    };
    let mut findings = report.lines().filter(|line| line.starts_with("WARNING") || line.starts_with("CRITICAL"));
    ensure!(report.contains("failed now") && findings.all(is_expected), "{report}{}", finished.stderr);
    Ok(())
}

fn parse(printed: &str) -> Vec<Step<'_>> {
    let mut steps: Vec<Step<'_>> = Vec::new();
    for line in printed.lines() {
        if let Some((_, heading)) = line.split_once(". ").filter(|(number, _)| number.parse::<u8>().is_ok()) {
            steps.push(Step { heading, script: String::new() });
        } else if let (Some(command), Some(step)) = (line.strip_prefix("     "), steps.last_mut()) {
            step.script = format!("{}{command}\n", step.script);
        }
    }
    steps
}
