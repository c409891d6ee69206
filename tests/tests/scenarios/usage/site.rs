//! Runs shell commands as an operator would. Each test has its own network, so the default ports are free.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
use store_servers::Network;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::process::Program;
use tests::sandbox::Sandbox;
use tests::{Agent, agents, namespaces, postgres};

/// Shell functions for a cluster whose files are in `out`. `$ALL` lists its hosts.
const FUNCTIONS: &str = r#"
ctl() { quoratectl -c out/quoratectl.yml "$@"; }
start() { quorate "${@:2}" >> $1.log 2>&1 & echo $! > $1.pid; }
DSN="host=$ALL sslmode=verify-full sslrootcert=out/ca.crt sslcert=out/admin.crt sslkey=out/admin.key passfile=out/pgpass dbname=postgres"
DSN="$DSN user=$(cut -d: -f4 out/pgpass 2> /dev/null || true) target_session_attrs=read-write connect_timeout=10"
sql() { psql -XAtq -v ON_ERROR_STOP=1 "$DSN ${2:-}" -c "$1"; }
whole() { ctl check && [ "$(sql "SELECT count(*) FROM pg_stat_replication JOIN pg_stat_ssl USING (pid)
  WHERE state = 'streaming' AND client_dn LIKE '%CN=' || application_name")" = $1 ]; }
"#;

/// The number of lines that a test prints from the end of each log. Whole logs would bury the test's error.
const LOG_LINES: usize = 25;

pub(crate) struct Site {
    pub(crate) sandbox: Sandbox,
    pub(crate) shell: Program,
}

impl Site {
    /// Returns `None` outside the test's network namespace: the test has then already passed inside. Each of `hosts` gets a namespace.
    /// If `hosts` is empty, the nodes use loopback addresses.
    pub(crate) fn open(hosts: &[u8]) -> Result<Option<Self>> {
        if !namespaces::is_test_inside()? {
            return Ok(None);
        }
        let sandbox = Sandbox::on(Network::private())?;
        namespaces::connect(sandbox.network(), hosts, &[])?;
        let (bin, copies) = (sandbox.make("bin")?, sandbox.make("copies")?);
        for name in ["quorate", "quoratectl"] {
            std::os::unix::fs::symlink(agents::runnable_by_all(&Agent::Quorate.daemon()?, &copies)?, bin.join(name))?;
        }
        let address = |host| if hosts.is_empty() { format!("127.0.1.{host}") } else { sandbox.network().address(host).to_string() };
        let mut shell = Program::new(Path::new("/bin/bash"), sandbox.directory(), sandbox.account());
        shell.environment = (1..=5).map(|host| (format!("H{host}"), address(host))).collect();
        shell.environment.push(("ALL".to_owned(), [1, 2, 3, 4].map(address).join(",")));
        shell
            .environment
            .push(("PATH".to_owned(), format!("{}:{}:/usr/sbin:/usr/bin:/bin", bin.display(), postgres::bin_dir()?.display())));
        Ok(Some(Self { sandbox, shell }))
    }

    pub(crate) async fn run(&self, script: &str) -> Result<String> {
        run_in(self.shell.clone(), script).await
    }

    pub(crate) async fn run_on(&self, host: u8, script: &str) -> Result<String> {
        let namespace = Some(namespaces::path(self.sandbox.network().address(host).into()));
        run_in(Program { namespace, ..self.shell.clone() }, script).await
    }

    pub(crate) async fn until(&self, script: &str) -> Result<String> {
        poll::until(script, WAIT_TIMEOUT, async || self.run(script).await).await
    }
}

async fn run_in(shell: Program, script: &str) -> Result<String> {
    let finished = shell.arguments(["-ec", &format!("{FUNCTIONS}{script}")]).run().await?;
    Ok(finished.success().with_context(|| script.to_owned())?.trim().to_owned())
}

impl Drop for Site {
    fn drop(&mut self) {
        let files = ["", "trial"].into_iter().flat_map(|name| fs::read_dir(self.sandbox.directory().join(name))).flatten().flatten();
        for log in files.map(|file| file.path()).filter(|path| path.extension().is_some_and(|extension| extension == "log")) {
            let text = fs::read_to_string(&log).unwrap_or_default();
            let tail: Vec<&str> = text.lines().skip(text.lines().count().saturating_sub(LOG_LINES)).collect();
            eprintln!("== {}\n{}", log.display(), tail.join("\n"));
        }
    }
}
