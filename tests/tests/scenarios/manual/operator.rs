//! Runs the manual's commands on the tutorial's cluster.

use anyhow::{Context as _, Result, bail};
use tests::hosts::Hosts;
use tests::manual::{Block, Page};
use tests::postgres;

/// The hosts of the tutorial's nodes. Node `n1` runs on host 1.
pub(super) const NODES: [u8; 3] = [1, 2, 3];

/// The restore target in the manual's examples.
const EXAMPLE_TIME: &str = "2027-01-15 14:30:00+01";

/// Keeps exported variables from one script to the next, as in a single shell session.
const SESSION: &str = "[ ! -e session ] || . ./session; trap 'export -p > session' EXIT";

/// Adds `--force` to the commands that ask several questions.
const FORCE: &str = r#"quoratectl() { case $1 in restart | flush) set -- "$@" --force ;; esac; command quoratectl "$@"; }"#;

/// A reader of the manual, at the administrator's machine.
pub(super) struct Operator {
    pub(super) hosts: Hosts,
    /// The directory of the administrator's shell.
    directory: String,
    bin_dir: String,
    restore_target: String,
}

impl Operator {
    /// Creates the tutorial's cluster on the first three of `hosts`.
    pub(super) async fn with_cluster(hosts: Hosts) -> Result<Self> {
        Self::following(hosts, &mut Page::open("tutorial/three-hosts.md")?).await
    }

    /// Like [`Operator::with_cluster`], and takes the blocks from `tutorial`.
    pub(super) async fn following(hosts: Hosts, tutorial: &mut Page) -> Result<Self> {
        let directory = hosts.run("pwd").await?;
        let bin_dir = postgres::bin_dir()?.display().to_string();
        let operator = Self { hosts, directory, bin_dir, restore_target: String::new() };
        operator.follow(&tutorial.take("Create the cluster")?).await?;
        operator.follow(&tutorial.take("Set up your shell")?).await?;
        operator.eventually_sound().await?;
        Ok(operator)
    }

    /// Replaces the manual's networks, directories and restore target. The hosts of the second site are 11 to 13.
    pub(super) fn localize(&self, text: &str) -> String {
        text.replace("10.0.0.", self.hosts.address(1).trim_end_matches('1'))
            .replace("10.9.0.", &self.hosts.address(1))
            .replace("/usr/lib/postgresql/15/bin", &self.bin_dir)
            .replace("/srv/backup", &format!("{}/repository", self.directory))
            .replace("/etc/prometheus", &format!("{}/prometheus", self.directory))
            .replace("/usr/share/quorate", concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging"))
            .replace(EXAMPLE_TIME, &self.restore_target)
    }

    /// Runs a block where its first line says, and returns its output. It confirms the plan of `quorate deploy`.
    pub(super) async fn follow(&self, block: &Block) -> Result<String> {
        self.follow_answering(block, if block.text.contains("quorate deploy") { "y" } else { "" }).await
    }

    /// Like [`Operator::follow`], and types `answer` at every prompt.
    pub(super) async fn follow_answering(&self, block: &Block, answer: &str) -> Result<String> {
        let text = self.localize(&block.text);
        self.run_where_it_says(&text, &format!("exec < <(yes '{answer}')")).await
    }

    /// Like [`Operator::follow`], and accepts the default at every prompt of `quoratectl restart` and `quoratectl flush`.
    pub(super) async fn follow_without_prompts(&self, block: &Block) -> Result<String> {
        self.run_where_it_says(&self.localize(&block.text), FORCE).await
    }

    /// A first line such as `# On n1, as root` names the hosts and the user. Without one, the administrator runs the commands.
    async fn run_where_it_says(&self, commands: &str, prelude: &str) -> Result<String> {
        let script = format!("{prelude}\n{commands}");
        let Some(place) = commands.lines().next().and_then(|line| line.strip_prefix("# On ")) else {
            return self.run(&script).await;
        };
        let (nodes, user) = place.split_once(", as ").with_context(|| format!("{place:?} names no user"))?;
        let user = user.split(',').next().unwrap_or(user);
        let hosts = match nodes.strip_prefix('n') {
            Some("1 and n2") => vec![1, 2],
            Some(number) => vec![number.parse()?],
            None if nodes == "every node" => NODES.to_vec(),
            None => bail!("{place:?} names no node"),
        };
        let mut output = String::new();
        for host in hosts {
            let own = script.replace("/quorate-main/n1/", &format!("/quorate-main/n{host}/"));
            output += &self.hosts.shell_on(host, user)?.arguments([&own]).run().await?.success().context(own)?;
        }
        Ok(output)
    }

    /// Writes an example of the manual to a file of the administrator's.
    pub(super) async fn write(&self, file: &str, block: &Block) -> Result<()> {
        self.run(&format!("mkdir -p $(dirname {file}); cat > {file} <<'END'\n{}END", self.localize(&block.text))).await.map(drop)
    }

    /// Runs a script in the administrator's session.
    pub(super) async fn run(&self, script: &str) -> Result<String> {
        self.hosts.run(&format!("{SESSION}\n{script}")).await
    }

    /// Retries a script in the administrator's session until it succeeds.
    pub(super) async fn until(&self, script: &str) -> Result<String> {
        self.hosts.until(&format!("{SESSION}\n{script}")).await
    }

    /// Runs a statement in the database `app`, and retries it until there is a primary.
    pub(super) async fn sql(&self, statement: &str) -> Result<String> {
        self.until(&format!("psql -XAtqw -v ON_ERROR_STOP=1 \"$DSN dbname=app\" -c \"{statement}\"")).await
    }

    /// Makes the present the target of the restores that follow.
    pub(super) async fn set_restore_target(&mut self) -> Result<()> {
        self.restore_target = self.sql("SELECT clock_timestamp()").await?;
        Ok(())
    }

    /// Waits until the archive has every commit so far.
    pub(super) async fn eventually_archived(&self) -> Result<()> {
        let segment = self.sql("SELECT pg_walfile_name(pg_switch_wal())").await?;
        self.until(&self.localize(&format!("find /srv/backup/archive -name '{segment}-*' ! -name '*.tmp' | grep ."))).await.map(drop)
    }

    /// Waits until two standbys stream and the check has no warning.
    pub(super) async fn eventually_sound(&self) -> Result<String> {
        self.until("[ $(quoratectl list | grep -c streaming) = 2 ]; quoratectl check").await
    }

    /// Waits until a row of `quoratectl list` shows this role for the node on `host`.
    pub(super) async fn eventually_has_role(&self, host: u8, role: &str) -> Result<()> {
        self.until(&format!("quoratectl list | grep '^| n{host} .*| {role} '")).await.map(drop)
    }

    /// Moves the primary to the host `leader`.
    pub(super) async fn switch_over_to(&self, leader: u8) -> Result<()> {
        self.until(&format!(
            "quoratectl list | grep '^| n{leader} .* Leader' || {{ quoratectl switchover --candidate n{leader} --force; false; }}"
        ))
        .await?;
        self.until("[ $(quoratectl list | grep -c 'Quorum Standby') = 2 ]").await?;
        self.eventually_sound().await.map(drop)
    }
}
