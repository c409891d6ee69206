//! Scenarios that follow a user through the command lines, the demo and the libraries.

mod control_tool;
mod demo;
mod embedding;
mod walkthroughs;
mod why;
