//! The state file that `quorate apply` keeps on a host.

use anyhow::Result;
use serde::{Deserialize, Serialize};

use super::Baselines;
use crate::cli::cluster::{Identity, Kind};
use crate::cli::directory::parse_versioned;

pub(in crate::cli) const FORMAT: u32 = 1;

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(in crate::cli) struct State {
    pub(in crate::cli) format: u32,
    pub(in crate::cli) member: Identity,
    pub(in crate::cli) revision: String,
    pub(in crate::cli) baselines: Baselines,
    /// The action that an interrupted run did not complete.
    pub(in crate::cli) unfinished: Option<Activation>,
    /// The systemd invocation ID of a service that has not restarted since its address changed.
    pub(in crate::cli) stale_invocation: Option<String>,
}

/// The action that brings installed files into effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub(in crate::cli) enum Activation {
    Start,
    Reload,
}

impl State {
    pub(in crate::cli) fn file(kind: Kind) -> String {
        format!("{kind}.applied.json")
    }

    pub(in crate::cli) fn parse(text: &str) -> Result<Self> {
        parse_versioned(text, FORMAT)
    }

    /// Whether the first installation was interrupted.
    pub(in crate::cli) fn is_unstarted(&self) -> bool {
        self.unfinished == Some(Activation::Start)
    }
}
