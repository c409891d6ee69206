//! Scenarios that follow a user through the command lines, the demo and the libraries.

mod check;
mod control_tool;
mod demo;
mod embedding;
mod status_page;
mod walkthroughs;
mod why;
