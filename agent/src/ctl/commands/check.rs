//! `check`: reports whether the cluster would survive the loss of its primary.

use std::pin::pin;
use std::time::Duration;

use serde_json::json;

use crate::certificates::Certificate;
use crate::client::http::endpoint_url;
use crate::console::failure::Failure;
use crate::control::check;
use crate::ctl::context::Context;
use crate::ctl::options::{OptionalCluster, Target};
use crate::format::python;
use crate::node::check::{Report, Severity};

/// How long to wait for the local agent's report before also querying the members directly.
const HEAD_START: Duration = Duration::from_secs(1);

/// The exit status for a critical finding, and for a check that cannot run.
pub(crate) const CRITICAL: u8 = 2;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    cluster: OptionalCluster,
    /// Output format
    #[arg(short, long, value_parser = ["pretty", "json"], default_value = "pretty")]
    format: String,
}

/// Prints the report, and returns the exit status.
pub(crate) async fn run(context: &mut Context, options: Options) -> Result<u8, Failure> {
    let target = options.cluster.target_in_configured_group();
    let scope = context.cluster_name(&target)?;
    let certificates = context.certificates.clone().read().await;
    let report = prefer(report_of_own_agent(context, &target, &scope), build_report(context, &target, &scope, &certificates)).await;
    context.console.write(&if options.format == "json" { format!("{}\n", python::json(&json!(report))) } else { report.to_text() })?;
    Ok(match report.severity() {
        Severity::Info => 0,
        Severity::Warning => 1,
        Severity::Critical => CRITICAL,
    })
}

/// Returns the first result of `preferred` or `fallback`. The fallback starts when `preferred` fails or after `HEAD_START`.
async fn prefer<T>(preferred: impl Future<Output = Option<T>>, fallback: impl Future<Output = T>) -> T {
    let mut preferred = pin!(preferred);
    match tokio::time::timeout(HEAD_START, &mut preferred).await {
        Ok(Some(result)) => result,
        Ok(None) => fallback.await,
        Err(_) => tokio::select! {
            Some(result) = preferred => result,
            result = fallback => result,
        },
    }
}

/// Requests the report from the local agent if it is a node of embedded Raft. The agent has already derived the key from
/// `raft.password`, which is slow.
async fn report_of_own_agent(context: &Context, target: &Target, scope: &str) -> Option<Report> {
    if !is_raft_node(context) || context.settings.citus || target.group.is_some() {
        return None;
    }
    let url = endpoint_url(&context.agents.own_url()?, "check")?;
    let (_, body) = check::get(&*context.agents, format!("{url}?fresh=true")).await.ok()?;
    serde_json::from_str::<Report>(&body).ok().filter(|report| report.scope == scope && report.has_read_the_store())
}

/// Whether the configuration is that of a Raft node. `--dcs-url` replaces the section, so the store that it names is always read directly.
#[cfg(feature = "raft")]
fn is_raft_node(context: &Context) -> bool {
    context.raft.as_ref().is_ok_and(|raft| raft.self_addr.is_some())
}

#[cfg(not(feature = "raft"))]
const fn is_raft_node(_: &Context) -> bool {
    false
}

async fn build_report(context: &Context, target: &Target, scope: &str, certificates: &[Certificate]) -> Report {
    let cluster = async { context.open_one(target).await.map_err(|failure| failure.to_string()) };
    let now = || context.time.instant();
    let report = check::report(&*context.agents, scope, cluster, context.settings.citus, certificates, now).await;
    if report.has_read_the_store() { report } else { with_storage_errors(context, report).await }
}

/// Adds the storage errors of the Raft nodes to `report`. Each node is queried directly, so no quorum is needed.
#[cfg(feature = "raft")]
async fn with_storage_errors(context: &Context, mut report: Report) -> Report {
    const TIMEOUT: Duration = Duration::from_secs(3);

    let Ok(config) = &context.raft else { return report };
    let view = crate::control::raft::RaftNodes::new(config).look(dcs_core::Deadline::after(TIMEOUT)).await;
    let errors = view.statuses().filter_map(|status| Some((status.address.clone(), status.storage_problem.clone()?)));
    report.add_storage_errors(&Vec::from_iter(errors));
    report
}

#[cfg(not(feature = "raft"))]
async fn with_storage_errors(_: &Context, report: Report) -> Report {
    report
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_agent_delays_fallback_by_at_most_head_start() {
        // Each row has the agent's delay and result, then the expected source and elapsed seconds. The fallback (`survey`) takes 5 s.
        for (delay, result, expected) in [
            (0, Some("agent"), ("agent", 0)),
            (0, None, ("survey", 5)),
            (4, Some("agent"), ("agent", 4)),
            (4, None, ("survey", 6)),
            (600, Some("agent"), ("survey", 6)),
        ] {
            let started = Instant::now();
            let agent = async {
                sleep(Duration::from_secs(delay)).await;
                result
            };
            let survey = async {
                sleep(Duration::from_secs(5)).await;
                "survey"
            };
            assert_eq!((prefer(agent, survey).await, started.elapsed().as_secs()), expected, "{delay} {result:?}");
        }
    }

    /// The report must be for this cluster, and the agent must have read the store. Otherwise the command builds its own report.
    #[cfg(feature = "raft")]
    #[tokio::test(start_paused = true)]
    async fn agent_report_is_used_only_if_complete_and_from_raft_node() {
        use crate::ctl::testing::{DEMO, Tool};

        let report = |scope: &str, member: Option<&str>| {
            let finding = json!({"severity": "critical", "code": "store.unreachable", "member": member, "cause": "", "fix": ""});
            let failover = json!({"loss": "none", "summary": "From the agent."});
            json!({"scope": scope, "time": "", "status": "critical", "failover": failover, "findings": [finding]}).to_string()
        };
        let (node, client) = (json!({"self_addr": "pg0:2222"}), json!({"partner_addrs": ["pg0:2222"]}));
        for (section, body, is_used) in [
            (&node, report("demo", Some("pg1")), true),
            (&client, report("demo", Some("pg1")), false),
            (&node, report("other", Some("pg1")), false),
            (&node, report("demo", None), false),
            // Patroni treats the path as a health check.
            (&node, json!({"state": "running"}).to_string(), false),
        ] {
            let mut tool = Tool::with(&DEMO).await.on_node("pg0").agent("GET http://pg0:8008/check?fresh=true", 200, &body);
            tool.raft = Ok(dcs_raft::Config::from_section(section.as_object().unwrap()).unwrap());
            let outcome = tool.run(&["check", "demo"]).await;
            assert!(outcome.printed.starts_with("Cluster demo: critical"), "{outcome:?}");
            assert_eq!(outcome.printed.contains("From the agent."), is_used, "{section} {body}");
            assert_eq!(outcome.requests.len() == 1, is_used, "{outcome:?}");
        }
    }
}
