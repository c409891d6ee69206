//! The integration tests that need no PostgreSQL cluster.

mod harness;
mod programs;
mod released_paths;
mod released_peers;
mod singleton;
mod tls_mismatch;
