//! Tests the `Postgres` port against real servers.

mod archiving;
mod building;
mod changing;
mod conflicts;
mod embedding;
mod lab;
mod lifecycle;
mod logical_slots;
mod logins;
mod preflight;
mod replication;
mod running;
mod surroundings;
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
