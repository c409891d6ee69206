//! Scheduled backups, with a fake backup command that records its runs, and hangs or fails while a flag file exists.

use std::fs;
use std::path::PathBuf;

use agent::control::{BackupReason, Client, ErrorKind, Report, Severity, Switchover};
use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::{Cluster, Loss, StoreKind};

const TOOL: &str = r#"cd "$1"
echo "$$ $PGPORT" >> runs
psql -Xw -c 'SELECT 1' > /dev/null
while [ -e hang ]; do echo copying; sleep 0.2; done
[ ! -e fail ] || { echo "ERROR: no space left for $PGPASSWORD"; exit 28; }
"#;

struct Fixture {
    cluster: Cluster,
    client: Client,
    directory: PathBuf,
}

impl Fixture {
    /// Starts the cluster, and waits for its first backup.
    async fn start(store: StoreKind) -> Result<Self> {
        let cluster = Cluster::builder().store(store).members(2).long_ttl().assemble().await?;
        let directory = cluster.sandbox().make("tool")?;
        let psql = tests::postgres::bin_dir()?.join("psql");
        fs::write(directory.join("tool"), TOOL.replace("psql", &psql.to_string_lossy()))?;
        let command = format!("sh -e {0}/tool {0}", directory.display());
        for node in cluster.nodes() {
            node.change_file(|file| file["quorate"]["backup_command"] = command.clone().into())?;
        }
        cluster.start_all()?;
        cluster.eventually_settled().await?;
        let client = Client::from_file(cluster.nodes()[0].file()).await?.with_timeout(WAIT_TIMEOUT);
        let fixture = Self { cluster, client, directory };
        fixture.until_last_backup_is(BackupReason::First).await?;
        Ok(fixture)
    }

    /// The process ID of each run.
    fn runs(&self) -> Vec<String> {
        let text = fs::read_to_string(self.directory.join("runs")).unwrap_or_default();
        text.lines().filter_map(|line| Some(line.split_once(' ')?.0.to_owned())).collect()
    }

    async fn until_runs(&self, count: usize) -> Result<String> {
        poll::until("the command runs", WAIT_TIMEOUT, async || self.runs().get(count - 1).cloned().context("too few runs")).await
    }

    async fn until_report(&self, what: &str, holds: impl Fn(&Report) -> bool) -> Result<Report> {
        poll::until(what, WAIT_TIMEOUT, async || {
            let report = self.client.check().await;
            ensure!(holds(&report), "{report:?}");
            Ok(report)
        })
        .await
    }

    async fn until_last_backup_is(&self, reason: BackupReason) -> Result<Report> {
        self.until_report("the backup succeeds", |report| report.last_backup.as_ref().is_some_and(|last| last.reason == reason)).await
    }

    fn set(&self, switch: &str, is_on: bool) -> Result<()> {
        let path = self.directory.join(switch);
        Ok(if is_on { fs::write(path, "") } else { fs::remove_file(path) }?)
    }
}

fn has_finding(report: &Report, code: &str) -> bool {
    report.findings.iter().any(|finding| finding.code == code && finding.severity == Severity::Warning)
}

async fn until_killed(pid: &str) -> Result<()> {
    poll::until("the command is gone", WAIT_TIMEOUT, async || {
        ensure!(fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default().is_empty(), "it runs");
        Ok(())
    })
    .await
}

/// The backup hangs throughout the switchover, so a switchover that waited for it would time out.
#[scenario(extended(raft), slow(raft))]
async fn hanging_backup_moves_with_the_primary(store: StoreKind) -> Result<()> {
    let mut fixture = Fixture::start(store).await?;
    fixture.cluster.begin_checking().await?;
    let (first, client) = (fixture.cluster.leader().await?, &fixture.client);
    let second = fixture.cluster.another(first)?;
    // Neither a change of leader nor a new configuration causes a backup.
    client.switchover(Switchover::to(&second.name)).await?;
    fixture.cluster.patch_config(&json!({"postgresql": {"parameters": {"work_mem": "5MB"}}})).await?;
    fixture.cluster.eventually_settled().await?;
    let last = fixture.until_last_backup_is(BackupReason::First).await?.last_backup;
    ensure!(last.is_some_and(|last| last.member == first.name) && fixture.runs().len() == 1, "{:?}", fixture.runs());

    fixture.set("hang", true)?;
    let (lines, progress) = tokio::sync::watch::channel(String::new());
    let disturb = async {
        let on_second = fixture.until_runs(2).await?;
        progress.clone().wait_for(|text| text.contains("copying")).await?;
        client.switchover(Switchover::to(&first.name)).await?;
        until_killed(&on_second).await?;

        let orphan = fixture.until_runs(3).await?;
        first.kill_agent().await?;
        first.start()?;
        until_killed(&orphan).await?;
        fixture.until_runs(4).await?;
        fixture.set("hang", false)
    };
    let request = async { anyhow::Ok(client.backup(|line| lines.send_modify(|text| text.push_str(line))).await?) };
    let (backup, ()) = tokio::try_join!(request, disturb)?;
    ensure!(backup.reason == BackupReason::Request && fixture.runs().len() == 4, "{backup:?} {:?}", fixture.runs());
    fixture.cluster.finish(Loss::None).await
}

/// A failed backup and an overdue backup are each reported as a finding and as a metric.
#[scenario(extended(etcd))]
async fn backup_findings_clear_after_a_successful_backup(store: StoreKind) -> Result<()> {
    let fixture = Fixture::start(store).await?;
    let (leader, client) = (fixture.cluster.leader().await?, &fixture.client);
    let metric = async |name: &str, value: u8| {
        poll::until(name, WAIT_TIMEOUT, async || {
            let text = fixture.cluster.another(leader)?.get("/metrics").await?.body;
            ensure!(text.lines().any(|line| line.starts_with(name) && line.ends_with(&format!(" {value}"))), "{text}");
            Ok(())
        })
        .await
    };

    fixture.set("fail", true)?;
    let failed = fixture.cluster.ctl(&["backup", &fixture.cluster.scope]).await?;
    ensure!(failed.code == Some(1) && failed.stderr.contains("code 28: ERROR: no space left for ***"), "{failed:?}");
    fixture.until_report("the failure is a finding", |report| has_finding(report, "backup.failed")).await?;
    metric("quorate_backup_failed", 1).await?;
    fixture.set("fail", false)?;

    fixture.set("hang", true)?;
    fixture.cluster.patch_config(&json!({"quorate": {"backup_timeout": 2}})).await?;
    poll::until("the limit applies", WAIT_TIMEOUT, async || {
        ensure!(fs::read_to_string(leader.data_dir.join("patroni.dynamic.json"))?.contains("backup_timeout"));
        Ok(())
    })
    .await?;
    let error = client.backup(|_| ()).await.err().context("the backup hangs")?;
    ensure!(error.kind == ErrorKind::Failed && error.message.contains("quorate.backup_timeout"), "{error:?}");
    until_killed(&fixture.until_runs(3).await?).await?;

    // Within `backup_timeout`, a slow backup only becomes overdue, and no second backup starts concurrently.
    fixture.cluster.patch_config(&json!({"quorate": {"backup_timeout": null, "backup_schedule": "* * * * *"}})).await?;
    fixture.until_runs(4).await?;
    metric("quorate_backup_overdue", 1).await?;
    fixture.until_report("the delay is a finding", |report| has_finding(report, "backup.overdue")).await?;
    fixture.cluster.patch_config(&json!({"quorate": {"backup_schedule": "0 0 29 2 *"}})).await?;
    poll::until("the schedule applies", WAIT_TIMEOUT, async || {
        ensure!(fs::read_to_string(leader.data_dir.join("patroni.dynamic.json"))?.contains("29 2"));
        Ok(())
    })
    .await?;
    fixture.set("hang", false)?;
    fixture.until_last_backup_is(BackupReason::Schedule).await?;
    fixture.until_report("no finding is left", |report| report.findings.iter().all(|finding| !finding.code.starts_with("backup."))).await?;
    ensure!(fixture.runs().len() == 4, "{:?}", fixture.runs());
    fixture.cluster.finish_unchecked();
    Ok(())
}
