//! Taking over existing servers, moving a cluster to another store, and upgrading it to another major version.

mod adoption;
mod major_upgrade;
mod moving;
