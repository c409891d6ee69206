//! Integration with the operating system: the boot clock, PID 1, systemd and in-place upgrades.

pub(crate) mod clock;
pub mod pid1;
pub mod systemd;
pub(crate) mod upgrade;
