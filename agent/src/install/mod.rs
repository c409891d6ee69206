//! Sets clusters up: `init` describes one in a directory, `deploy` brings its hosts to that state by running `apply` on each, and the demo
//! runs one on this machine.

pub(crate) mod apply;
mod bundle;
mod cluster;
pub(crate) mod demo;
pub(crate) mod deploy;
mod directory;
pub(crate) mod init;
mod programs;
