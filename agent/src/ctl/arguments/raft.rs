//! Turns the parsed `quoratectl raft` arguments into command options.

use std::time::Duration;

use dcs_raft::transport::Address;

use super::{Command, Extras, Job};
use crate::console::failure::Failure;
use crate::ctl::commands::raft::{Options, Shown};
use crate::ctl::raft_names::{ByName, is_name};
use crate::ctl::render::output::Format;
use crate::ctl::syntax::raft::{RaftCommand, RaftFormat, Timeout, TypedRaft};
use crate::ctl::syntax::usage;

impl RaftFormat {
    fn shown(self) -> Shown {
        match self {
            Self::Pretty => Shown::As(Format::Pretty),
            Self::Tsv => Shown::As(Format::Tsv),
            Self::Json => Shown::As(Format::Json),
            Self::Yaml | Self::Yml => Shown::As(Format::Yaml),
            Self::Syncobj => Shown::Syncobj,
        }
    }
}

impl Timeout {
    fn limit(&self) -> Duration {
        Duration::from_secs(self.timeout.into())
    }
}

impl TypedRaft {
    /// Names become addresses later, when the configuration has been read.
    pub(super) fn job(mut self, program: &str) -> Result<Job, Failure> {
        if self.nodes_mut().into_iter().any(|node| is_name(node)) {
            return Ok(Job::RaftByName(ByName::new(self)));
        }
        Ok(Job::Command(Command::Raft(self.options(program)?), Extras::default()))
    }

    /// Converts the parsed arguments to options.
    pub(crate) fn options(self, program: &str) -> Result<Options, Failure> {
        let address = |text: String| {
            let wrong = |error| usage::of_command(program, "raft", format!("Invalid value for 'HOST:PORT': {error}."));
            text.parse::<Address>().map_err(wrong)
        };
        Ok(match self.command {
            RaftCommand::Status(typed) => Options::Status { node: typed.node.map(address).transpose()?, shown: typed.format.shown() },
            RaftCommand::Add(typed) => Options::Add { limit: typed.timeout.limit(), address: address(typed.node)? },
            RaftCommand::Remove(typed) => Options::Remove { address: address(typed.node)?, force: typed.force.force },
            RaftCommand::Replace(typed) => Options::Replace {
                old: address(typed.old)?,
                new: address(typed.new)?,
                limit: typed.timeout.limit(),
                force: typed.force.force,
            },
            RaftCommand::Transfer(typed) => Options::Transfer { to: typed.node.map(address).transpose()? },
        })
    }
}
