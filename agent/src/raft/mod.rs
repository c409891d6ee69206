//! Running and recovering an embedded Raft node without PostgreSQL.

#[cfg(feature = "raft")]
pub(crate) mod controller;
#[cfg(feature = "raft")]
pub(crate) mod recover;
#[cfg(feature = "raft")]
#[cfg(test)]
pub(super) mod testing;
