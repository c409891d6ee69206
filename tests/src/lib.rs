//! A test harness that runs real clusters and injects real faults.
//!
//! The harness treats the agent as a black box: an executable, a `patroni.yml` and a REST port. This is the operator's view, and it lets
//! the same scenario run against Quorate and Patroni.
//!
//! ```text
//!   Cluster ──► Node (agent, PostgreSQL)  ──► Sandbox (directory, processes, cleanup)
//!      │          │
//!      │          └── Links (proxies that can be cut)
//!      ├──► Store (etcd, or the agents themselves)
//!      └──► Checker ──► Writer, Sampler ──► History ──► two primaries? a lost row?
//! ```
//!
//! A scenario describes its events in a few lines and ends with [`Cluster::finish`]. That waits for one leader with streaming standbys,
//! then checks the [`history::History`] for two nodes accepting writes at the same time and for lost acknowledged rows.

pub mod agents;
pub mod applications;
pub mod checker;
pub mod cluster;
pub mod cutovers;
pub mod history;
pub mod hosts;
pub mod incidents;
pub mod manual;
pub mod namespaces;
pub mod node;
pub mod outside;
pub mod pgbackrest;
pub mod pgbench;
pub mod poll;
pub mod pooler;
pub mod postgres;
pub mod process;
pub mod proxy;
pub mod sandbox;
pub mod searches;
pub mod settings;
pub mod shared_memory;
pub mod skip;
pub mod slow;
pub mod stores;
pub mod tls;
pub mod yaml;

pub use agents::Agent;
pub use cluster::{Cluster, Link};
pub use history::Loss;
pub use node::Node;
pub use slow::Slow;
pub use stores::StoreKind;
