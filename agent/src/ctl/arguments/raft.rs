//! Turns the parsed `quoratectl raft` arguments into command options.

use std::time::Duration;

use dcs_raft::transport::Address;

use super::{Command, Extras, Job};
use crate::console::failure::Failure;
use crate::ctl::commands::raft::{Options, Shown};
use crate::ctl::raft_names::{ByName, is_name};
use crate::ctl::render::output::Format;
use crate::ctl::syntax::raft::{RaftArgs, RaftCommand, RaftFormat, Timeout};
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

impl RaftArgs {
    /// Builds the job. Member names are resolved to addresses later, after the configuration has been read.
    pub(super) fn job(mut self, program: &str) -> Result<Job, Failure> {
        if self.nodes_mut().into_iter().any(|node| is_name(node)) {
            return Ok(Job::RaftByName(ByName::new(self)));
        }
        Ok(Job::Command(Command::Raft(self.options(program)?), Extras::default()))
    }

    /// Converts the parsed arguments to options.
    pub(crate) fn options(self, program: &str) -> Result<Options, Failure> {
        let address = |text: String| {
            let invalid = |error| usage::of_command(program, "raft", format!("Invalid value for 'HOST:PORT': {error}."));
            text.parse::<Address>().map_err(invalid)
        };
        Ok(match self.command {
            RaftCommand::Status(args) => Options::Status { node: args.node.map(address).transpose()?, shown: args.format.shown() },
            RaftCommand::Add(args) => Options::Add { limit: args.timeout.limit(), address: address(args.node)? },
            RaftCommand::Remove(args) => Options::Remove { address: address(args.node)?, force: args.force.force },
            RaftCommand::Replace(args) => {
                Options::Replace { old: address(args.old)?, new: address(args.new)?, limit: args.timeout.limit(), force: args.force.force }
            }
            RaftCommand::Transfer(args) => Options::Transfer { to: args.node.map(address).transpose()? },
        })
    }
}
