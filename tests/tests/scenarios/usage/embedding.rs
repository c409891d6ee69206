//! The agent embedded in another program, using the unmodified `embedded` example.

use anyhow::{Result, ensure};
use tests::agents::workspace_binary;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::{Cluster, Loss, Node, StoreKind, skip};

#[scenario(extended(etcd, raft, other_stores))]
async fn embedding_program_works_only_on_the_primary(store: StoreKind) -> Result<()> {
    if skip::unless_quorate("it is about our own crate")? {
        return Ok(());
    }
    let mut cluster = Cluster::builder().store(store).long_ttl().daemon(&workspace_binary("examples/embedded")?).assemble().await?;
    cluster.start_all()?;
    let first = cluster.eventually_settled().await?.name.clone();
    cluster.begin_checking().await?;
    let first = cluster.node(&first)?;
    eventually_works(first).await?;

    ensure!(first.stop().await? == Some(0), "a program that is asked to stop ends in order");
    let second = cluster.eventually_leader_other_than(first).await?;
    eventually_works(second).await?;
    for node in cluster.others(first).filter(|node| node.name != second.name) {
        ensure!(iterations(node) == 0, "{} worked and was never the primary", node.name);
    }
    first.start()?;
    cluster.eventually_follows(first, second).await?;
    ensure!(first.read_log().contains("with token 1\n") && second.read_log().contains("with token 2\n"), "the tokens are not 1 and 2");
    ensure!(second.guards().len() == 1 && !second.read_log().contains("without a lease guard"), "{} is unguarded", second.name);
    cluster.finish(Loss::None).await
}

/// Counts the work iterations that `node` has logged.
fn iterations(node: &Node) -> usize {
    let prefix = format!("{} runs iteration ", node.name);
    node.read_log().lines().filter(|line| line.starts_with(&prefix)).count()
}

async fn eventually_works(node: &Node) -> Result<()> {
    let what = format!("{} does what only the primary may", node.name);
    poll::until(&what, WAIT_TIMEOUT, async || {
        let count = iterations(node);
        ensure!(count >= 2, "{count} pieces");
        Ok(())
    })
    .await
}
