//! The options of `upgrade-postgres`, `restore` and `backup`.

use clap::{ArgGroup, Args};

use super::{Force, FormatArg};

#[derive(Debug, Args)]
pub(crate) struct BackupArgs {
    /// The cluster
    #[arg(value_name = "CLUSTER_NAME")]
    pub(crate) cluster: Option<String>,
    /// List the backups in the repository, and the times that can be restored
    #[arg(long)]
    pub(crate) list: bool,
    /// With --list: the output format
    #[arg(short, long, value_enum, default_value = "pretty", requires = "list")]
    pub(crate) format: FormatArg,
    /// List the backups outside the retention and delete them; this confirms a shorter retention
    #[arg(long, conflicts_with = "list")]
    pub(crate) expire: bool,
    /// With --expire: do not ask for confirmation
    #[arg(long, requires = "expire")]
    pub(crate) force: bool,
}

#[derive(Debug, Args)]
pub(crate) struct OperationArgs {
    /// The cluster
    #[arg(value_name = "CLUSTER_NAME")]
    pub(crate) cluster: String,
    /// Only run the checks, and change nothing
    #[arg(long, conflicts_with = "abort")]
    pub(crate) check: bool,
    /// Roll back the operation in progress, unless it has been committed
    #[arg(long)]
    pub(crate) abort: bool,
    #[command(flatten)]
    pub(crate) force: Force,
}

#[derive(Debug, Args)]
pub(crate) struct UpgradePostgresArgs {
    /// The new major version, such as 18
    #[arg(long, value_name = "INTEGER")]
    pub(crate) to: Option<u32>,
    /// Leave this standby stopped on the old version, as the way back
    #[arg(long, value_name = "MEMBER")]
    pub(crate) keep: Option<String>,
    /// Return to the kept standby, and lose everything written since the upgrade
    #[arg(long, conflicts_with_all = ["to", "keep"])]
    pub(crate) go_back: bool,
    #[command(flatten)]
    pub(crate) common: OperationArgs,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("target").args(["to_time", "to_lsn", "to_name", "rehearse"]))]
pub(crate) struct RestoreArgs {
    /// Keep the commits up to this time, which needs a zone (e.g. "2026-12-18 15:04:05+01", or "... CET")
    #[arg(long, value_name = "TIME")]
    pub(crate) to_time: Option<String>,
    /// Keep the WAL before this position (e.g. 0/3000060)
    #[arg(long, value_name = "LSN")]
    pub(crate) to_lsn: Option<String>,
    /// Keep the WAL up to this restore point
    #[arg(long, value_name = "NAME")]
    pub(crate) to_name: Option<String>,
    /// Restore the latest backup and the archive beside the data, verify the copy, and delete it
    #[arg(long)]
    pub(crate) rehearse: bool,
    #[command(flatten)]
    pub(crate) common: OperationArgs,
}
