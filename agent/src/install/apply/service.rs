//! A member's systemd units.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use anyhow::{Context as _, Result, ensure};
use nix::unistd::User;

use super::command::Command;
use crate::install::cluster::Kind;

pub(super) const PGBOUNCER: &str = "pgbouncer";

/// Returns the units of a member, in start order.
pub(in crate::install) fn units(kind: Kind) -> &'static [&'static str] {
    match kind {
        Kind::Node => &["quorate"],
        Kind::Witness => &["quorate-witness"],
        Kind::Router => &["quorate-router", PGBOUNCER],
    }
}

/// The state of a member's units.
pub(super) struct Service {
    kind: Kind,
    pub(super) user: User,
    /// Whether the member's main unit is running or starting.
    pub(super) is_running: bool,
    pub(super) is_enabled: bool,
    /// The systemd invocation ID of the unit that accepts connections. It changes with each start.
    pub(super) invocation: String,
    main_pid: String,
    active_units: Vec<&'static str>,
}

impl Service {
    pub(super) async fn observe(kind: Kind) -> Result<Self> {
        let mut outputs = Vec::new();
        for unit in units(kind) {
            let properties = "--property=LoadState,ActiveState,UnitFileState,User,MainPID,InvocationID";
            let text = systemctl(&["show", properties], &[unit]).run().await.context("this host needs systemd")?;
            let package = if *unit == PGBOUNCER { "PgBouncer's" } else { "Quorate's" };
            ensure!(
                property(&text, "LoadState") == "loaded",
                "the systemd unit {unit} is missing or masked\n\nhint: install {package} package, or unmask the unit"
            );
            outputs.push((*unit, text));
        }
        let (main_unit, listener) = (&outputs[0].1, &outputs[outputs.len() - 1].1);
        let name = Some(property(main_unit, "User")).filter(|name| !name.is_empty()).unwrap_or("root");
        let package = if kind == Kind::Witness { "run `systemd-sysusers`" } else { "install PostgreSQL's package" };
        let user = User::from_name(name)?.with_context(|| format!("the user {name} does not exist\n\nhint: {package}"))?;
        let active = outputs.iter().filter(|(_, text)| ["active", "reloading"].contains(&property(text, "ActiveState")));
        Ok(Self {
            kind,
            user,
            is_running: !["inactive", "failed"].contains(&property(main_unit, "ActiveState")),
            is_enabled: property(main_unit, "UnitFileState") == "enabled",
            invocation: property(listener, "InvocationID").to_owned(),
            main_pid: property(main_unit, "MainPID").to_owned(),
            active_units: active.map(|(unit, _)| *unit).collect(),
        })
    }

    /// Whether the running program predates `quorate.include`, and so would lose the custom settings at its next reload.
    pub(super) async fn is_outdated(&self) -> bool {
        let running = format!("/proc/{}/exe", self.main_pid);
        let file = |path: &str| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
        if file(&running).is_none_or(|running| Some(running) == file("/proc/self/exe")) {
            return false;
        }
        // `discard-wal` was released together with the newest of the required settings, so it identifies a recent program.
        !Command::as_user(&self.user, &running).args(["--help"]).run().await.is_ok_and(|help| help.contains("discard-wal"))
    }

    /// Enables and starts a new member. Its unit waits for the mounts of `directories`.
    pub(super) async fn start(&self, directories: &[String]) -> Result<()> {
        let units = units(self.kind);
        if self.kind != Kind::Router {
            let paths = Vec::from_iter(directories.iter().map(|path| quote_for_unit(path))).join(" ");
            install_drop_in(units[0], "mounts.conf", format!("[Unit]\nRequiresMountsFor={paths}\n")).await?;
        }
        systemctl(&["enable"], units).run().await?;
        self.run_for_each("start", &units[..1]).await?;
        // The package has started PgBouncer with its sample configuration.
        self.run_for_each("restart", &units[1..]).await
    }

    pub(super) async fn reload(&self) -> Result<()> {
        // The package's PgBouncer may be running although the router is stopped.
        if self.is_running { self.run_for_each("reload", &self.active_units).await } else { Ok(()) }
    }

    pub(super) async fn restart(&self) -> Result<()> {
        self.run_for_each("restart", units(self.kind)).await
    }

    /// Stops the member, and disables its start at boot.
    pub(super) async fn disable(&self) -> Result<()> {
        systemctl(&["disable", "--now"], units(self.kind)).without_timeout().run().await.map(drop)
    }

    async fn run_for_each(&self, action: &str, units: &[&str]) -> Result<()> {
        for unit in units {
            let outcome = systemctl(&[action], &[unit]).without_timeout().run().await;
            outcome.map_err(|error| anyhow::anyhow!("{error:#}\n\nhint: `journalctl -u {unit}` on that host shows the cause"))?;
        }
        Ok(())
    }
}

pub(super) fn systemctl(action: &[&str], units: &[&str]) -> Command {
    Command::new("systemctl").args(action).args(units)
}

pub(super) async fn install_drop_in(unit: &str, name: &str, content: String) -> Result<()> {
    let file = format!("/etc/systemd/system/{unit}.service.d/{name}");
    Command::new("install").args(["-D", "-m", "644", "/dev/stdin", &file]).input(content).run().await.map(drop)
}

pub(super) fn property<'a>(properties: &'a str, name: &str) -> &'a str {
    properties.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
}

/// Escapes and quotes `path` as one item of a setting in a unit file.
pub(super) fn quote_for_unit(path: &str) -> String {
    let word = path.replace('%', "%%");
    if word.contains([' ', '"', '\'', '\\']) { format!("\"{}\"", word.replace('\\', r"\\").replace('"', "\\\"")) } else { word }
}
