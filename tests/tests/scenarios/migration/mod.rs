//! Taking over existing servers, and moving a cluster to another store.

mod adoption;
mod moving;
