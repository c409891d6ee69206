//! The watchdog on a real device: Linux's `softdog`, which resets the machine unless it is fed.
//!
//! Each test reruns itself in a small virtual machine (`scripts/watchdog-vm`) and checks the machine's exit status. Without one, the test
//! reports that and passes; `make test-watchdog` installs one first.

use std::future::Future;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use dcs_core::{BootClock, Clock};
use ha_engine::ports::Watchdog;
use ha_engine::settings::WatchdogSettings;
use ha_engine::watchdog::MachineWatchdog;

const SECOND: Duration = Duration::from_secs(1);
const TIMEOUT: i64 = 3;

/// The environment variable that is set inside the virtual machine.
const INSIDE_VM: &str = "QUORATE_TEST_WATCHDOG_VM";

/// Exit statuses of the virtual machine: that of a passed test, or `RESET` if the watchdog has reset the machine.
const SUCCESS: i32 = 0;
const RESET: i32 = 100;

/// Runs the test `name` in a virtual machine that loads `softdog` with `parameters`, and asserts the exit status `expected`.
fn run_in_vm(name: &str, parameters: &str, expected: i32, body: impl Future<Output = ()>) {
    if std::env::var_os(INSIDE_VM).is_some() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        return runtime.block_on(body);
    }
    let kernel = store_servers::directory().join("watchdog-vm/vmlinuz");
    if !kernel.is_file() || store_servers::on_the_path("qemu-system-x86_64").is_none() {
        return store_servers::report_not_run(name, "there is no virtual machine with a watchdog here; `make test-watchdog` installs one");
    }
    let ended = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/watchdog-vm"))
        .arg("run")
        .arg(std::env::current_exe().expect("a path to this program"))
        .args(["--exact", name, "--nocapture"])
        .env("SOFTDOG", parameters)
        .output()
        .expect("the script can be run");
    let console = [ended.stdout, ended.stderr].map(|output| String::from_utf8_lossy(&output).into_owned()).concat();
    assert_eq!(ended.status.code(), Some(expected), "{console}");
}

async fn armed() -> MachineWatchdog {
    let watchdog = MachineWatchdog::new(Arc::new(BootClock));
    let settings = WatchdogSettings::default();
    assert!(watchdog.is_usable(&settings).await, "there is no device");
    let info = watchdog.open(&settings).await.expect("the device opens");
    assert_eq!((info.identity.as_str(), info.can_set_timeout), ("Software Watchdog", true));
    watchdog.set_timeout(TIMEOUT).await.expect("set");
    assert_eq!(watchdog.timeout().await, Ok(TIMEOUT));
    watchdog
}

/// Must hold: P20-2, P20-3, P20-4
#[test]
fn fed_and_closed_device_does_not_reset_machine() {
    run_in_vm("fed_and_closed_device_does_not_reset_machine", "", SUCCESS, async {
        let watchdog = armed().await;
        for _ in 0..12 {
            tokio::time::sleep(SECOND / 2).await;
            assert_eq!(watchdog.keepalive(BootClock.now() + SECOND).await, Ok(true));
        }
        watchdog.set_timeout(TIMEOUT * 2).await.expect("the timeout can be changed while the device is armed");
        assert_eq!(watchdog.timeout().await, Ok(TIMEOUT * 2));
        watchdog.close().await.expect("closed");
        // This is longer than both timeouts, so reaching the next line proves that the machine was not reset.
        tokio::time::sleep(SECOND * 8).await;
        watchdog.open(&WatchdogSettings::default()).await.expect("the device opens again");
        watchdog.close().await.expect("closed");
    });
}

/// Must hold: P20-4
#[test]
fn device_resets_machine_when_agent_dies() {
    run_in_vm("device_resets_machine_when_agent_dies", "", RESET, async {
        drop(armed().await);
        tokio::time::sleep(SECOND * 30).await;
        panic!("the machine was not reset");
    });
}

/// The administrator's `nowayout` overrides a graceful shutdown of the agent.
#[test]
fn nowayout_device_resets_machine_despite_close() {
    run_in_vm("nowayout_device_resets_machine_despite_close", "nowayout=1", RESET, async {
        armed().await.close().await.expect("closing succeeds");
        tokio::time::sleep(SECOND * 30).await;
        panic!("the machine was not reset");
    });
}
