//! Stores a cluster's state and leader lock in the annotations of Kubernetes Endpoints or ConfigMaps.
//!
//! # Mapping onto Kubernetes
//!
//! | Concept | Kubernetes |
//! | --- | --- |
//! | leader lock | annotations of the leader object; acquire, renew and release are one patch each, conditional on the `resourceVersion` |
//! | leader address | in Endpoints mode, the same patch sets the address behind the leader's Service |
//! | lock expiry | observed: the lock's annotations have not changed for the ttl that they state, measured on the local clock |
//! | member key | the Pod of the same name; one patch updates its labels and `status` annotation, and none is sent if nothing changed |
//! | watch | two watches, one on the objects and one on the pods; their events are compared with the last load |
//!
//! Every value is text in `metadata.annotations`. `S` is the scope (with Citus, `S-<group>`).
//!
//! | Values | Endpoints mode | ConfigMap mode |
//! | --- | --- | --- |
//! | lock, `status`, `failsafe`, an election's `term` | Endpoints `S` | ConfigMap `S-leader` |
//! | `config`, `history`, `initialize` | Endpoints `S-config` | ConfigMap `S-config` |
//! | `failover` | Endpoints `S-failover` | ConfigMap `S-failover` |
//! | `sync` | Endpoints `S-sync` | ConfigMap `S-sync` |
//!
#![doc = include_str!("../README.md")]

mod access;
mod cache;
mod client;
mod config;
mod connect;
mod discovery;
mod error;
mod factory;
mod freshness;
mod host_client;
mod known;
mod lock;
mod object;
mod paths;
mod pods;
mod rollback;
mod shared;
mod store;
mod subsets;
mod values;
mod verify;
mod view;
mod waiting;
mod watch;

/// The version of `kube` whose client [`KubernetesFactory::with_client`] accepts.
pub use kube;

pub use crate::config::Config;
pub use crate::factory::KubernetesFactory;
#[doc(hidden)]
pub use crate::pods::lifecycle::PodState;
pub use crate::store::{Kubernetes, Who};
