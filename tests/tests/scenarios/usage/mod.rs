//! Scenarios that follow a user through the command lines, the demo and the libraries.

mod certificates;
pub(crate) mod check;
pub(crate) mod client;
mod control_tool;
mod demo;
mod deployment;
mod diagnostics;
mod embedding;
mod host;
mod init;
mod refusals;
pub(crate) mod site;
mod status_page;
mod tolerance;
mod volumes;
mod walkthroughs;
mod why;

pub(crate) use deployment::start_hosts;
