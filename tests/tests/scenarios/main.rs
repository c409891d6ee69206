//! Real clusters under real faults, with clients that write and check the results. The `tests` crate has the harness.
//!
//! Every test here declares its stores and its tier with `#[scenario]`. Tests of how an agent uses the store run on every store. Tests of
//! how it manages PostgreSQL run on etcd and on embedded Raft.

#[macro_use]
extern crate scenario;

mod availability;
mod backup;
mod bootstrap;
mod configuration;
mod damage;
mod disk;
mod environment;
mod failover;
mod failsafe;
mod guard;
mod interop;
mod manual;
mod migration;
mod operations;
mod partition;
mod pause;
mod raft;
mod reinit;
mod rejoin;
mod releases;
mod replication;
mod restart;
mod rollback;
mod routine;
mod security;
mod sites;
mod slots;
mod slow;
mod standby;
mod store;
mod switchover;
mod sync;
mod tools;
mod upgrade;
mod usage;
