//! PostgreSQL that was there before its agent.

use anyhow::{Result, bail, ensure};
use tests::poll::PATIENCE;
use tests::process::Program;
use tests::{Cluster, Loss, Node, StoreKind, postgres, skip};

// What is done about a running server does not depend on the store.

/// What an operator does for an existing cluster before its agents come, as `docs/bootstrap.md` has it.
const USERS: &str = "
    CREATE ROLE replicator REPLICATION LOGIN PASSWORD 'rep-secret';
    CREATE ROLE rewinder LOGIN PASSWORD 'rewind-secret';
    GRANT EXECUTE ON FUNCTION pg_catalog.pg_ls_dir(text, boolean, boolean) TO rewinder;
    GRANT EXECUTE ON FUNCTION pg_catalog.pg_stat_file(text, boolean) TO rewinder;
    GRANT EXECUTE ON FUNCTION pg_catalog.pg_read_binary_file(text) TO rewinder;
    GRANT EXECUTE ON FUNCTION pg_catalog.pg_read_binary_file(text, bigint, bigint, boolean) TO rewinder;
    ALTER ROLE postgres PASSWORD 'super-secret'";

/// One of PostgreSQL's programs, run for `node`.
fn program(node: &Node, name: &str) -> Result<Program> {
    Ok(node.program(&postgres::bin_dir()?.join(name)))
}

/// Starts the server of `node` without an agent.
async fn start_by_hand(node: &Node) -> Result<()> {
    let data = &node.data_dir;
    let settings = format!(
        "listen_addresses = '{}'\nport = {}\nunix_socket_directories = '{}'\nwal_log_hints = on\nshared_buffers = '16MB'\n\
         dynamic_shared_memory_type = mmap\nfsync = off\n",
        node.postgres.address.ip(),
        node.postgres.address.port(),
        node.directory.display(),
    );
    let conf = data.join("postgresql.conf");
    let former = std::fs::read_to_string(&conf)?;
    // What was appended by the copied server's operator stands before ours, and the last value counts.
    std::fs::write(&conf, former + &settings)?;
    let log = node.directory.join("postgresql.log");
    let start = program(node, "pg_ctl")?.arguments(["-D".as_ref(), data.as_os_str(), "-l".as_ref(), log.as_os_str()]);
    start.arguments(["-w", "start"]).run().await?.success()?;
    Ok(())
}

/// Must hold: P11-1, P11-2, G6
#[scenario(extended(etcd))]
async fn a_primary_and_its_standby_are_taken_over_while_they_run(store: StoreKind) -> Result<()> {
    if skip::unless_quorate("Patroni promotes a standby whose primary it does not know")? {
        return Ok(());
    }
    let mut cluster = Cluster::builder().store(store).members(2).unhurried().assemble().await?;
    let [primary, standby] = cluster.nodes() else { bail!("two nodes were asked for") };
    let data = |node: &Node| ["-D".into(), node.data_dir.clone().into_os_string()];
    program(primary, "initdb")?.arguments(data(primary)).arguments(["-U", "postgres", "-A", "trust", "-k"]).run().await?.success()?;
    start_by_hand(primary).await?;
    primary.execute(USERS).await?;
    primary.execute("CREATE TABLE story AS SELECT 'from before' AS line").await?;
    let source = format!("host={} port={} user=postgres", primary.directory.display(), primary.postgres.address.port());
    program(standby, "pg_basebackup")?.arguments(data(standby)).arguments(["-R", "-c", "fast", "-d", &source]).run().await?.success()?;
    start_by_hand(standby).await?;
    let postmasters = [primary, standby].map(Node::postmaster);
    ensure!(postmasters.iter().all(Option::is_some), "{postmasters:?}");

    // A standby whose primary has no agent yet is nobody to found a cluster on.
    standby.start()?;
    let status = standby.eventually_ended(PATIENCE).await?;
    ensure!(status == Some(1), "the agent ended with status {status:?}");
    let said = standby.read_log();
    ensure!(said.contains("Please first start Patroni on the node running as primary"), "{said}");

    primary.start()?;
    cluster.eventually_leads(primary).await?;
    standby.start()?;
    cluster.eventually_follows(standby, primary).await?;
    ensure!([primary, standby].map(Node::postmaster) == postmasters, "a server was restarted");
    let identifier = primary.ask("SELECT system_identifier FROM pg_control_system()").await?;
    ensure!(cluster.store.get(&cluster.key("initialize")).await? == Some(identifier), "the cluster has another identifier");

    // From now on it is a cluster like any other.
    let answer = cluster.switchover(primary, &primary.name, Some(&standby.name)).await?;
    ensure!(answer.status == 200, "{answer:?}");
    cluster.eventually_leads(standby).await?;
    ensure!(standby.ask("SELECT line FROM story").await? == "from before");
    cluster.begin_checking().await?;
    cluster.finish(Loss::None).await
}
