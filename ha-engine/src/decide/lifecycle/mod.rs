//! Rules for a server that is not running normally: empty, stopped, starting or busy with a task.

pub(super) mod bootstrap;
pub(super) mod busy;
pub(super) mod recovery;
pub(super) mod starting;
