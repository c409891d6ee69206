//! The `watchdog` section.

use ha_engine::settings::{WatchdogDriver, WatchdogMode, WatchdogSettings, values};

use crate::config::error::KeyError;
use crate::config::section::Section;

/// Reads the section. Also returns a warning if the mode is not recognised.
pub(crate) fn read(root: &Section<'_>) -> Result<(WatchdogSettings, Option<String>), KeyError> {
    let mut settings = WatchdogSettings::default();
    let Some(section) = root.section("watchdog")? else { return Ok((settings, None)) };
    let mut warning = None;
    if let Some(mode) = section.get("mode") {
        settings.mode = WatchdogMode::parse(mode).unwrap_or_else(|| {
            warning = Some(format!("Watchdog mode {} not recognized, disabling watchdog", values::text(mode).to_lowercase()));
            WatchdogMode::Off
        });
    }
    if let Some(device) = section.path("device")? {
        settings.device = device;
    }
    if let Some(margin) = section.integer("safety_margin")? {
        settings.safety_margin = margin;
    }
    settings.driver = match section.text("driver")?.as_deref() {
        None | Some("default") if cfg!(target_os = "linux") => WatchdogDriver::Linux,
        Some("testing") => WatchdogDriver::Testing,
        _ => WatchdogDriver::Unknown,
    };
    Ok((settings, warning))
}

/// Fails if a watchdog is required but cannot be used.
pub(crate) fn check(root: &Section<'_>) -> Result<(), KeyError> {
    let (settings, _) = read(root)?;
    if settings.mode == WatchdogMode::Required && settings.driver == WatchdogDriver::Unknown {
        return Err(root.error(
            "watchdog.driver",
            "Configuration requires a watchdog, but watchdog is not supported on this platform.".to_owned(),
            Some("remove `driver`, or use `mode: automatic`".to_owned()),
        ));
    }
    Ok(())
}
