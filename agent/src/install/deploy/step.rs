//! The steps of a plan, with their descriptions and equivalent shell commands. Each step can be repeated. No I/O.

use std::fmt;

use anyhow::{Context as _, Result, bail};
use dcs_core::host_port::Bracketed;
use ha_engine::settings::values;
use serde_json::Value;

use super::live::Purpose;
use crate::config::quoted;
use crate::install::apply::units;
use crate::install::cluster::{Cluster, Member};
use crate::install::init::CTL_CONFIG;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    PrepareRepository(Member),
    SetPasswords,
    /// Updates the files of a member.
    Apply(Member),
    /// Installs and starts a new member.
    Install(Member),
    /// Verifies that the nodes accept their files.
    Reload,
    /// Sets a key of the dynamic configuration.
    Configure(String, Value),
    RestartServers,
    Await(Member),
    /// Waits until the member can be stopped safely, and switches over if it is the primary.
    Release(Member, Purpose),
    Restart(Member),
    Stop(Member),
    RemoveVoter(Member),
    Backup,
    CreateDatabase(String),
    /// Adds a client network to the access rules.
    Admit(String),
    /// Ends a partial plan. The remaining steps are planned once the cluster can be read.
    PlanAgain,
    Finish,
    Check,
}

/// A heading and one shell command, which fails if any of its parts fails.
pub(super) struct Instruction {
    pub(super) heading: String,
    pub(super) command: String,
}

impl Step {
    /// Parses the value of `--step`.
    pub(super) fn parse(text: &str, cluster: &Cluster) -> Result<Self> {
        let member = |name: &str| cluster.member(name).cloned().with_context(|| format!("the cluster has no member `{name}`"));
        let leaving = |name: &str| cluster.pending.leaving.iter().rfind(|member| member.name == name).cloned();
        Ok(match text.split_once('=').unwrap_or((text, "")) {
            ("passwords", "") => Self::SetPasswords,
            ("reload", "") => Self::Reload,
            ("restart-servers", "") => Self::RestartServers,
            ("finish", "") => Self::Finish,
            ("check", "") => Self::Check,
            ("await", name) => Self::Await(member(name)?),
            ("database", name) => Self::CreateDatabase(name.to_owned()),
            ("admit", network) => Self::Admit(network.to_owned()),
            ("spare", name) => Self::Release(member(name)?, Purpose::Restart),
            ("release", name) => Self::Release(leaving(name).with_context(|| format!("`{name}` is not leaving"))?, Purpose::Leave),
            _ => bail!("`{text}` is not a step\n\nhint: `quorate deploy --print` shows the steps"),
        })
    }

    /// Returns the commands with which an administrator performs this step manually. `path` is the cluster's directory.
    pub(super) fn instructions(&self, cluster: &Cluster, path: &str) -> Vec<Instruction> {
        let here = |command: String| vec![Instruction { heading: self.to_string(), command }];
        let step = |name: &str| here(format!("quorate deploy {} --step {name}", quoted(path)));
        let ctl = |arguments: &[&str]| {
            let arguments = Vec::from_iter(arguments.iter().map(|argument| quoted(argument))).join(" ");
            here(format!("quoratectl -c {} --strict {arguments}", quoted(&format!("{path}/{CTL_CONFIG}"))))
        };
        let on_host = |member: &Member, command: String| Instruction { heading: format!("On {}, as root: {self}", member.host), command };
        let systemctl =
            |action: &str, member: &Member| vec![on_host(member, format!("systemctl {action} {}", units(member.kind).join(" ")))];
        match self {
            Self::Apply(member @ Member { name, host, .. }) | Self::Install(member @ Member { name, host, .. }) => {
                let command = format!("scp -rp {} {}", quoted(&format!("{path}/{name}")), quoted(&format!("{}:", Bracketed(host))));
                let copy = Instruction { heading: format!("Copy the directory of {name} to its host"), command };
                vec![copy, on_host(member, format!("quorate apply {name} && rm -r {name}"))]
            }
            // `quorate apply` includes this step.
            Self::PrepareRepository(_) => Vec::new(),
            Self::Restart(member) => systemctl("restart", member),
            Self::Stop(member) => systemctl("disable --now", member),
            Self::SetPasswords => step("passwords"),
            Self::Reload => step("reload"),
            Self::RestartServers => step("restart-servers"),
            Self::Await(member) => step(&format!("await={}", member.name)),
            Self::Release(member, Purpose::Restart) => step(&format!("spare={}", member.name)),
            Self::Release(member, Purpose::Leave) => step(&format!("release={}", member.name)),
            Self::CreateDatabase(name) => step(&format!("database={name}")),
            Self::Admit(network) => step(&format!("admit={network}")),
            Self::Finish => step("finish"),
            Self::Check => step("check"),
            Self::PlanAgain => here(format!("quorate deploy {} --print", quoted(path))),
            Self::Configure(key, value) => ctl(&["edit-config", &cluster.name, "--force", "-s", &format!("{key}={}", values::text(value))]),
            Self::RemoveVoter(member) => ctl(&["raft", "remove", &cluster.raft_address(member), "--force"]),
            Self::Backup => ctl(&["backup", &cluster.name]),
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PrepareRepository(node) => write!(f, "Verify that {} can use the backup repository", node.name),
            Self::SetPasswords => f.write_str("Set the new passwords in PostgreSQL"),
            Self::Apply(member) => write!(f, "Update the files of {}", member.name),
            Self::Install(member) => write!(f, "Install and start the {} {} on {}", member.kind, member.name, member.host),
            Self::Reload => f.write_str("Verify that the nodes accept their files"),
            Self::Configure(key, value) => write!(f, "Set {key} to {}", values::text(value)),
            Self::RestartServers => f.write_str("If a changed parameter needs it, restart the servers in turn, with one switchover"),
            Self::Await(member) => write!(f, "Wait until {} has joined", member.name),
            Self::Release(member, _) => write!(f, "Verify that the cluster can run without {}, and switch over if it leads", member.name),
            Self::Restart(member) => write!(f, "Restart {}", member.name),
            Self::Stop(member) => write!(f, "Stop {} on {} for good; its data stay", member.name, member.host),
            Self::RemoveVoter(member) => write!(f, "Remove {} on {} from Raft", member.name, member.host),
            Self::Backup => f.write_str("Take a backup"),
            Self::CreateDatabase(name) => write!(f, "Create the database {name} and its owner, unless they exist"),
            Self::Admit(network) => write!(f, "Admit clients from {network} in pg_hba.conf"),
            Self::PlanAgain => f.write_str("Read the cluster, and plan the remaining steps"),
            Self::Finish => f.write_str("Record in the directory that the change is deployed"),
            Self::Check => f.write_str("Check the cluster"),
        }
    }
}
