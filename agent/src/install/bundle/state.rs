//! The state file that `quorate apply` keeps on a host.

use anyhow::Result;
use serde::{Deserialize, Serialize};

use super::Baselines;
use crate::install::cluster::{Identity, Kind};
use crate::install::directory::parse_versioned;

pub(in crate::install) const FORMAT: u32 = 1;

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(in crate::install) struct State {
    pub(in crate::install) format: u32,
    pub(in crate::install) member: Identity,
    pub(in crate::install) revision: String,
    pub(in crate::install) baselines: Baselines,
    /// The action that an interrupted run did not complete.
    pub(in crate::install) unfinished: Option<Activation>,
    /// The systemd invocation ID of a service that has not restarted since its address changed.
    pub(in crate::install) stale_invocation: Option<String>,
}

/// The action that brings installed files into effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub(in crate::install) enum Activation {
    Start,
    Reload,
}

impl State {
    pub(in crate::install) fn file(kind: Kind) -> String {
        format!("{kind}.applied.json")
    }

    pub(in crate::install) fn parse(text: &str) -> Result<Self> {
        parse_versioned(text, FORMAT)
    }

    /// Whether the first installation was interrupted.
    pub(in crate::install) fn is_unstarted(&self) -> bool {
        self.unfinished == Some(Activation::Start)
    }
}
