//! The integration tests that need no PostgreSQL cluster.

mod harness;
mod programs;
mod singleton;
mod tls_mismatch;
