//! `check`: reports whether the cluster would survive the loss of its primary.

use std::fmt::Write as _;
use std::time::Duration;

use dcs_core::model::ClusterView;
use ha_engine::decide::observation::PeerTarget;
use serde_json::json;

use super::why;
use crate::check::{self, Report, Severity, Survey};
use crate::console::failure::Failure;
use crate::ctl::context::Context;
use crate::ctl::target::Target;
use crate::format::python;

/// The timeout for reading the store.
const STORE: Duration = Duration::from_secs(5);

/// The exit status for a critical finding, and for a check that cannot run.
pub(crate) const CRITICAL: u8 = 2;

/// The options of the command.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    pub(crate) target: Target,
    pub(crate) json: bool,
}

/// Prints the report, and returns the exit status.
pub(crate) async fn run(context: &mut Context, options: Options) -> Result<u8, Failure> {
    let scope = context.cluster_name(&options.target)?;
    let survey = Survey::take(&scope, load(context, &options.target), known_members(context, &scope), |url| context.get(url)).await;
    let citus = context.settings.citus.then(|| {
        Severity::Info.finding("migration.blocked", "Quorate's agent does not support Citus", "keep Patroni on the nodes of this cluster")
    });
    let report = check::assess(&survey, citus.into_iter().collect(), context.time.instant());
    context.console.write(&if options.json { format!("{}\n", python::json(&json!(report))) } else { text(&report) })?;
    Ok(match report.severity() {
        Severity::Info => 0,
        Severity::Warning => 1,
        Severity::Critical => CRITICAL,
    })
}

async fn load(context: &Context, target: &Target) -> Result<ClusterView, String> {
    let load = async {
        let cluster = context.open_one(target).await?;
        cluster.dcs.load(cluster.deadline().at_most(STORE)).await.map_err(|error| cluster.unusable(&error))
    };
    load.await.map_err(|failure| failure.to_string())
}

async fn known_members(context: &Context, scope: &str) -> Vec<PeerTarget> {
    let members = why::members_of_own_agent(context, scope).await.map(|(_, members)| members).unwrap_or_default();
    ha_engine::decide::forecast::targets(&ClusterView { members, ..ClusterView::default() })
}

fn text(report: &Report) -> String {
    let mut text = format!("Cluster {}: {}\n{}\n", report.scope, report.status, report.failover.summary);
    for finding in &report.findings {
        let (severity, member) = (finding.severity.as_str().to_uppercase(), finding.member.as_deref().unwrap_or("cluster"));
        let _ = write!(text, "\n{severity} {member}: {} [{}]\n  Fix: {}\n", one_line(&finding.cause), finding.code, one_line(&finding.fix));
    }
    // Names and errors come from other machines.
    text.replace(|character: char| character.is_control() && character != '\n', " ")
}

fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}
