//! `upgrade-agent`: replaces each agent by its installed binary, one at a time and the leader last.

use crate::console::failure::Failure;
use crate::ctl::context::Context;
use crate::ctl::members;
use crate::ctl::options::RequiredCluster;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    cluster: RequiredCluster,
    /// The members; all by default
    #[arg(value_name = "MEMBER_NAMES")]
    members: Vec<String>,
    /// Do not ask for confirmation at any point
    #[arg(long)]
    force: bool,
}

pub(crate) async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    let cluster = context.open_one(&options.cluster.target()).await?;
    let view = cluster.view().await?;
    if let Some(unknown) = options.members.iter().find(|name| view.member(&name.as_str().into()).is_none()) {
        return Err(Failure::error(format!("{unknown} is not a member of cluster {}", cluster.name)));
    }
    let mut chosen = view.members.clone();
    chosen.retain(|member| options.members.is_empty() || options.members.iter().any(|name| member.name == name.as_str()));
    chosen.sort_by_key(|member| view.leader_name() == Some(&member.name));
    if chosen.is_empty() {
        return Err(Failure::error(format!("{} cluster doesn't have any members", cluster.name)));
    }
    cluster.refuse_unsupported_agents().await?;
    let question = format!("Are you sure you want to upgrade the agents of {}?", members::names(&chosen));
    if !options.force && !context.console.confirm(&question).await? {
        return Err(Failure::error("Aborted upgrade"));
    }
    let preflight = cluster.check_agent_upgrade(&chosen).await;
    preflight.map_err(|obstacle| Failure::error(format!("no agent was upgraded, because of {obstacle}")))?;
    for member in &chosen {
        let outcome = cluster.upgrade_agent(member).await;
        let upgraded = outcome.map_err(|reason| Failure::error(format!("the upgrade stopped at {}: {reason}", member.name)))?;
        context
            .console
            .line(format!("Success: upgraded the agent of {} from version {} to {}", member.name, upgraded.from, upgraded.to))?;
    }
    Ok(())
}
