//! Creating a data directory with `initdb`, a base backup or a custom method.

pub(super) mod bootstrap;
pub(super) mod clone;
pub(super) mod clone_marker;
mod clone_slot;
mod restored;
pub(super) mod roles;
mod targets;
