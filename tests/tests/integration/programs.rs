//! Tests of the executables as users and packagers invoke them: program names, help and version output, shell completions and man pages.

use std::io::{ErrorKind, Write};
use std::net::TcpListener;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use store_servers::etcd;
use tests::{Agent, StoreKind, skip};

/// The exit code and output of a program.
#[derive(Debug)]
struct Output {
    code: Option<i32>,
    out: String,
    err: String,
}

/// Runs `quorate` or `quoratectl` with `name` as `argv[0]`. Names that end in `ctl` select the control tool.
fn call(name: &str, arguments: &[&str]) -> Result<Output> {
    let program = if name.ends_with("ctl") { Agent::Quorate.control_tool()? } else { Agent::Quorate.daemon()? };
    capture_output(Command::new(program).arg0(name).args(arguments))
}

fn capture_output(command: &mut Command) -> Result<Output> {
    for variable in ["PATRONI_CONFIGURATION", "PATRONICTL_CONFIG_FILE", "DCS_URL"] {
        command.env_remove(variable);
    }
    let output = command.output().with_context(|| format!("{command:?}"))?;
    Ok(Output { code: output.status.code(), out: String::from_utf8(output.stdout)?, err: String::from_utf8(output.stderr)? })
}

/// Must hold: ctl names, `--version`, `--help`
#[test]
fn help_and_version_use_invoked_program_name() -> Result<()> {
    for (name, version) in [("quorate", "0."), ("quoratectl", "0."), ("patroni", "4.1.6\n"), ("patronictl", "4.1.6\n")] {
        let output = call(name, &["--version"])?;
        ensure!(output.code == Some(0) && output.out.starts_with(&format!("{name} {version}")), "{output:?}");
        let help = call(name, &["--help"])?;
        ensure!(help.code == Some(0) && help.out.contains(&format!("Usage: {name} ")), "{help:?}");
        let others = ["quorate ", "quoratectl ", "patroni ", "patronictl "].into_iter().filter(|other| other.trim() != name);
        ensure!(!others.into_iter().any(|other| help.out.contains(other)), "another name in {}", help.out);
        let wrong = call(name, &["--nosuch"])?;
        ensure!(wrong.code == Some(2) && wrong.err.contains(&format!("{name} ")), "{wrong:?}");
    }
    let flush = call("patronictl", &["flush", "--help"])?;
    ensure!(flush.out.contains("Usage: patronictl flush [OPTIONS] CLUSTER_NAME [MEMBER_NAMES]... {restart|switchover}"), "{flush:?}");
    Ok(())
}

/// Must hold: ctl usage
#[test]
fn ctl_without_arguments_prints_usage_and_fails() -> Result<()> {
    let output = call("patronictl", &[])?;
    ensure!(output.code == Some(2) && output.out.is_empty() && output.err.contains("switchover"), "{output:?}");
    Ok(())
}

/// Must hold: T1-1, `--config-file`
#[test]
fn ctl_reports_missing_config_file() -> Result<()> {
    let output = call("patronictl", &["-c", "/nosuch/patronictl.yml", "list"])?;
    let message =
        "Error: Provided config file /nosuch/patronictl.yml not existing or no read rights. Check the -c/--config-file parameter\n";
    ensure!(output.code == Some(1) && output.err == message, "{output:?}");
    Ok(())
}

/// Must hold: T1-2, `--config-file`, `--dcs-url`
#[test]
fn ctl_reads_config_file_and_dcs_url_from_environment() -> Result<()> {
    let program = Agent::Quorate.control_tool()?;
    for (variable, value, message) in [
        ("DCS_URL", "redis://here", "Error: Unknown dcs scheme: redis\n"),
        ("PATRONICTL_CONFIG_FILE", "/nosuch.yml", "Error: Provided config file /nosuch.yml not existing"),
    ] {
        let output = Command::new(&program).arg("list").env(variable, value).output()?;
        let err = String::from_utf8(output.stderr)?;
        ensure!(output.status.code() == Some(1) && err.starts_with(message), "{variable}: {err}");
    }
    Ok(())
}

/// Must hold: T4-3
#[test]
fn interrupted_ctl_prints_aborted_and_exits() -> Result<()> {
    // The store accepts connections but never responds. Once the tool has connected, it is running and would block for a long time.
    let store = TcpListener::bind("127.0.0.1:0")?;
    let url = format!("etcd3://{}", store.local_addr()?);
    let mut tool = Command::new(Agent::Quorate.control_tool()?);
    let mut tool = tool.args(["-d", &url, "list", "demo", "-w", "0.5"]).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    store.set_nonblocking(true)?;
    let _connection = loop {
        match store.accept() {
            Ok(connection) => break connection,
            Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::park_timeout(Duration::from_millis(10)),
            Err(error) => return Err(error.into()),
        }
        ensure!(tool.try_wait()?.is_none(), "the tool ends by itself");
    };
    kill(Pid::from_raw(tool.id().try_into()?), Signal::SIGINT)?;
    let finished = tool.wait_with_output()?;
    let output = (finished.status.code(), String::from_utf8(finished.stdout)?, String::from_utf8(finished.stderr)?);
    ensure!(output == (Some(1), String::new(), "Aborted!\n".to_owned()), "{output:?}");
    Ok(())
}

/// Must hold: silent store
#[test]
fn unresponsive_store_error_includes_its_address() -> Result<()> {
    let store = TcpListener::bind("127.0.0.1:0")?;
    let address = store.local_addr()?;
    let mut file = tempfile::NamedTempFile::new()?;
    writeln!(file, "retry_timeout: 1\netcd3: {{host: '{address}'}}")?;
    let output = capture_output(Command::new(Agent::Quorate.control_tool()?).arg("-c").arg(file.path()).args(["list", "demo"]))?;
    ensure!(output.code == Some(1) && output.out.is_empty(), "{output:?}");
    ensure!(output.err.starts_with("Error: cluster demo: ") && output.err.contains(&address.to_string()), "{output:?}");
    Ok(())
}

/// Must hold: T1-3
#[tokio::test(flavor = "multi_thread")]
async fn read_only_commands_create_no_keys_or_leases() -> Result<()> {
    if skip::unless_store_available(StoreKind::Etcd)? {
        return Ok(());
    }
    let servers = etcd::Options::default().start().await?;
    let [address] = servers.hosts().try_into().map_err(|hosts| anyhow::anyhow!("one server was asked for: {hosts:?}"))?;
    let mut client = etcd_client::Client::connect([&address], None).await?;
    let revision = async |client: &mut etcd_client::Client| {
        Ok::<_, anyhow::Error>(client.get("/", None).await?.header().map(|header| header.revision()))
    };
    let before = revision(&mut client).await?;
    for command in ["list", "topology", "history", "show-config", "version"] {
        let output =
            capture_output(Command::new(Agent::Quorate.control_tool()?).args(["-d", &format!("etcd3://{address}"), command, "demo"]))?;
        ensure!(output.code == Some(0), "{command}: {output:?}");
    }
    ensure!(revision(&mut client).await? == before, "something was written");
    let leases = client.leases().await?;
    ensure!(leases.leases().is_empty(), "{leases:?}");
    Ok(())
}

/// Returns the completions that bash offers at the end of `line`, after loading the program's completion script.
fn completed(line: &[&str]) -> Result<Vec<String>> {
    const COMPLETE: &str = r#"
        eval "$1"; shift
        COMP_WORDS=("$@"); COMP_CWORD=$(($# - 1))
        registered=$(complete -p "$1"); registered=${registered#*-F }
        "${registered%% *}" "$1" "${COMP_WORDS[COMP_CWORD]}" "${COMP_WORDS[COMP_CWORD - 1]}"
        printf '%s\n' "${COMPREPLY[@]}""#;
    let name = line.first().context("a program")?;
    let script = call(name, &["completion", "bash"])?;
    ensure!(script.code == Some(0), "{script:?}");
    let offered = capture_output(Command::new("bash").args(["--norc", "-c", COMPLETE, "bash", &script.out]).args(line))?;
    ensure!(offered.code == Some(0), "{offered:?}");
    Ok(offered.out.lines().map(str::to_owned).collect())
}

/// Must hold: `completion`
#[test]
fn bash_completes_commands_options_and_values() -> Result<()> {
    for (line, expected) in [
        (&["quoratectl", "sw"][..], &["switchover"][..]),
        (&["patronictl", "re"], &["reinit", "reload", "remove", "restart", "restore", "resume"]),
        (&["quoratectl", "switchover", "demo", "--ca"], &["--candidate"]),
        (&["quoratectl", "-k", "list", "--format", "y"], &["yaml", "yml"]),
        (&["quoratectl", "reload", "demo", "-r", "sta"], &["standby-leader", "standby"]),
        (&["quorate", "--val"], &["--validate-config"]),
        (&["patroni", "--gen"], &["--generate-sample-config", "--generate-config"]),
    ] {
        let offered = completed(line)?;
        ensure!(offered == expected, "{line:?}: {offered:?}");
    }
    ensure!(!completed(&["quorate", ""])?.iter().any(|word| word.contains("guard")), "a hidden command is offered");
    Ok(())
}

/// Must hold: `completion`
#[test]
fn zsh_and_fish_completion_scripts_are_valid() -> Result<()> {
    for name in ["quorate", "quoratectl"] {
        let (zsh, fish) = (call(name, &["completion", "zsh"])?, call(name, &["completion", "fish"])?);
        ensure!(zsh.out.starts_with(&format!("#compdef {name}\n")), "{zsh:?}");
        ensure!(fish.out.contains(&format!("complete -c {name} ")), "{fish:?}");
        for (shell, script) in [("zsh", &zsh.out), ("fish", &fish.out)] {
            let Some(shell) = store_servers::on_the_path(shell) else {
                skip::report(&format!("there is no `{shell}` to read its script"));
                continue;
            };
            let read = capture_output(Command::new(shell).args(["-n", "-c", script]))?;
            ensure!(read.code == Some(0) && read.err.is_empty(), "{read:?}");
        }
    }
    Ok(())
}

/// Must hold: `man`
#[test]
fn every_command_has_valid_man_page() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let path = directory.path().to_str().context("a path of letters")?;
    for name in ["quorate", "quoratectl"] {
        let written = call(name, &["man", path])?;
        ensure!(written.code == Some(0) && written.out.is_empty(), "{written:?}");
    }
    for page in ["quorate.1", "quorate-raft-controller.1", "quoratectl.1", "quoratectl-list.1", "quoratectl-raft-status.1"] {
        ensure!(directory.path().join(page).is_file(), "there is no {page}");
    }
    let Some(groff) = store_servers::on_the_path("groff") else {
        skip::report("there is no `groff` to read the manual pages");
        return Ok(());
    };
    for page in std::fs::read_dir(directory.path())? {
        let read = capture_output(Command::new(&groff).args(["-man", "-Tutf8", "-ww", "-z"]).arg(page?.path()))?;
        ensure!(read.code == Some(0) && read.err.is_empty(), "{read:?}");
    }
    let missing = call("quoratectl", &["man", "/nosuch/directory"])?;
    ensure!(missing.code == Some(1) && missing.err.contains("/nosuch/directory"), "{missing:?}");
    Ok(())
}

#[test]
fn validate_config_checks_witness_configuration() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("witness.yml");
    for (text, finding) in [
        ("raft: {self_addr: '127.0.0.1:1', partner_addrs: ['127.0.0.1:2']}\nlog: {level: INFO}", ""),
        ("raft: {partner_addrs: ['127.0.0.1:2']}", "self_addr"),
        ("raft: {self_addr: '127.0.0.1:1', min_timeout: soon}", "min_timeout"),
    ] {
        std::fs::write(&file, text)?;
        let output = call("quorate", &["--validate-config", &file.to_string_lossy()])?;
        ensure!((output.code == Some(0)) == finding.is_empty() && output.err.contains(finding), "{text}: {output:?}");
    }
    Ok(())
}

#[test]
fn kubeconfig_connection_ignores_proxy_variables() -> Result<()> {
    let server = TcpListener::bind("127.0.0.1:0")?;
    let directory = tempfile::tempdir()?;
    let kubeconfig = serde_json::json!({
        "clusters": [{"name": "c", "cluster": {"server": format!("http://{}", server.local_addr()?)}}],
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
        "users": [{"name": "u", "user": {"token": "t"}}],
    });
    std::fs::write(directory.path().join("kubeconfig"), kubeconfig.to_string())?;
    std::fs::write(directory.path().join("ctl.yml"), "kubernetes: {context: c, labels: {a: b}}")?;
    let mut tool = Command::new(Agent::Quorate.control_tool()?);
    tool.current_dir(directory.path()).args(["-c", "ctl.yml", "list", "demo"]).env_clear();
    let output = capture_output(tool.env("KUBECONFIG", "kubeconfig").env("HTTPS_PROXY", "http://127.0.0.1:1"))?;
    server.set_nonblocking(true)?;
    ensure!(server.accept().is_ok(), "the tool did not connect to the API server: {output:?}");
    Ok(())
}
