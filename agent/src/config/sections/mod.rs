//! Typed views of the configuration sections, one file each.

pub(super) mod address;
pub(super) mod archiving;
pub(super) mod bootstrap;
pub(super) mod ctl;
pub(super) mod log;
pub(super) mod operation;
pub(super) mod postgresql;
pub(super) mod repository;
pub(super) mod rest_api;
pub(super) mod router;
pub(super) mod store;
pub(super) mod tags;
pub(super) mod volumes;
pub(super) mod watchdog;
