//! Adopting PostgreSQL servers that were started without an agent.

use anyhow::{Result, bail, ensure};
use tests::poll::WAIT_TIMEOUT;
use tests::process::Program;
use tests::{Cluster, Loss, Node, StoreKind, postgres, skip};

// Adoption of a running server does not depend on the store.

/// The roles that an operator sets up in an existing cluster before starting the agents, as described in `docs/how-to/nodes.md`.
const USERS: &str = "
    CREATE ROLE replicator REPLICATION LOGIN PASSWORD 'rep-secret';
    CREATE ROLE rewinder LOGIN PASSWORD 'rewind-secret';
    GRANT EXECUTE ON FUNCTION pg_catalog.pg_ls_dir(text, boolean, boolean) TO rewinder;
    GRANT EXECUTE ON FUNCTION pg_catalog.pg_stat_file(text, boolean) TO rewinder;
    GRANT EXECUTE ON FUNCTION pg_catalog.pg_read_binary_file(text) TO rewinder;
    GRANT EXECUTE ON FUNCTION pg_catalog.pg_read_binary_file(text, bigint, bigint, boolean) TO rewinder;
    ALTER ROLE postgres PASSWORD 'super-secret'";

/// The PostgreSQL program `name`, set up to run on `node`.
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
    // A cloned standby inherits the primary's settings. These are appended after them, and the last value wins.
    std::fs::write(&conf, former + &settings)?;
    let log = node.directory.join("postgresql.log");
    let start = program(node, "pg_ctl")?.arguments(["-D".as_ref(), data.as_os_str(), "-l".as_ref(), log.as_os_str()]);
    start.arguments(["-w", "start"]).run().await?.success()?;
    Ok(())
}

/// Must hold: P11-1, P11-2, G6
#[scenario(extended(etcd))]
async fn running_primary_and_standby_are_adopted_without_restart(store: StoreKind) -> Result<()> {
    if skip::unless_quorate("Patroni promotes a standby whose primary it does not know")? {
        return Ok(());
    }
    let mut cluster = Cluster::builder().store(store).members(2).long_ttl().assemble().await?;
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

    // The agent refuses to initialize the cluster from a standby whose primary has no agent yet.
    standby.start()?;
    let status = standby.eventually_ended(WAIT_TIMEOUT).await?;
    ensure!(status == Some(1), "the agent ended with status {status:?}");
    let log = standby.read_log();
    ensure!(log.contains("Please first start Patroni on the node running as primary"), "{log}");

    primary.start()?;
    cluster.eventually_leads(primary).await?;
    standby.start()?;
    cluster.eventually_follows(standby, primary).await?;
    ensure!([primary, standby].map(Node::postmaster) == postmasters, "a server was restarted");
    let identifier = primary.ask("SELECT system_identifier FROM pg_control_system()").await?;
    ensure!(cluster.store.get(&cluster.key("initialize")).await? == Some(identifier), "the cluster has another identifier");

    // The adopted cluster now behaves like any other.
    let response = cluster.switchover(primary, &primary.name, Some(&standby.name)).await?;
    ensure!(response.status == 200, "{response:?}");
    cluster.eventually_leads(standby).await?;
    ensure!(standby.ask("SELECT line FROM story").await? == "from before");
    cluster.begin_checking().await?;
    cluster.finish(Loss::None).await
}
