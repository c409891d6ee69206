//! The `watchdog` section of a node.

use std::path::{Path, PathBuf};

use serde_json::Value;

use super::values;

/// Whether a watchdog device is used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WatchdogMode {
    /// Never use a watchdog.
    Off,
    /// Use a watchdog if a working device exists.
    #[default]
    Automatic,
    /// This node cannot become the leader without a watchdog.
    Required,
}

impl WatchdogMode {
    /// Parses a mode or one of its aliases, including `false`, which YAML produces for `off`. Returns `None` if it is invalid.
    pub fn parse(value: &Value) -> Option<Self> {
        if *value == Value::Bool(false) {
            return Some(Self::Off);
        }
        match values::text(value).to_lowercase().as_str() {
            "required" | "require" => Some(Self::Required),
            "automatic" | "auto" => Some(Self::Automatic),
            "off" | "disable" | "disabled" => Some(Self::Off),
            _ => None,
        }
    }
}

/// The interface to the device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WatchdogDriver {
    /// Linux's watchdog interface.
    #[default]
    Linux,
    /// Writes every command to the device path, so that a test can read it from a named pipe.
    Testing,
    /// An unknown driver name.
    Unknown,
}

/// How this node uses a watchdog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchdogSettings {
    /// Whether a watchdog is used.
    pub mode: WatchdogMode,
    /// The path of the device.
    pub device: PathBuf,
    /// The interface to the device.
    pub driver: WatchdogDriver,
    /// How many seconds before the leader lock can expire the device must fire; -1 means half of `ttl`.
    pub safety_margin: i64,
}

impl WatchdogSettings {
    /// The device that is used if none is configured.
    pub const DEFAULT_DEVICE: &str = "/dev/watchdog";

    /// Returns settings that disable the watchdog.
    pub fn off() -> Self {
        Self { mode: WatchdogMode::Off, ..Self::default() }
    }

    /// Whether both use the same device and driver.
    pub fn is_same_device_as(&self, other: &Self) -> bool {
        self.driver == other.driver && self.device == other.device
    }

    /// Whether `device` is the default device.
    pub fn is_default_device(&self) -> bool {
        self.device == Path::new(Self::DEFAULT_DEVICE)
    }
}

impl Default for WatchdogSettings {
    fn default() -> Self {
        Self { mode: WatchdogMode::Automatic, device: PathBuf::from(Self::DEFAULT_DEVICE), driver: WatchdogDriver::Linux, safety_margin: 5 }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::WatchdogMode::{self, Automatic, Off, Required};

    #[test]
    fn mode_accepts_only_known_names_and_aliases() {
        for (value, mode) in [
            (json!("required"), Some(Required)),
            (json!("Require"), Some(Required)),
            (json!("AUTO"), Some(Automatic)),
            (json!("automatic"), Some(Automatic)),
            (json!("off"), Some(Off)),
            (json!("disable"), Some(Off)),
            (json!("disabled"), Some(Off)),
            // `mode: off` in YAML.
            (json!(false), Some(Off)),
            (json!(true), None),
            (json!("on"), None),
            (json!(1), None),
        ] {
            assert_eq!(WatchdogMode::parse(&value), mode, "{value}");
        }
    }
}
