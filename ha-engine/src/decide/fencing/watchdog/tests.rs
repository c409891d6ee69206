use std::path::PathBuf;

use super::*;

fn plan(ttl: u64, loop_wait: u64, safety_margin: i64, mode: WatchdogMode) -> WatchdogPlan {
    WatchdogPlan {
        settings: WatchdogSettings { mode, safety_margin, ..WatchdogSettings::default() },
        ttl: Duration::from_secs(ttl),
        loop_wait: Duration::from_secs(loop_wait),
    }
}

/// Must hold: P20-1, case 15
#[test]
fn timeout_derives_from_ttl_and_safety_margin() {
    for (ttl, loop_wait, margin, timeout, slack, window_ms) in [
        (30, 10, 5, 25, 15, 4700),
        (30, 10, -1, 15, 5, 14_700),
        (60, 10, 5, 55, 45, 4400),
        (20, 10, 5, 15, 5, 4800),
        (31, 10, -1, 15, 5, 15_690),
        // No renewal is fast enough for a margin of 0.
        (30, 10, 0, 30, 20, 1000),
        (20, 10, 15, 5, -5, 14_800),
    ] {
        let plan = plan(ttl, loop_wait, margin, WatchdogMode::Automatic);
        assert_eq!((plan.timeout(), plan.slack(), plan.patience().as_millis()), (timeout, slack, window_ms), "{ttl}/{loop_wait}/{margin}");
    }
}

/// With any margin of a second or more, the device fires before the lock can expire, even if it was fed at the end of the feed window.
/// Must hold: X1
#[test]
fn device_fed_in_time_fires_before_lock_expires() {
    for ttl in [20, 21, 30, 60, 3600] {
        for margin in [-1, 1, 2, 5, 10] {
            let plan = plan(ttl, 1, margin, WatchdogMode::Automatic);
            let fires = plan.patience() + Duration::from_secs(u64::try_from(plan.timeout()).expect("the timeout is positive"));
            assert!(fires <= plan.ttl, "ttl {ttl}, margin {margin}");
        }
    }
}

fn opened(timeout: i64, can_be_disabled: bool) -> Attempt {
    Attempt::Opened { description: "Software Watchdog".to_owned(), can_be_disabled, timeout }
}

#[test]
fn activation_result_determines_verdict_and_log_lines() {
    use Severity::{Debug, Error, Info, Warning};
    use WatchdogMode::{Automatic, Required};

    let open_failed = Attempt::Failed { description: "Linux watchdog device".to_owned(), error: "no such file".to_owned() };
    let not_configured = (Error, "Configuration requires watchdog, but watchdog could not be configured.");
    let activated = (Info, "Software Watchdog activated with 25 second timeout, timing slack 15 seconds");
    let cannot_disable = (Warning, "Watchdog implementation can't be disabled. Watchdog will trigger after Patroni loses leader key.");
    let long_timeout = (Info, "Software Watchdog activated with 60 second timeout, timing slack 15 seconds");
    let short_timeout = (Error, "loop_wait of 10 seconds is too long for watchdog 8 second timeout");
    type Case<'a> = (WatchdogMode, Attempt, bool, bool, Vec<(Severity, &'a str)>);
    let cases: Vec<Case<'_>> = vec![
        (Automatic, opened(25, true), true, true, vec![activated]),
        (Required, opened(25, true), true, true, vec![activated]),
        (Automatic, opened(25, false), true, true, vec![cannot_disable, activated]),
        (
            Automatic,
            opened(60, true),
            true,
            true,
            vec![(Warning, "Watchdog timeout 60 seconds does not ensure safe termination within 25 seconds"), long_timeout],
        ),
        (
            Required,
            opened(60, true),
            false,
            false,
            vec![(
                Error,
                "Configuration requires watchdog, but a safe watchdog timeout 25 could not be configured. Watchdog timeout is 60.",
            )],
        ),
        (Automatic, opened(8, true), false, true, vec![short_timeout, (Info, "Disabling watchdog due to unsafe timeout.")]),
        (Required, opened(8, true), false, false, vec![short_timeout, (Info, "Disabling watchdog due to unsafe timeout."), not_configured]),
        (Automatic, open_failed.clone(), false, true, vec![(Debug, "Could not activate Linux watchdog device: no such file")]),
        (Required, open_failed, false, false, vec![(Warning, "Could not activate Linux watchdog device: no such file"), not_configured]),
        (Automatic, Attempt::NoDevice, false, true, vec![]),
        (Required, Attempt::NoDevice, false, false, vec![not_configured]),
        (
            Automatic,
            Attempt::TooTight,
            false,
            true,
            vec![(Warning, "Watchdog not supported because leader TTL 30 is less than 2x loop_wait 10")],
        ),
    ];
    for (mode, attempt, keep, may_lead, lines) in cases {
        let verdict = judge(&plan(30, 10, 5, mode), &attempt);
        let lines = lines.into_iter().map(|(severity, line)| (severity, line.to_owned())).collect();
        assert_eq!(verdict, Verdict { keep, may_lead, lines }, "{mode:?} {attempt:?}");
    }
}

/// Must hold: X1
#[test]
fn margin_below_clock_drift_is_reported() {
    for (ttl, margin, advice) in [(30, 2, None), (30, 1, Some(2)), (400, 5, None), (600, 5, Some(7)), (600, -1, None)] {
        let plan = plan(ttl, 10, margin, WatchdogMode::Automatic);
        let lines = judge(&plan, &opened(plan.timeout(), true)).lines;
        let advised = lines.iter().find_map(|(_, line)| line.split_once("safety_margin` to ")?.1.split(' ').next()?.parse().ok());
        assert_eq!(advised, advice, "ttl {ttl}, margin {margin}");
    }
}

#[test]
fn description_includes_identity_firmware_and_path() {
    let other_device = WatchdogSettings { device: PathBuf::from("/dev/watchdog1"), ..WatchdogSettings::default() };
    let default_device = WatchdogSettings::default();
    for (settings, identity, firmware, text) in [
        (&default_device, Some("Software Watchdog"), 0, "Software Watchdog"),
        (&default_device, Some("iTCO_wdt"), 2, "iTCO_wdt (firmware 2)"),
        (&other_device, Some("iTCO_wdt"), 2, "iTCO_wdt (firmware 2) at /dev/watchdog1"),
        (&default_device, None, 0, "Linux watchdog device"),
    ] {
        assert_eq!(description(settings, identity, firmware), text);
    }
}
