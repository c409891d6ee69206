//! A member's systemd units.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use anyhow::{Context as _, Result, ensure};
use nix::unistd::User;

use super::command::Command;
use crate::cli::cluster::Kind;

pub(super) const PGBOUNCER: &str = "pgbouncer";

/// The units of a member, in the order in which they start.
pub(in crate::cli) fn units(kind: Kind) -> &'static [&'static str] {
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
    /// Whether it runs or is being started.
    pub(super) is_running: bool,
    pub(super) is_enabled: bool,
    /// Changes whenever the unit that listens starts.
    pub(super) invocation: String,
    main_pid: String,
    active_units: Vec<&'static str>,
}

impl Service {
    pub(super) async fn observe(kind: Kind) -> Result<Self> {
        let mut shown = Vec::new();
        for unit in units(kind) {
            let properties = "--property=LoadState,ActiveState,UnitFileState,User,MainPID,InvocationID";
            let text = systemctl(&["show", properties], &[unit]).run().await.context("this host needs systemd")?;
            let package = if *unit == PGBOUNCER { "PgBouncer's" } else { "Quorate's" };
            ensure!(
                property(&text, "LoadState") == "loaded",
                "the systemd unit {unit} is missing or masked\n\nhint: install {package} package, or unmask the unit"
            );
            shown.push((*unit, text));
        }
        let (own, listener) = (&shown[0].1, &shown[shown.len() - 1].1);
        let name = Some(property(own, "User")).filter(|name| !name.is_empty()).unwrap_or("root");
        let package = if kind == Kind::Witness { "run `systemd-sysusers`" } else { "install PostgreSQL's package" };
        let user = User::from_name(name)?.with_context(|| format!("the user {name} does not exist\n\nhint: {package}"))?;
        let active = shown.iter().filter(|(_, text)| ["active", "reloading"].contains(&property(text, "ActiveState")));
        Ok(Self {
            kind,
            user,
            is_running: !["inactive", "failed"].contains(&property(own, "ActiveState")),
            is_enabled: property(own, "UnitFileState") == "enabled",
            invocation: property(listener, "InvocationID").to_owned(),
            main_pid: property(own, "MainPID").to_owned(),
            active_units: active.map(|(unit, _)| *unit).collect(),
        })
    }

    /// Whether the running program predates `quorate.include`. It would lose the own settings at its next reload.
    pub(super) async fn is_outdated(&self) -> bool {
        let running = format!("/proc/{}/exe", self.main_pid);
        let file = |path: &str| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
        if file(&running).is_none_or(|running| Some(running) == file("/proc/self/exe")) {
            return false;
        }
        // That command came with the last of those settings.
        !Command::as_user(&self.user, &running).args(["--help"]).run().await.is_ok_and(|help| help.contains("discard-wal"))
    }

    /// Enables and starts a new member. Its unit waits for the mounts of `directories`.
    pub(super) async fn start(&self, directories: &[String]) -> Result<()> {
        let units = units(self.kind);
        if self.kind != Kind::Router {
            let paths = Vec::from_iter(directories.iter().map(|path| unit_word(path))).join(" ");
            install_drop_in(units[0], "mounts.conf", format!("[Unit]\nRequiresMountsFor={paths}\n")).await?;
        }
        systemctl(&["enable"], units).run().await?;
        self.run_in_turn("start", &units[..1]).await?;
        // The package has started PgBouncer with its sample configuration.
        self.run_in_turn("restart", &units[1..]).await
    }

    pub(super) async fn reload(&self) -> Result<()> {
        // The package's PgBouncer may run beside a stopped router.
        if self.is_running { self.run_in_turn("reload", &self.active_units).await } else { Ok(()) }
    }

    pub(super) async fn restart(&self) -> Result<()> {
        self.run_in_turn("restart", units(self.kind)).await
    }

    /// Stops the member, also for later boots.
    pub(super) async fn disable(&self) -> Result<()> {
        systemctl(&["disable", "--now"], units(self.kind)).without_limit().run().await.map(drop)
    }

    async fn run_in_turn(&self, action: &str, units: &[&str]) -> Result<()> {
        for unit in units {
            let outcome = systemctl(&[action], &[unit]).without_limit().run().await;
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

pub(super) fn property<'a>(shown: &'a str, name: &str) -> &'a str {
    shown.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
}

/// `path` as one word of a setting in a unit file.
pub(super) fn unit_word(path: &str) -> String {
    let word = path.replace('%', "%%");
    if word.contains([' ', '"', '\'', '\\']) { format!("\"{}\"", word.replace('\\', r"\\").replace('"', "\\\"")) } else { word }
}
