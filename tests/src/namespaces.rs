//! Gives each node its own network namespace.
//!
//! ```text
//!   the machine ── enter ──► network and mount namespaces private to this program and its children
//!                              │
//!                              bridge ──┬── 10.77.0.1      pg1: agent, PostgreSQL
//!                              │        ├── 10.77.0.2      pg2
//!                              │        └── 10.77.0.101    a store server
//!                              └── 10.77.0.254             this program
//! ```
//!
//! Concurrent runs can use the same addresses, and the kernel removes the namespaces when their last process exits. Inbound and outbound
//! packet loss is injected with nftables rules in a host's own namespace, so it also affects established connections.

use std::ffi::OsString;
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use store_servers::{Network, on_the_path};

/// The environment variable that is set for processes inside the namespaces.
const INSIDE: &str = "QUORATE_TEST_NAMESPACES";

/// The host number of the program that created the network.
const HARNESS_HOST: u8 = 254;

/// Re-executes the current program with the same arguments in new network and mount namespaces. Returns immediately if already inside.
///
/// # Errors
///
/// If the program cannot be re-executed, or a required tool is not installed.
pub fn enter() -> Result<()> {
    if is_inside() {
        return Ok(());
    }
    let failed = reexec_command()?.args(std::env::args_os().skip(1)).exec();
    Err(failed).context("cannot run `unshare`")
}

/// Reruns the calling test in new network and mount namespaces. Returns true in the inner run, where the test should continue, and false in
/// the outer run once the inner one has passed.
///
/// # Errors
///
/// If the inner run fails or cannot be started.
pub fn is_test_inside() -> Result<bool> {
    if is_inside() {
        return Ok(true);
    }
    let thread = std::thread::current();
    let test = thread.name().filter(|name| *name != "main").context("a test runs in a thread of its name")?;
    let ended = reexec_command()?.args(["--exact", test, "--nocapture"]).status().context("cannot run `unshare`")?;
    ensure!(ended.success(), "{test} has failed in its own network: {ended}");
    Ok(false)
}

fn is_inside() -> bool {
    std::env::var_os(INSIDE).is_some()
}

fn reexec_command() -> Result<Command> {
    for (program, package) in [("unshare", "util-linux"), ("nsenter", "util-linux"), ("ip", "iproute2"), ("nft", "nftables")] {
        ensure!(on_the_path(program).is_some(), "`{program}` is not installed\n\nhint: `apt-get install {package}`");
    }
    let program = std::env::current_exe().context("cannot tell where this program is")?;
    // Creating networks requires root. Other users become root in a user namespace, which grants no privileges outside it.
    let user: &[&str] = if nix::unistd::Uid::effective().is_root() { &[] } else { &["--user", "--map-root-user"] };
    let mut command = Command::new("unshare");
    command.args(user).args(["--net", "--mount", "--"]).arg(program).env(INSIDE, "1");
    Ok(command)
}

/// Creates a namespace for each of `hosts` and connects them through a bridge. The addresses of `local_hosts` are assigned to this program.
/// Call this once, after [`enter`].
///
/// # Errors
///
/// If a mount, namespace or interface cannot be created.
pub fn connect(network: &Network, hosts: &[u8], local_hosts: &[u8]) -> Result<()> {
    // Named namespaces are files in `/run`. A private tmpfs keeps them separate from the machine's.
    let hidden = Command::new("mount").args(["-t", "tmpfs", "tmpfs", "/run"]).status()?;
    ensure!(hidden.success(), "cannot mount a file system at /run");
    let mut outside = "link set lo up\nlink add name bridge0 type bridge\nlink set bridge0 up\n".to_owned();
    // The first address is the source address of this program's requests.
    for host in [HARNESS_HOST].iter().chain(local_hosts) {
        outside += &format!("address add {}/24 dev bridge0\n", network.address(*host));
    }
    for host in hosts {
        let name = name(network.address(*host));
        outside += &format!(
            "netns add {name}\nlink add name host{host} type veth peer name eth0 netns {name}\nlink set host{host} master bridge0 up\n"
        );
    }
    run_with_stdin(Command::new("ip").args(["-batch", "-"]), &outside)?;
    for host in hosts {
        let address = network.address(*host);
        let inside = format!("link set lo up\naddress add {address}/24 dev eth0\nlink set eth0 up\n");
        run_with_stdin(Command::new("ip").args(["-netns", &name(address), "-batch", "-"]), &inside)?;
    }
    Ok(())
}

/// Returns the path of a host's network namespace.
#[must_use]
pub fn path(address: IpAddr) -> PathBuf {
    match address {
        IpAddr::V4(address) => Path::new("/run/netns").join(name(address)),
        IpAddr::V6(_) => PathBuf::new(),
    }
}

fn name(address: Ipv4Addr) -> String {
    let [.., host] = address.octets();
    format!("host{host}")
}

/// Replaces a host's packet drop rules in the `incoming` and `outgoing` chains.
///
/// # Errors
///
/// If nftables rejects the rules.
pub fn filter(address: Ipv4Addr, incoming: &[String], outgoing: &[String]) -> Result<()> {
    // One atomic transaction: create the table if it is missing, delete it, and recreate it with the new rules.
    let rules = format!(
        "table inet faults\ndelete table inet faults\ntable inet faults {{\n\
         chain incoming {{\ntype filter hook input priority 0;\n{}\n}}\n\
         chain outgoing {{\ntype filter hook output priority 0;\n{}\n}}\n}}\n",
        incoming.join("\n"),
        outgoing.join("\n")
    );
    let namespace = OsString::from(format!("--net={}", path(address.into()).display()));
    run_with_stdin(Command::new("nsenter").arg(namespace).args(["nft", "-f", "-"]), &rules)
}

/// Runs a command with `script` on its standard input.
fn run_with_stdin(command: &mut Command, script: &str) -> Result<()> {
    let name = command.get_program().to_owned();
    let mut child =
        command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().with_context(|| format!("cannot start {}", name.display()))?;
    if let Some(mut input) = child.stdin.take() {
        input.write_all(script.as_bytes())?;
    }
    let ended = child.wait_with_output()?;
    if !ended.status.success() {
        bail!("{} refuses: {}\n{script}", name.display(), String::from_utf8_lossy(&ended.stderr).trim_end());
    }
    Ok(())
}
