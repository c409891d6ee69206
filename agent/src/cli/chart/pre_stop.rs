//! The preStop hook of the Helm chart: keeps the leader of a deleted pod running until a pod that stays can succeed it.
//!
//! The hook changes nothing. When it exits, for any reason, the agent receives SIGTERM and hands over as in any shutdown.

mod rules;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use dcs_core::model::{ClusterView, MemberName};
use dcs_core::{Dcs as _, Deadline};
use dcs_kubernetes::PodState;
use ha_engine::settings::GlobalConfig;

use self::rules::{Pod, Shutdown};
use super::{READ_TIMEOUT, open_store};
use crate::config::Environment;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Options {
    /// The StatefulSet that this pod belongs to.
    #[arg(long, value_name = "NAME")]
    stateful_set: String,
    /// The pod's `terminationGracePeriodSeconds`. The hook does not delay a deletion that has a shorter grace period.
    #[arg(long, value_name = "SECONDS")]
    grace_period: u64,
    /// The longest time to wait.
    #[arg(long, value_name = "SECONDS")]
    timeout: u32,
    /// The agent's configuration.
    #[arg(value_name = "CONFIG")]
    config: PathBuf,
}

pub(super) async fn run(options: &Options, environment: Environment) -> Result<()> {
    let timeout = Duration::from_secs(options.timeout.into());
    match tokio::time::timeout(timeout, wait_for_successor(options, environment)).await {
        Ok(outcome) => outcome.context("preStop: not waiting for a successor"),
        Err(_) => {
            eprintln!("preStop: no successor is ready after {} seconds; stopping anyway", options.timeout);
            Ok(())
        }
    }
}

async fn wait_for_successor(options: &Options, environment: Environment) -> Result<()> {
    let (store, settings) = open_store(&options.config, environment)?;
    let me = MemberName::from(settings.name.as_str());
    let mut logged = None;
    loop {
        let view = store.load(Deadline::after(READ_TIMEOUT)).await?;
        let cfg = dynamic_configuration(&view)?;
        let pods: Vec<Pod> = store.pod_states(&options.stateful_set, Deadline::after(READ_TIMEOUT)).await?.into_iter().map(pod).collect();
        let grace_period = Duration::from_secs(options.grace_period);
        let shutdown = Shutdown { me: &me, scope: &settings.scope, grace_period, view: &view, cfg: &cfg, pods: &pods };
        let Some(awaited) = shutdown.awaited() else { return Ok(()) };
        if logged.as_ref() != Some(&awaited) {
            eprintln!("preStop: waiting for {awaited}");
            logged = Some(awaited);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn dynamic_configuration(view: &ClusterView) -> Result<GlobalConfig> {
    let document = view.config.as_ref().and_then(|config| config.data.clone()).unwrap_or_default();
    let (cfg, _warnings) = GlobalConfig::from_document(&document).context("the dynamic configuration is invalid")?;
    Ok(cfg)
}

fn pod(state: PodState) -> Pod {
    Pod { name: state.name.into(), is_ready: state.is_ready, deletion: state.deletion, is_surplus: state.is_surplus }
}
