//! The clap definition of `quoratectl`. Doc comments here are the help texts.

pub(crate) mod operation;
#[cfg(feature = "raft")]
pub(crate) mod raft;
pub(crate) mod usage;

use std::path::PathBuf;

use clap::builder::TypedValueParser as _;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum, ValueHint};

use super::target::Role;
use crate::console::completions::{self, ForTheShell};

/// Returns the clap definition for the program name `program`.
pub(crate) fn definition(program: &str) -> clap::Command {
    let flush = format!("{program} flush [OPTIONS] CLUSTER_NAME [MEMBER_NAMES]... {{restart|switchover}}");
    let tool = Cli::command().bin_name(program).display_name(program).version(completions::version(program));
    with_greedy_options(tool).mut_subcommand("flush", |command| command.override_usage(flush))
}

/// Makes every option consume the next argument even if it begins with a dash, as in `patronictl`.
fn with_greedy_options(command: clap::Command) -> clap::Command {
    let greedy = |argument: Arg| {
        let takes_values = !argument.is_positional() && argument.get_action().takes_values();
        if takes_values { argument.allow_hyphen_values(true) } else { argument }
    };
    command.mut_args(greedy).mut_subcommands(with_greedy_options)
}

#[derive(Debug, Parser)]
#[command(
    name = "quoratectl",
    about = "Inspect and manage PostgreSQL clusters run by Quorate or Patroni",
    args_override_self = true,
    disable_help_subcommand = true,
    subcommand_required = true
)]
pub(crate) struct Cli {
    /// Configuration file, or directory of them
    // An empty variable must pass the parser: it counts as unset.
    #[arg(
        short,
        long,
        value_name = "TEXT",
        env = "PATRONICTL_CONFIG_FILE",
        value_hint = ValueHint::AnyPath,
        value_parser = clap::builder::OsStringValueParser::new().map(PathBuf::from)
    )]
    pub(crate) config_file: Option<PathBuf>,
    /// The store to use, e.g. etcd3://host:2379/namespace
    #[arg(short, long, visible_alias = "dcs", value_name = "TEXT", env = "DCS_URL")]
    pub(crate) dcs_url: Option<String>,
    /// Do not verify certificates of the REST API
    #[arg(short = 'k', long)]
    pub(crate) insecure: bool,
    /// Exit with 1 if a request is refused
    #[arg(long, global = true)]
    pub(crate) strict: bool,
    #[command(subcommand)]
    pub(crate) command: TopLevelCommand,
}

impl Cli {
    /// Reads the parsed arguments. An empty environment variable counts as unset. An empty option does not; otherwise a script that
    /// passes an unset shell variable would operate on the cluster in the default file.
    pub(crate) fn read(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let parsed = Self::from_arg_matches(matches)?;
        let is_set = |option: &str, is_empty: bool| !is_empty || matches.value_source(option) == Some(ValueSource::CommandLine);
        Ok(Self {
            config_file: parsed.config_file.filter(|path| is_set("config_file", path.as_os_str().is_empty())),
            dcs_url: parsed.dcs_url.filter(|url| is_set("dcs_url", url.is_empty())),
            ..parsed
        })
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum TopLevelCommand {
    #[command(flatten)]
    OnClusters(Box<OnClusters>),
    #[command(flatten)]
    ForTheShell(ForTheShell),
}

#[derive(Debug, Subcommand)]
pub(crate) enum OnClusters {
    /// Take a backup on the primary now, list the backups, or expire them
    Backup(operation::BackupArgs),
    /// Check that a failover would work; exit with 0 if sound, 1 on warnings, 2 on critical findings
    Check(CheckArgs),
    /// Demote cluster to a standby cluster
    DemoteCluster(DemoteClusterArgs),
    /// Generate a dsn for the provided member, defaults to a dsn of the leader
    Dsn(DsnArgs),
    /// Edit cluster configuration
    EditConfig(EditConfigArgs),
    /// Failover to a replica
    Failover(FailoverArgs),
    /// Discard scheduled events
    Flush(FlushArgs),
    /// Show the history of failovers/switchovers
    History(HistoryArgs),
    /// List the members of clusters
    List(ListArgs),
    /// Disable auto failover
    Pause(PauseArgs),
    /// Promote cluster, make it run standalone
    PromoteCluster(PromoteClusterArgs),
    /// Query a PostgreSQL member
    Query(QueryArgs),
    /// Inspect and manage the nodes of the embedded Raft store
    #[cfg(feature = "raft")]
    Raft(raft::RaftArgs),
    /// Reinitialize cluster member
    Reinit(ReinitArgs),
    /// Reload cluster member configuration
    Reload(ReloadArgs),
    /// Remove cluster from DCS
    Remove(RemoveArgs),
    /// Restart cluster member
    Restart(RestartArgs),
    /// Restore the cluster to a point in time, beside its current data
    Restore(operation::RestoreArgs),
    /// Resume auto failover
    Resume(PauseArgs),
    /// Show cluster configuration
    ShowConfig(OptionalCluster),
    /// Start a stopped cluster, with the same primary
    Start(WholeClusterArgs),
    /// Stop PostgreSQL on all members, without a failover
    Stop(WholeClusterArgs),
    /// Switchover to a replica
    Switchover(SwitchoverArgs),
    /// Print the members of clusters as a tree
    Topology(TopologyArgs),
    /// Replace running agents by their installed binary, without restarting PostgreSQL
    UpgradeAgent(UpgradeAgentArgs),
    /// Upgrade the cluster to a new major version of PostgreSQL
    UpgradePostgres(operation::UpgradePostgresArgs),
    /// Output version of quoratectl, or of the agents of a cluster
    Version(VersionArgs),
    /// Show the decisions that members made, and their reasons
    Why(WhyArgs),
}

#[derive(Debug, Args)]
pub(crate) struct OptionalCluster {
    /// The cluster; the configured scope by default
    #[arg(value_name = "CLUSTER_NAME")]
    pub(crate) cluster: Option<String>,
    #[command(flatten)]
    pub(crate) group: Group,
}

#[derive(Debug, Args)]
pub(crate) struct RequiredCluster {
    /// The cluster
    #[arg(value_name = "CLUSTER_NAME")]
    pub(crate) cluster: String,
    #[command(flatten)]
    pub(crate) group: Group,
}

#[derive(Debug, Args)]
pub(crate) struct Group {
    /// Citus group
    #[arg(long, value_name = "INTEGER")]
    pub(crate) group: Option<u32>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum FormatArg {
    Pretty,
    Tsv,
    Json,
    Yaml,
    Yml,
}

#[derive(Debug, Args)]
pub(crate) struct OutputFormat {
    /// Output format
    #[arg(short, long, value_enum, default_value = "pretty")]
    pub(crate) format: FormatArg,
}

#[derive(Debug, Args)]
pub(crate) struct Watch {
    /// Auto update the screen every 2 seconds
    #[arg(short = 'W')]
    pub(crate) often: bool,
    /// Auto update the screen every X seconds
    #[arg(short, long, value_name = "FLOAT")]
    pub(crate) watch: Option<f64>,
}

#[derive(Debug, Args)]
pub(crate) struct Force {
    /// Do not ask for confirmation at any point
    #[arg(long)]
    pub(crate) force: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// The clusters; the configured scope by default
    #[arg(value_name = "CLUSTER_NAMES")]
    pub(crate) clusters: Vec<String>,
    #[command(flatten)]
    pub(crate) group: Group,
    /// Show only the members of this site
    #[arg(long, value_name = "TEXT")]
    pub(crate) site: Option<String>,
    /// Show pending restarts, scheduled restarts and tags, even if empty
    #[arg(short, long)]
    pub(crate) extended: bool,
    /// Print timestamp
    #[arg(short, long)]
    pub(crate) timestamp: bool,
    #[command(flatten)]
    pub(crate) format: OutputFormat,
    #[command(flatten)]
    pub(crate) watch: Watch,
}

#[derive(Debug, Args)]
pub(crate) struct TopologyArgs {
    /// The clusters; the configured scope by default
    #[arg(value_name = "CLUSTER_NAMES")]
    pub(crate) clusters: Vec<String>,
    #[command(flatten)]
    pub(crate) group: Group,
    #[command(flatten)]
    pub(crate) watch: Watch,
}

#[derive(Debug, Args)]
pub(crate) struct SwitchoverArgs {
    #[command(flatten)]
    pub(crate) cluster: OptionalCluster,
    /// The name of the current leader
    #[arg(long, visible_alias = "primary", alias = "master", value_name = "TEXT")]
    pub(crate) leader: Option<String>,
    /// The name of the candidate
    #[arg(long, value_name = "TEXT")]
    pub(crate) candidate: Option<String>,
    /// Switch over to a member of this site
    #[arg(long, value_name = "TEXT", conflicts_with = "candidate")]
    pub(crate) site: Option<String>,
    /// Timestamp of a scheduled switchover in unambiguous format (e.g. ISO 8601)
    #[arg(long, value_name = "TEXT")]
    pub(crate) scheduled: Option<String>,
    #[command(flatten)]
    pub(crate) force: Force,
}

#[derive(Debug, Args)]
pub(crate) struct FailoverArgs {
    #[command(flatten)]
    pub(crate) cluster: OptionalCluster,
    /// The name of the candidate
    #[arg(long, value_name = "TEXT")]
    pub(crate) candidate: Option<String>,
    /// Choose the candidate among the members of this site
    #[arg(long, value_name = "TEXT")]
    pub(crate) site: Option<String>,
    #[command(flatten)]
    pub(crate) force: Force,
}

#[derive(Debug, Args)]
pub(crate) struct RestartArgs {
    #[command(flatten)]
    pub(crate) cluster: RequiredCluster,
    /// The members; all by default
    #[arg(value_name = "MEMBER_NAMES")]
    pub(crate) members: Vec<String>,
    /// Restart only members with this role
    #[arg(short, long, value_enum, default_value = "any")]
    pub(crate) role: Role,
    /// Restart a single member only
    #[arg(long)]
    pub(crate) any: bool,
    /// Timestamp of a scheduled restart in unambiguous format (e.g. ISO 8601)
    #[arg(long, value_name = "TEXT")]
    pub(crate) scheduled: Option<String>,
    /// Restart if the PostgreSQL version is less than provided (e.g. 9.5.2)
    #[arg(long, value_name = "TEXT")]
    pub(crate) pg_version: Option<String>,
    /// Restart if pending
    #[arg(long)]
    pub(crate) pending: bool,
    /// Return error and fail over if necessary when restarting takes longer than this
    #[arg(long, value_name = "TEXT")]
    pub(crate) timeout: Option<String>,
    /// Restart one member at a time, wait for each to catch up, and move the primary by a switchover
    #[arg(long, conflicts_with_all = ["members", "role", "any", "scheduled"])]
    pub(crate) rolling: bool,
    #[command(flatten)]
    pub(crate) force: Force,
}

#[derive(Debug, Args)]
pub(crate) struct ReloadArgs {
    #[command(flatten)]
    pub(crate) cluster: RequiredCluster,
    /// The members; all by default
    #[arg(value_name = "MEMBER_NAMES")]
    pub(crate) members: Vec<String>,
    /// Reload only members with this role
    #[arg(short, long, value_enum, default_value = "any")]
    pub(crate) role: Role,
    /// Wait for the result, and fail if a member cannot apply its files
    #[arg(long)]
    pub(crate) wait: bool,
    #[command(flatten)]
    pub(crate) force: Force,
}

#[derive(Debug, Args)]
pub(crate) struct ReinitArgs {
    #[command(flatten)]
    pub(crate) cluster: RequiredCluster,
    /// The members
    #[arg(value_name = "MEMBER_NAMES")]
    pub(crate) members: Vec<String>,
    #[command(flatten)]
    pub(crate) force: Force,
    /// Get basebackup from leader
    #[arg(long)]
    pub(crate) from_leader: bool,
    /// Wait until reinitialization completes
    #[arg(long)]
    pub(crate) wait: bool,
}

#[derive(Debug, Args)]
pub(crate) struct PauseArgs {
    #[command(flatten)]
    pub(crate) cluster: OptionalCluster,
    /// Wait until all members have applied the change
    #[arg(long)]
    pub(crate) wait: bool,
}

#[derive(Debug, Args)]
pub(crate) struct DemoteClusterArgs {
    /// The cluster; the configured scope by default
    #[arg(value_name = "CLUSTER_NAME")]
    pub(crate) cluster: Option<String>,
    /// Address of the remote node
    #[arg(long, value_name = "TEXT")]
    pub(crate) host: Option<String>,
    /// Port of the remote node
    #[arg(long, value_name = "INTEGER")]
    pub(crate) port: Option<u16>,
    /// Command to restore WAL records from the remote primary
    #[arg(long, value_name = "TEXT")]
    pub(crate) restore_command: Option<String>,
    /// Name of the slot on the remote node to use for replication
    #[arg(long, value_name = "TEXT")]
    pub(crate) primary_slot_name: Option<String>,
    #[command(flatten)]
    pub(crate) force: Force,
}

#[derive(Debug, Args)]
pub(crate) struct PromoteClusterArgs {
    /// The cluster; the configured scope by default
    #[arg(value_name = "CLUSTER_NAME")]
    pub(crate) cluster: Option<String>,
    #[command(flatten)]
    pub(crate) force: Force,
}

#[derive(Debug, Args)]
pub(crate) struct HistoryArgs {
    #[command(flatten)]
    pub(crate) cluster: OptionalCluster,
    #[command(flatten)]
    pub(crate) format: OutputFormat,
}

#[derive(Debug, Args)]
pub(crate) struct EditConfigArgs {
    #[command(flatten)]
    pub(crate) cluster: OptionalCluster,
    /// Do not show changes
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Set specific configuration value. Can be specified multiple times
    #[arg(short, long, value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,
    /// Set specific PostgreSQL parameter value. Shorthand for -s postgresql.parameters. Can be specified multiple times
    #[arg(short, long, value_name = "NAME=VALUE")]
    pub(crate) pg: Vec<String>,
    /// Apply configuration from file. Use - for stdin
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub(crate) apply: Option<String>,
    /// Apply configuration from file, replacing existing configuration. Use - for stdin
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub(crate) replace: Option<String>,
    /// Change nothing: show the changes, their mistakes and what needs a restart; fail on an invalid value
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) force: Force,
}

#[derive(Debug, Args)]
pub(crate) struct VersionArgs {
    /// The cluster whose agents are queried
    #[arg(value_name = "CLUSTER_NAME")]
    pub(crate) cluster: Option<String>,
    /// The members; all by default
    #[arg(value_name = "MEMBER_NAMES")]
    pub(crate) members: Vec<String>,
    #[command(flatten)]
    pub(crate) group: Group,
}

#[derive(Debug, Args)]
pub(crate) struct FlushArgs {
    #[command(flatten)]
    pub(crate) cluster: RequiredCluster,
    /// Member names, followed by what to discard: restart or switchover
    #[arg(value_name = "MEMBER_NAMES... {restart|switchover}", required = true)]
    pub(crate) members_and_target: Vec<String>,
    /// Flush only members with this role
    #[arg(short, long, value_enum, default_value = "any")]
    pub(crate) role: Role,
    #[command(flatten)]
    pub(crate) force: Force,
}

#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    #[command(flatten)]
    pub(crate) cluster: RequiredCluster,
    #[command(flatten)]
    pub(crate) format: OutputFormat,
}

#[derive(Debug, Args)]
pub(crate) struct DsnArgs {
    #[command(flatten)]
    pub(crate) cluster: OptionalCluster,
    /// Give a dsn of any member with this role
    #[arg(short, long, value_enum)]
    pub(crate) role: Option<Role>,
    /// Generate a dsn for this member
    #[arg(short, long, value_name = "TEXT")]
    pub(crate) member: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct QueryArgs {
    #[command(flatten)]
    pub(crate) cluster: OptionalCluster,
    /// Output format (pretty, tsv, json, yaml)
    #[arg(long, value_name = "TEXT", default_value = "tsv")]
    pub(crate) format: String,
    /// Execute the SQL commands from this file. Use - for stdin
    #[arg(short, long, value_name = "FILENAME", value_hint = ValueHint::FilePath)]
    pub(crate) file: Option<PathBuf>,
    /// Force password prompt
    #[arg(long)]
    pub(crate) password: bool,
    /// Database user name
    #[arg(short = 'U', long, value_name = "TEXT")]
    pub(crate) username: Option<String>,
    #[command(flatten)]
    pub(crate) watch: Watch,
    /// Query any member with this role
    #[arg(short, long, value_enum)]
    pub(crate) role: Option<Role>,
    /// Query a specific member
    #[arg(short, long, value_name = "TEXT")]
    pub(crate) member: Option<String>,
    /// The column delimiter
    #[arg(long, value_name = "TEXT", default_value = "\t")]
    pub(crate) delimiter: String,
    /// The SQL commands to execute
    #[arg(short, long, value_name = "TEXT")]
    pub(crate) command: Option<String>,
    /// Database name to connect to
    #[arg(short, long, value_name = "TEXT")]
    pub(crate) dbname: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct WhyArgs {
    #[command(flatten)]
    pub(crate) cluster: OptionalCluster,
    /// Show only entries since this time: a timestamp in unambiguous format (e.g. ISO 8601), or a duration (e.g. 10min)
    #[arg(long, value_name = "TEXT")]
    pub(crate) since: Option<String>,
    /// Show only entries from this member. Can be specified multiple times
    #[arg(short, long, value_name = "TEXT")]
    pub(crate) member: Vec<String>,
    /// Show at most this many of the newest entries; 50 by default, all if --since is given
    #[arg(short = 'n', long, value_name = "INTEGER")]
    pub(crate) limit: Option<usize>,
    #[command(flatten)]
    pub(crate) format: OutputFormat,
}

#[derive(Debug, Args)]
pub(crate) struct CheckArgs {
    #[command(flatten)]
    pub(crate) cluster: OptionalCluster,
    /// Output format
    #[arg(short, long, value_parser = ["pretty", "json"], default_value = "pretty")]
    pub(crate) format: String,
}

#[derive(Debug, Args)]
pub(crate) struct WholeClusterArgs {
    #[command(flatten)]
    pub(crate) cluster: RequiredCluster,
    #[command(flatten)]
    pub(crate) force: Force,
}

#[derive(Debug, Args)]
pub(crate) struct UpgradeAgentArgs {
    #[command(flatten)]
    pub(crate) cluster: RequiredCluster,
    /// The members; all by default
    #[arg(value_name = "MEMBER_NAMES")]
    pub(crate) members: Vec<String>,
    #[command(flatten)]
    pub(crate) force: Force,
}
