//! A cluster keeps its automatic failover while slow work runs.

use anyhow::{Result, ensure};
use serde_json::json;
use tests::{Cluster, Loss, Slow, StoreKind};

use crate::sync::eventually_synchronous;

/// The leader's agent stops, which promotes a standby with many dirty buffers. That node dies during its first checkpoint.
#[scenario(ci(etcd), safety)]
async fn primary_is_replaced_during_its_first_checkpoint(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).slow_mode().dynamic(&json!({"synchronous_mode": true})).start().await?;
    let first = cluster.leader().await?;
    let second = cluster.node(&eventually_synchronous(&cluster, first, 1).await?[0])?;
    // The second node's checkpoint outlasts the scenario, but meets `checkpoint_timeout`: one that is behind schedule reloads nothing.
    // To keep the scenario short, no other work has a backlog.
    second.slow_by(Slow::Checkpoints, Slow::Checkpoints.step(cluster.times.ttl) * 4)?;
    for node in cluster.nodes() {
        node.full_speed(Slow::Replay)?;
        node.full_speed(Slow::Archiving)?;
    }
    first.full_speed(Slow::Checkpoints)?;

    first.stop().await?;
    cluster.eventually_leads(second).await?;
    let standbys = tokio::time::timeout(cluster.times.ttl * 3, eventually_synchronous(&cluster, second, 1)).await;
    let Ok(standbys) = standbys else { anyhow::bail!("{} has no synchronous standby, so no node could replace it", second.name) };
    let third = cluster.node(&standbys?[0])?;
    cluster.eventually_writes().await?;
    ensure!(second.ask("SELECT timeline_id FROM pg_control_checkpoint()").await? == "1", "the first checkpoint is already over");
    second.kill().await?;

    cluster.eventually_leads(third).await?;
    cluster.finish(Loss::None).await
}
