//! Simulated production hosts, each with its own network, PID namespace, `/etc`, `/var/lib`, systemd and `sshd`. They require root.
//!
//! Call [`namespaces::enter`] or [`namespaces::is_test_inside`] first.

mod steps;

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, Uid};
use store_servers::{Network, on_the_path};

pub use self::steps::connection_in;
use crate::poll::{self, WAIT_TIMEOUT};
use crate::process::{self, Account, Program};
use crate::sandbox::Sandbox;
use crate::{Agent, agents, namespaces, postgres};

const SYSTEMD: &str = "/lib/systemd/systemd";

const SSHD: &str = "/usr/sbin/sshd";

/// Creates the administrator's key, and makes `ssh` use it. `ssh` accepts a readable key if another user owns it.
const SET_UP_SSH: &str = r#"
mkdir ssh; ssh-keygen -q -t ed25519 -N '' -f ssh/key; chown nobody ssh/key; chmod 644 ssh/key
echo "* $(cat ssh/key.pub)" > ssh/known_hosts
printf '%s\n' 'User admin' "IdentityFile $PWD/ssh/key" "UserKnownHostsFile $PWD/ssh/known_hosts" 'KexAlgorithms curve25519-sha256' > ssh/config
printf '#!/bin/sh\nexec /usr/bin/ssh -F %s "$@"\n' "$PWD/ssh/config" | install /dev/stdin bin/ssh
"#;

/// A stub for `scp -rp DIRECTORY HOST:` that copies into the home directory on that host.
const SCP: &str = "#!/bin/sh\nexec cp -rp \"$2\" \"$(dirname \"$0\")/../${3%:}/home/\"\n";

/// The number of lines of each host's log that a failed test prints.
const LOG_LINES: usize = 30;

/// Hosts on one private network. Each is identified by the last byte of its address.
#[derive(Debug)]
pub struct Hosts {
    /// The systemd process of each host that is powered on.
    running: Mutex<BTreeMap<u8, Pid>>,
    numbers: Vec<u8>,
    sandbox: Sandbox,
}

impl Hosts {
    /// Returns the prerequisite for running hosts that this machine lacks, if any.
    #[must_use]
    pub fn lacking() -> Option<&'static str> {
        let is_possible = Uid::effective().is_root() && [SYSTEMD, SSHD, "/usr/bin/sudo"].iter().all(|program| Path::new(program).exists());
        (!is_possible).then_some("sshd, sudo and systemd, installed and not necessarily running, which only root can start")
    }

    /// Creates the hosts and their network. The hosts are powered off.
    pub fn new(numbers: &[u8]) -> Result<Self> {
        let sandbox = Sandbox::on(Network::private())?;
        namespaces::connect(sandbox.network(), numbers, &[])?;
        let bin = sandbox.make("bin")?;
        let program = agents::runnable_by_all(&Agent::Quorate.daemon()?, &sandbox.make("copies")?)?;
        for name in ["quorate", "quoratectl"] {
            std::os::unix::fs::symlink(&program, bin.join(name))?;
        }
        fs::write(bin.join("scp"), SCP)?;
        fs::set_permissions(bin.join("scp"), Permissions::from_mode(0o755))?;
        let hosts = Self { running: Mutex::default(), numbers: numbers.to_vec(), sandbox };
        let output = hosts.shell()?.arguments([SET_UP_SSH]).command().into_std().output()?;
        ensure!(output.status.success(), "cannot set up SSH: {}", String::from_utf8_lossy(&output.stderr));
        for &host in numbers {
            for directory in ["home", "lib"] {
                hosts.sandbox.make(&format!("{}/{directory}", hosts.address(host)))?;
            }
        }
        Ok(hosts)
    }

    /// Creates the hosts and their network, and powers them on.
    pub async fn start(numbers: &[u8]) -> Result<Self> {
        let hosts = Self::new(numbers)?;
        for &host in numbers {
            hosts.power_on(host).await?;
        }
        Ok(hosts)
    }

    /// The IP address of a host.
    #[must_use]
    pub fn address(&self, host: u8) -> String {
        self.sandbox.network().address(host).to_string()
    }

    /// The directory that a host sees as `/var/lib`.
    #[must_use]
    pub fn disk(&self, host: u8) -> PathBuf {
        self.directory(host).join("lib")
    }

    /// The output of all services of a host.
    #[must_use]
    pub fn log(&self, host: u8) -> String {
        String::from_utf8_lossy(&fs::read(self.disk(host).join("services.log")).unwrap_or_default()).into_owned()
    }

    /// Boots a host, which then starts its enabled services.
    pub async fn power_on(&self, host: u8) -> Result<()> {
        let directory = self.directory(host);
        let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let mut boot = Program::new(Path::new("unshare"), &directory, &Account::root()?).arguments(["--mount", "bash"]);
        boot = boot.arguments([repository.join("tests/src/hosts/boot.sh"), self.sandbox.directory().to_owned(), repository]);
        boot.namespace = Some(namespaces::path(self.sandbox.network().address(host).into()));
        self.run(&format!("ip link set host{host} up")).await?;
        let log = directory.join("boot.log");
        boot.spawn(&log)?;
        poll::until("systemd is up", WAIT_TIMEOUT, async || {
            let is_manager = |pid: &Pid| process::command_line(*pid).first().is_some_and(|program| program == SYSTEMD);
            let manager = process::working_in(&directory).into_iter().find(is_manager);
            self.running().insert(host, manager.with_context(|| fs::read_to_string(&log).unwrap_or_default())?);
            self.run_on(host, "install -d -o postgres /run/postgresql; systemctl show --property=Version; ss -Hltn sport 22 | grep .").await
        })
        .await
        .map(drop)
    }

    /// Cuts the power: the host drops all packets, and closes no connection.
    pub async fn power_off(&self, host: u8) -> Result<()> {
        self.run(&format!("ip link set host{host} down")).await?;
        let manager = self.running().remove(&host).context("the host is off")?;
        Ok(kill(manager, Signal::SIGKILL)?)
    }

    /// Whether a host is powered on.
    #[must_use]
    pub fn is_on(&self, host: u8) -> bool {
        self.running().contains_key(&host)
    }

    /// Returns a root shell on the administrator's machine, which takes a script as its next argument. `$H1` is the address of host 1.
    pub fn shell(&self) -> Result<Program> {
        let mut shell = Program::new(Path::new("bash"), self.sandbox.directory(), &Account::root()?).arguments(["-ec"]);
        let path = format!("{}/bin:{}:/usr/sbin:/usr/bin:/sbin:/bin", self.sandbox.directory().display(), postgres::bin_dir()?.display());
        shell.environment = self.numbers.iter().map(|&host| (format!("H{host}"), self.address(host))).collect();
        shell.environment.push(("PATH".to_owned(), path));
        Ok(shell)
    }

    /// Like [`Hosts::shell`], but as `user` on a host, in the home directory that `scp` writes to.
    pub fn shell_on(&self, host: u8, user: &str) -> Result<Program> {
        let manager = *self.running().get(&host).with_context(|| format!("host {host} is off"))?;
        let home = self.directory(host).join("home");
        let enter = Program { path: "nsenter".into(), arguments: Vec::new(), ..self.shell()? };
        Ok(enter
            .arguments([format!("--target={manager}"), "--net".into(), "--mount".into(), "--pid".into(), "--ipc".into()])
            .arguments(["setpriv", "--reuid", user, "--regid", user, "--init-groups", "env", "--chdir"])
            .arguments([home])
            .arguments(["bash", "-ec"]))
    }

    /// Runs a script on the administrator's machine, and returns its output.
    pub async fn run(&self, script: &str) -> Result<String> {
        run_in(self.shell()?, script).await
    }

    /// Runs a script as root on a host, and returns its output.
    pub async fn run_on(&self, host: u8, script: &str) -> Result<String> {
        run_in(self.shell_on(host, "root")?, script).await
    }

    /// Retries a script on the administrator's machine until it succeeds.
    pub async fn until(&self, script: &str) -> Result<String> {
        poll::until(script, WAIT_TIMEOUT, async || self.run(script).await).await
    }

    /// Starts an etcd cluster on these hosts, and returns its URL for `quorate init --store`.
    pub async fn start_etcd(&self, numbers: &[u8]) -> Result<String> {
        let etcd = on_the_path("etcd").context("etcd is not installed")?;
        let peers = Vec::from_iter(numbers.iter().map(|&host| format!("e{host}=http://{}:2380", self.address(host)))).join(",");
        for &host in numbers {
            let address = self.address(host);
            let command = format!(
                "{} --name e{host} --data-dir /var/lib/etcd --initial-cluster {peers} \
                 --listen-peer-urls http://{address}:2380 --initial-advertise-peer-urls http://{address}:2380 \
                 --listen-client-urls http://{address}:2379 --advertise-client-urls http://{address}:2379",
                etcd.display()
            );
            let unit = format!("[Service]\nExecStart={command}\n[Install]\nWantedBy=multi-user.target\n");
            fs::write(self.directory(host).join("etc/systemd/system/etcd.service"), unit)?;
            self.run_on(host, "systemctl enable --now etcd").await?;
        }
        Ok(format!("etcd3://{}", Vec::from_iter(numbers.iter().map(|&host| self.address(host))).join(",")))
    }

    /// Powers the hosts off, and waits until their cgroups are removed. Dropping the hosts without this call prints their logs.
    pub async fn finish(mut self) -> Result<()> {
        self.kill_all();
        for host in std::mem::take(&mut self.numbers) {
            poll::until("the host is off", WAIT_TIMEOUT, async || {
                ensure!(process::working_in(&self.directory(host)).is_empty());
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    fn kill_all(&self) {
        let managers = Vec::from_iter(std::mem::take(&mut *self.running()).into_values());
        process::signal_all(&managers, Signal::SIGKILL);
    }

    fn directory(&self, host: u8) -> PathBuf {
        self.sandbox.directory().join(self.address(host))
    }

    fn running(&self) -> MutexGuard<'_, BTreeMap<u8, Pid>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        self.kill_all();
        for &host in &self.numbers {
            let log = self.log(host);
            let tail = Vec::from_iter(log.lines().skip(log.lines().count().saturating_sub(LOG_LINES)));
            eprintln!("== host {host}\n{}", tail.join("\n"));
        }
    }
}

async fn run_in(shell: Program, script: &str) -> Result<String> {
    let finished = shell.arguments([script]).run().await?;
    Ok(finished.success().with_context(|| script.to_owned())?.trim().to_owned())
}
