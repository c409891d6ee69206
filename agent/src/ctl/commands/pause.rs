//! `pause` and `resume`: maintenance mode.

use std::collections::BTreeMap;
use std::time::Duration;

use dcs_core::model::{ClusterView, MemberName, Revision};
use http::Method;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::console::failure::Failure;
use crate::ctl::context::{Cluster, Context};
use crate::ctl::members;
use crate::ctl::render::summary;
use crate::ctl::target::Target;

/// The interval for polling the store with `--wait`.
const POLL: Duration = Duration::from_secs(1);

/// The options of the command.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The cluster.
    pub target: Target,
    /// Whether to pause; otherwise to resume.
    pub pause: bool,
    /// Wait until all members have applied the change.
    pub wait: bool,
}

/// Sends the change to the first reachable member.
///
/// # Errors
///
/// The mode is already set, or no member is reachable. A rejection is printed and is not an error.
pub async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    let cluster = context.open_one(&options.target).await?;
    let view = cluster.load().await?;
    let pause = options.pause;
    if summary::modes(&view).pause == pause {
        return Err(Failure::error(format!("Cluster is {} paused", if pause { "already" } else { "not" })));
    }
    let body = json!({ "pause": if pause { json!(true) } else { json!(null) } });
    for member in members::leader_first(&view) {
        let answer = match context.call(&member, Method::PATCH, Some("config"), Some(&body)).await {
            Ok(answer) => answer,
            Err(reason) => {
                tracing::warn!("{reason}");
                tracing::warn!("Member {} is not accessible", member.name);
                continue;
            }
        };
        return match answer.status {
            200 if options.wait => wait(context, &cluster, &view, pause).await,
            200 => context.console.line(success(pause)),
            code => context.console.line(format!("Failed: {} cluster management status code={code}, ({})", word(pause), answer.text)),
        };
    }
    Err(Failure::error("Can not find accessible cluster member"))
}

fn word(pause: bool) -> &'static str {
    if pause { "pause" } else { "resume" }
}

fn success(pause: bool) -> String {
    format!("Success: cluster management is {}", if pause { "paused" } else { "resumed" })
}

/// Waits until every previously reachable member publishes the mode. Members that do not refresh their key are considered dead and are
/// ignored.
async fn wait(context: &mut Context, cluster: &Cluster, before: &ClusterView, pause: bool) -> Result<(), Failure> {
    context.console.line(format!("'{}' request sent, waiting until it is recognized by all nodes", word(pause)))?;
    let reachable = before.members.iter().filter(|member| member.record.api_url.is_some());
    let known: BTreeMap<MemberName, Revision> = reachable.map(|member| (member.name.clone(), member.revision.clone())).collect();
    let loop_wait = summary::loop_wait(before);
    let end = Instant::now() + Duration::from_secs(loop_wait.into()) + Duration::from_secs(1);
    loop {
        let view = cluster.load().await?;
        let missing: Vec<_> =
            view.members.iter().filter(|member| known.contains_key(&member.name) && member.record.pause != pause).collect();
        if missing.is_empty() {
            break;
        }
        if Instant::now() + POLL >= end {
            let alive = missing.iter().filter(|member| known.get(&member.name) != Some(&member.revision));
            let names: Vec<_> = alive.map(|member| member.name.as_str()).collect();
            if names.is_empty() {
                break;
            }
            let names = names.join(", ");
            return context.console.line(format!("{names} members didn't recognized pause state after {loop_wait} seconds"));
        }
        sleep(POLL).await;
    }
    context.console.line(success(pause))
}
