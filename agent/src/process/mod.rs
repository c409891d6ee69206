//! Integration with the operating system: the boot clock, PID 1, signals, systemd and in-place upgrades.

pub(crate) mod clock;
pub(crate) mod pid1;
pub(crate) mod signals;
pub(crate) mod systemd;
pub(crate) mod upgrade;
