//! A cluster from `quorate init`, with HAProxy, a router and the applications on hosts of their own.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};

use super::log::{self, Attempt, Impact};
use super::{Application, PAGE, Route};
use crate::hosts::Hosts;
use crate::manual::Page;
use crate::poll::{self, WAIT_TIMEOUT};

const ROUTER: u8 = 8;
/// The manual's HAProxy has this host and port.
const PROXY: u8 = 9;
const PROXY_PORT: u16 = 5000;
const CLIENTS: u8 = 50;

/// The seconds for which each worker's statement is silent. A fault finds the first one waiting for a response, and the others sending.
/// Every pool is larger, so it also has idle connections.
const WORKERS: [f64; 4] = [0.2, 0.0, 0.0, 0.0];
/// The commits that each worker must make before it counts as recovered. They take it through the stale connections of its pool.
const STEADY: usize = 10;

/// The hosts, and the applications that run.
#[derive(Debug)]
pub struct Site {
    /// The directory `main` on the administrator's machine describes the cluster.
    pub hosts: Hosts,
    running: Vec<Running>,
    /// Counts the applications that have been started. Each has its count as its name.
    started: usize,
    prepares_statements: bool,
}

#[derive(Debug)]
struct Running {
    application: Application,
    name: usize,
    workers: usize,
    directory: PathBuf,
}

impl Site {
    /// The hosts of the nodes.
    pub const NODES: [u8; 3] = [1, 2, 3];
    /// The hosts that [`Site::create`] needs.
    pub const HOSTS: [u8; 6] = [1, 2, 3, ROUTER, PROXY, CLIENTS];

    /// Creates the cluster with the database `shop`, and writes each route's settings to `ROUTE.env`.
    pub async fn create(hosts: Hosts, options: &str) -> Result<Self> {
        let nodes = "--node n1=$H1 --node n2=$H2 --node n3=$H3";
        let arguments = format!("main {nodes} --client-network $H1/24 --database shop --cert-name $H{PROXY} {options}");
        hosts.init(&hosts.shell()?, &arguments).await?;
        let list = "$H1:5432,$H2:5432,$H3:5432";
        hosts.run(&format!("cp main/shop.env direct.env; sed \"s/{list}/$H{PROXY}:{PROXY_PORT}/\" direct.env > HAProxy.env")).await?;
        hosts.init(&hosts.shell()?, &format!("main --router r1=$H{ROUTER}")).await?;
        hosts.run("cp main/shop.env router.env").await?;

        let haproxy = Page::open(PAGE)?.take("HAProxy")?.text.replace("10.0.0.", hosts.address(1).trim_end_matches('1'));
        let ca = hosts.run("realpath main/ca.crt").await?;
        let files = format!("cp {ca} /etc/haproxy/ca.crt; cat > /etc/haproxy/haproxy.cfg <<'END'\n{haproxy}END");
        hosts.run_on(PROXY, &format!("{files}\nhaproxy -D -f /etc/haproxy/haproxy.cfg")).await?;
        let site = Self { hosts, running: Vec::new(), started: 0, prepares_statements: false };
        site.create_table().await?;
        Ok(site)
    }

    /// Upgrades the router's PgBouncer to `program`. From now on, applications omit the settings for a version before 1.21.
    pub async fn upgrade_pgbouncer(&mut self, program: &Path) -> Result<()> {
        let unit = format!("[Service]\nExecStart=\nExecStart={} /etc/pgbouncer/pgbouncer.ini\n", program.display());
        let drop_in = "/etc/systemd/system/pgbouncer.service.d/upgrade.conf";
        let script = format!("install -D -m 644 /dev/stdin {drop_in} <<< '{unit}'; systemctl daemon-reload; systemctl restart pgbouncer");
        self.hosts.run_on(ROUTER, &script).await?;
        self.hosts.run("quorate deploy main --force; quorate deploy main | grep 'Nothing to do'").await?;
        self.hosts.run_on(ROUTER, "grep max_prepared_statements=200 /etc/quorate/pgbouncer.ini").await?;
        self.hosts.run("sed -i 's/&prepareThreshold=0//' router.env").await?;
        self.prepares_statements = true;
        Ok(())
    }

    /// Creates the applications' table, and waits until HAProxy leads to it.
    pub async fn create_table(&self) -> Result<()> {
        self.sql("CREATE TABLE IF NOT EXISTS commits (application text, worker int, number int)").await?;
        self.hosts.until(&Self::as_client(Route::Haproxy, "psql -Xw \"$DATABASE_URL\" -c 'TABLE commits'")).await.map(drop)
    }

    /// A script that runs `command` on the administrator's machine, with the variables of `route`.
    #[must_use]
    pub fn as_client(route: Route, command: &str) -> String {
        format!("set -a; . ./{}.env; set +a; cd main; {command}", route.name())
    }

    /// Runs a statement on the primary, and retries it until there is one.
    pub async fn sql(&self, statement: &str) -> Result<String> {
        self.hosts.until(&Self::as_client(Route::Direct, &format!("psql -XAtqw \"$DATABASE_CONNINFO\" -c \"{statement}\""))).await
    }

    /// Waits until two standbys stream and one of them is synchronous. Returns the primary's host.
    pub async fn eventually_healthy(&self) -> Result<u8> {
        let list = "quoratectl -c main/quoratectl.yml list";
        let script = format!(
            r#"rows=$({list}); [ $(grep -c streaming <<< "$rows") = 2 ]; grep -qE '(Sync|Quorum) Standby' <<< "$rows"
               grep -oP '^\| n\K\d+(?= .* Leader )' <<< "$rows""#
        );
        Ok(self.hosts.until(&script).await?.parse()?)
    }

    /// Starts `applications` with several workers each, and waits until all commit.
    pub async fn start(&mut self, applications: &[Application]) -> Result<()> {
        for &application in applications {
            self.launch(application, &WORKERS).await?;
        }
        self.eventually_committing().await
    }

    /// Stops all applications. Fails if the primary lacks a row whose commit one of them has seen.
    pub async fn stop(&mut self) -> Result<usize> {
        let mut acknowledged = BTreeSet::new();
        for running in std::mem::take(&mut self.running) {
            self.hosts.run_on(CLIENTS, &format!("kill -KILL $(cat {}/pid)", running.directory.display())).await?;
            let committed = running.attempts()?.into_iter().filter(|attempt| attempt.is_committed);
            acknowledged.extend(committed.map(|attempt| format!("{}|{}|{}", running.name, attempt.worker, attempt.number)));
        }
        let stored = BTreeSet::from_iter(self.sql("TABLE commits").await?.lines().map(str::to_owned));
        let lost = Vec::from_iter(acknowledged.difference(&stored));
        ensure!(lost.is_empty(), "these acknowledged rows are lost: {lost:?}");
        Ok(acknowledged.len())
    }

    /// Cuts the primary's power, waits until every worker commits again, and boots that host.
    pub async fn lose_primary(&self) -> Result<Vec<(Application, Impact)>> {
        let primary = self.eventually_healthy().await?;
        let impacts = self.impact_of(self.hosts.power_off(primary)).await?;
        self.hosts.power_on(primary).await?;
        Ok(impacts)
    }

    /// Switches over, and waits until every worker commits again.
    pub async fn switch_over(&self) -> Result<Vec<(Application, Impact)>> {
        self.eventually_healthy().await?;
        let switchover = "quoratectl -c main/quoratectl.yml switchover --force | grep Successfully";
        self.impact_of(async { self.hosts.run(switchover).await.map(drop) }).await
    }

    /// Has each of `applications` run a statement that is silent for this long. Fails unless its first attempt commits.
    pub async fn ensure_silence_is_tolerated(&mut self, applications: &[Application], silence: Duration) -> Result<()> {
        for &application in applications {
            self.launch(application, &[silence.as_secs_f64()]).await?;
        }
        for running in &self.running {
            let what = format!("{} ends a transaction", running.application);
            let first = poll::until(&what, silence + WAIT_TIMEOUT, async || running.attempts()?.into_iter().next().context(running.tail()));
            ensure!(first.await?.is_committed, "{} gave up a healthy statement:\n{}", running.application, running.tail());
        }
        self.stop().await.map(drop)
    }

    async fn impact_of(&self, event: impl Future<Output = Result<()>>) -> Result<Vec<(Application, Impact)>> {
        self.eventually_committing().await?;
        let began = now()?;
        event.await?;
        self.eventually_committing().await?;
        let impact = |running: &Running| Ok((running.application, log::impact_since(&running.attempts()?, running.workers, began)));
        self.running.iter().map(impact).collect()
    }

    /// Waits until every worker has made [`STEADY`] further commits.
    async fn eventually_committing(&self) -> Result<()> {
        let since = now()?;
        for running in &self.running {
            let what = format!("every worker of {} commits", running.application);
            poll::every(Duration::from_millis(500), &what, WAIT_TIMEOUT, async || {
                let attempts = running.attempts()?;
                let commits = |worker| log::commits_of(&attempts, worker).filter(|at| *at > since).count();
                ensure!((0..running.workers).all(|worker| commits(worker) >= STEADY), "{}", running.tail());
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// Gives the application its three files, as the manual says, and starts it.
    async fn launch(&mut self, application: Application, silences: &[f64]) -> Result<()> {
        self.started += 1;
        let (name, variables) = (self.started, format!("{}.env", application.route.name()));
        let copy = format!(
            "mkdir application{name}; cp -p main/ca.crt main/shop.pgpass {variables} application{name}; realpath application{name}"
        );
        let directory = PathBuf::from(self.hosts.run(&copy).await?);
        let command = application.install(&directory, self.prepares_statements)?;
        let arguments = String::from_iter(silences.iter().map(|seconds| format!(" {seconds}")));
        let script = format!(
            "cd {}; set -a; . ./{variables}; set +a; : > output; ({command} {name}{arguments}) >> output 2> errors < /dev/null & echo $! > pid",
            directory.display()
        );
        self.hosts.run_on(CLIENTS, &script).await?;
        self.running.push(Running { application, name, workers: silences.len(), directory });
        Ok(())
    }
}

impl Running {
    fn attempts(&self) -> Result<Vec<Attempt>> {
        Ok(log::parse(&String::from_utf8_lossy(&fs::read(self.directory.join("output"))?)))
    }

    /// The end of its output and of its errors.
    fn tail(&self) -> String {
        let tail = |file: &str| {
            let text = fs::read_to_string(self.directory.join(file)).unwrap_or_default();
            Vec::from_iter(text.lines().skip(text.lines().count().saturating_sub(15))).join("\n")
        };
        format!("{}\n{}", tail("output"), tail("errors"))
    }
}

fn now() -> Result<Duration> {
    Ok(SystemTime::UNIX_EPOCH.elapsed()?)
}
