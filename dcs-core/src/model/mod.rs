//! The cluster as the store describes it.
//!
//! Plain data without I/O, clocks or randomness. [`crate::codec`] encodes and decodes it.

mod announcement;
mod config;
mod failover;
mod history;
mod leader;
mod lsn;
mod member;
mod names;
mod operation;
mod schedule;
mod sites;
mod status;
mod sync;
mod view;

pub use self::announcement::Announcement;
pub use self::config::DynamicConfig;
pub use self::failover::{FailoverKey, FailoverRequest};
pub use self::history::{History, HistoryLine};
pub use self::leader::Leader;
pub use self::lsn::{Lsn, Timeline};
pub use self::member::{Member, MemberRecord, PendingRestart, Role, ServerState, Tags, UnknownName};
pub use self::names::{HandleId, MemberName, Revision, SystemId};
pub use self::operation::OperationKey;
pub use self::schedule::ScheduledTime;
pub use self::sites::Sites;
pub use self::status::Status;
pub use self::sync::{SyncRecord, SyncState};
pub use self::view::{ClusterView, Damage};
