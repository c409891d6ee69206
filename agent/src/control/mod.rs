//! Observes and controls a cluster, as `quoratectl` does. The agents may be Quorate's or Patroni's. See the
//! [guide](crate::guides::control).
//!
//! ```no_run
//! use agent::control::{Client, Switchover};
//!
//! # async fn example() -> Result<(), agent::control::Error> {
//! let client = Client::from_url("etcd3://10.0.0.1,10.0.0.2,10.0.0.3", "demo").await?;
//! let moved = client.switchover(Switchover::to("node2")).await?;
//! println!("{} is the primary", moved.new_leader);
//! # Ok(())
//! # }
//! ```

pub(crate) mod agents;
mod backup;
mod changes;
pub(crate) mod check;
mod client;
pub(crate) mod cluster_role;
pub(crate) mod config;
mod error;
pub(crate) mod handover;
pub(crate) mod journal;
pub(crate) mod members;
pub(crate) mod open;
mod operation;
pub(crate) mod preflight;
mod preparation;
#[cfg(feature = "raft")]
pub(crate) mod raft;
pub(crate) mod requests;
pub(crate) mod rest_client;
pub(crate) mod rolling;
pub(crate) mod settings;
pub(crate) mod settle;
mod stop_start;
#[cfg(test)]
mod tests;
mod topology;
mod upgrade_agent;

pub use ha_engine::admin::{Assessment, Backup, BackupReason, Operation, Phase, RecoveryTarget, Request as OperationRequest};

pub use self::changes::{Change, Changes, LeaderChange, Reason};
pub use self::client::{Client, ClientBuilder};
pub use self::config::Config;
pub use self::error::{Error, ErrorKind};
pub use self::handover::{Handover, Switchover};
pub use self::members::{Reinitialize, Reloaded, Restart};
pub use self::rolling::Step;
pub use self::topology::{Member, Role, Topology};
pub use crate::node::check::{Failover, Finding, Loss, Report, Route, Severity, Tolerance};
