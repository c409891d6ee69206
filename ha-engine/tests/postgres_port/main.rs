//! Tests the `Postgres` port against real servers.

mod archiving;
mod conflicts;
mod embedding;
mod external_files;
mod lab;
mod lifecycle;
mod logical_slots;
mod logins;
mod preflight;
mod provisioning;
mod reconfiguration;
mod replication;
mod start_stop;
mod synchronous;
mod timeouts;
mod waiting;

/// Declares a test for each `name => body` pair. The body receives a fresh `Lab`.
#[macro_export]
macro_rules! lab_tests {
    ($($(#[$attribute:meta])* $name:ident => $body:expr;)+) => {
        $($(#[$attribute])* #[test] fn $name() { $crate::lab::run(concat!(module_path!(), "::", stringify!($name)), $body); })+
    };
}
