//! The procedures of the manual, run as written on separate hosts with systemd.
//!
//! Each test starts from the tutorial's cluster. One that ends with `Page::finish` fails if its page has an `sh` block that it did not run.

mod applications;
mod backups;
mod emergencies;
mod nodes;
mod operator;
mod routine;
mod setup;
mod sites;
