//! Running and recovering an embedded Raft node without PostgreSQL.

#[cfg(feature = "raft")]
pub mod controller;
#[cfg(feature = "raft")]
pub mod recover;
#[cfg(feature = "raft")]
#[cfg(test)]
pub(super) mod testing;
