//! Integration with the operating system: the boot clock, PID 1 and systemd.

pub(crate) mod clock;
pub mod pid1;
pub mod systemd;
