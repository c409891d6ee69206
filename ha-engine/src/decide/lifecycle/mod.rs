//! Rules for a server that is not running normally: empty, unknown to the store, stopped, starting or busy with a task.

pub(super) mod bootstrap;
pub(super) mod busy;
pub(super) mod identity;
pub(super) mod recovery;
mod resume;
pub(super) mod starting;
