//! The commands that the Helm chart runs in its pods.

mod pre_stop;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use dcs_core::{BootClock, Deadline, Timing};
use dcs_kubernetes::{Config, Kubernetes, Who};

use crate::config::review::{SCHEDULE_FORMAT, is_valid_schedule};
use crate::config::{Environment, LocalConfig, StoreSettings};

/// The timeout of one read. Without the API server, a pod's start and shutdown are not delayed for longer.
const READ_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Wait until another pod can succeed this one as the leader. This is the preStop hook.
    #[command(hide = true)]
    PreStop(pre_stop::Options),
    /// Print the number of a StatefulSet's revision.
    #[command(hide = true)]
    PodRevision {
        /// The pod's label `controller-revision-hash`.
        #[arg(long, value_name = "NAME")]
        controller_revision: String,
        /// The agent's configuration.
        #[arg(value_name = "CONFIG")]
        config: PathBuf,
    },
    /// Fail if the agents would refuse one of the backup schedules.
    #[command(hide = true)]
    CheckSchedules {
        /// A cron expression, after its name in the chart's values.
        #[arg(long, value_name = "NAME=EXPRESSION")]
        schedule: Vec<String>,
    },
}

impl Command {
    pub(super) async fn run(self, environment: Environment) -> Result<()> {
        match self {
            Self::PreStop(options) => pre_stop::run(&options, environment).await,
            Self::PodRevision { controller_revision, config } => {
                let (store, _) = open_store(&config, environment)?;
                println!("{}", store.revision_number(&controller_revision, Deadline::after(READ_TIMEOUT)).await?);
                Ok(())
            }
            Self::CheckSchedules { schedule } => schedule.iter().try_for_each(|assignment| check_schedule(assignment)),
        }
    }
}

fn open_store(config: &Path, environment: Environment) -> Result<(Kubernetes, StoreSettings)> {
    let settings = LocalConfig::load(Some(config), environment)?.store()?;
    ensure!(settings.section == "kubernetes", "{} has no section `kubernetes`", config.display());
    let mut section = settings.options.clone();
    section.extend(settings.namespace.iter().map(|namespace| ("namespace".to_owned(), namespace.as_str().into())));
    let config = Config::from_section(&section)?;
    let store = Kubernetes::new(config, &settings.scope, None, "".into(), Timing::default(), Arc::new(BootClock), Who::ControlTool);
    Ok((store, settings))
}

fn check_schedule(assignment: &str) -> Result<()> {
    let (name, expression) = assignment.split_once('=').with_context(|| format!("{assignment:?} is not NAME=EXPRESSION"))?;
    ensure!(is_valid_schedule(&expression.into()), "{name} cannot be {expression:?}: it must be {SCHEDULE_FORMAT}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_invalid_schedules_are_refused() {
        for expression in ["0 2 * * *", "0 4 * * SUN Europe/Berlin", "0 0 29 2 *", "0 2 L * *"] {
            check_schedule(&format!("backup.schedule={expression}")).unwrap();
        }
        for expression in ["nightly", "0 25 * * *", "0 0 30 2 *", "0 2 * * * Mars/Olympus"] {
            let error = check_schedule(&format!("backup.fullSchedule={expression}")).unwrap_err().to_string();
            assert!(error.starts_with(&format!("backup.fullSchedule cannot be {expression:?}: it must be a cron")), "{error}");
        }
    }
}
