//! Runs each command with both control tools at once. Read-only output, prompts and refusals must match byte for byte.

use std::fmt::Write;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;
use tests::poll;
use tests::process::Finished;
use tests::settings::Times;
use tests::{Agent, Cluster, StoreKind};

/// A command and the replies to its prompts. `LEADER`, `REPLICA` and `OTHER` stand for members, and `~` for a space in an argument.
type Call = (&'static str, &'static [&'static str]);

/// Read-only commands.
const READ_ONLY: &[Call] = &[
    ("list", &[]),
    ("list demo", &[]),
    ("list demo -e", &[]),
    ("list -t", &[]),
    ("list nosuch", &[]),
    ("list demo nosuch -f json", &[]),
    ("list -f json", &[]),
    ("list -f yaml", &[]),
    ("list -f yml -e", &[]),
    ("list -f tsv", &[]),
    ("list --format tsv --extended", &[]),
    ("topology", &[]),
    ("topology demo nosuch", &[]),
    ("history", &[]),
    ("history -f json", &[]),
    ("history -f yaml", &[]),
    ("history -f tsv", &[]),
    ("history nosuch", &[]),
    ("show-config", &[]),
    ("show-config nosuch", &[]),
    ("dsn", &[]),
    ("dsn -r replica", &[]),
    ("dsn -r standby-leader", &[]),
    ("dsn -m REPLICA", &[]),
    ("dsn -m nosuch", &[]),
    ("dsn -m REPLICA -r leader", &[]),
    ("version demo", &[]),
    ("version demo REPLICA", &[]),
    ("version nosuch", &[]),
    ("query -U postgres -d postgres -c SELECT~1~AS~one,~NULL~AS~nothing,~true~AS~yes,~'a'~AS~text", &[]),
    ("query -U postgres -d postgres -c SELECT~1~AS~one,~NULL~AS~nothing,~true~AS~yes,~'a'~AS~text --format json", &[]),
    ("query -U postgres -d postgres -c SELECT~1~AS~one,~NULL~AS~nothing,~true~AS~yes,~'a'~AS~text --format yaml", &[]),
    ("query -U postgres -d postgres -c SELECT~1~AS~one,~NULL~AS~nothing,~true~AS~yes,~'a'~AS~text --format pretty", &[]),
    (
        "query -U postgres -d postgres -c SELECT~1.5::float8,~2::float8,~1.50::numeric,~'2026-12-18~15:00:43.12+00'::timestamptz --delimiter ;",
        &[],
    ),
    ("query -U postgres -d postgres -c SELECT~pg_is_in_recovery() -r replica", &[]),
    ("query -U postgres -d postgres -c SELECT~pg_is_in_recovery() -m LEADER", &[]),
    ("query -U postgres -d postgres -c SELECT~pg_is_in_recovery() -m nosuch", &[]),
    ("query -U postgres -d postgres -c SELECT~pg_is_in_recovery() -r standby-leader", &[]),
    ("query -U postgres -d postgres -c SELECT~nonsense", &[]),
    ("query -U postgres -d postgres -c SELEC", &[]),
    ("query -U postgres -d postgres", &[]),
    ("query -c SELECT~1 -f /dev/null", &[]),
    ("query -c SELECT~1 -r leader -m LEADER", &[]),
];

/// Commands that change nothing, because a prompt is declined or gets an invalid reply, or because they are invalid or have no effect.
const REFUSING: &[Call] = &[
    ("switchover", &["", "", "", "n"]),
    ("switchover demo", &["", "REPLICA", "2040-01-01T00:00:00+00:00", ""]),
    ("switchover", &["nosuch"]),
    ("switchover", &["", "LEADER"]),
    ("switchover", &["", "nosuch"]),
    ("switchover", &["", "", "yesterdayish"]),
    ("switchover", &[""]),
    ("switchover --leader REPLICA --force", &[]),
    ("switchover --primary LEADER --candidate nosuch --force", &[]),
    ("switchover --candidate LEADER --force", &[]),
    ("switchover nosuch --force", &[]),
    ("failover", &["REPLICA", "what", "n"]),
    ("failover", &[""]),
    ("failover --force", &[]),
    ("failover --candidate LEADER --force", &[]),
    ("restart demo", &["", "n"]),
    ("restart demo REPLICA", &["2040-01-01T00:00:00+00:00", "n"]),
    ("restart demo REPLICA --pending", &["2040-01-01T00:00:00+00:00", "n"]),
    ("restart demo --pending --force", &[]),
    ("restart demo nosuch --force", &[]),
    ("restart demo LEADER -r replica --force", &[]),
    ("restart demo REPLICA --force --pg-version nonsense", &[]),
    ("restart demo REPLICA --force --pg-version 9.6", &[]),
    ("restart nosuch --force", &[]),
    ("reload demo REPLICA", &["n"]),
    ("reload demo nosuch --force", &[]),
    ("reload demo LEADER --force", &[]),
    ("reinit demo", &["nosuch"]),
    ("reinit demo REPLICA", &["n"]),
    ("reinit demo --force", &[]),
    ("reinit demo LEADER --force", &[]),
    ("flush demo switchover", &[]),
    ("flush demo REPLICA restart --force", &[]),
    ("flush demo REPLICA restart", &["n"]),
    ("resume", &[]),
    ("remove demo", &["nosuch"]),
    ("remove demo", &["demo", "yes"]),
    ("remove demo", &["demo", "Yes I am aware", "REPLICA"]),
    ("edit-config -s ttl=20 --force", &[]),
    ("edit-config -s ttl=20 -q", &[]),
    ("edit-config -s ttl=31 -p work_mem=9MB -p log_min_messages=off -s postgresql.parameters.max_connections=null", &["n"]),
    ("edit-config -s nonsense --force", &[]),
    ("edit-config --apply -", &["maximum_lag_on_failover: 5"]),
    ("edit-config --replace -", &["a: {b: [1, 'x']}"]),
    ("edit-config nosuch -s ttl=20", &[]),
    ("demote-cluster --force", &[]),
    ("demote-cluster --host 192.0.2.1", &["n"]),
    ("demote-cluster nosuch --host 192.0.2.1", &[]),
    ("promote-cluster --force", &[]),
    ("nosuch", &[]),
    ("list --nosuch", &[]),
    ("list -f xml", &[]),
    ("list -w soon", &[]),
    ("list --group one", &[]),
    ("restart", &[]),
    ("remove", &[]),
    ("flush demo", &[]),
    ("flush demo LEADER nosuch", &[]),
    ("reload demo -r boss", &[]),
    ("history demo nosuch", &[]),
    ("failover --candidate", &[]),
];

/// Returns a symlink named `patronictl` that points to `quoratectl`.
fn under_patronis_name(cluster: &Cluster) -> Result<PathBuf> {
    let name = cluster.sandbox().make("bin/as-patroni")?.join("patronictl");
    symlink(cluster.control_tool_of(Agent::Quorate)?, &name)?;
    Ok(name)
}

/// `quoratectl` is invoked under the name `patronictl`.
/// Must hold: `query`, T4-2
#[scenario(extended(etcd, consul))]
async fn read_only_commands_match_patronictl(store: StoreKind) -> Result<()> {
    compare(store, READ_ONLY).await
}

/// `quoratectl` is invoked under the name `patronictl`.
#[scenario(extended(etcd))]
async fn prompts_and_refusals_match_patronictl(store: StoreKind) -> Result<()> {
    compare(store, REFUSING).await
}

async fn compare(store: StoreKind, calls: &[Call]) -> Result<()> {
    if super::skip_unless_both_agents()? {
        return Ok(());
    }
    let tags = json!({"tags": {"nosync": true, "clonefrom": true}});
    // No client writes, so the WAL positions stay constant.
    // Some of the commands set `ttl` to its current value.
    let times = Times { retry_timeout: Duration::from_secs(9), ..Times::low(Agent::Patroni) };
    let builder = Cluster::builder().store(store).times(times).agent_of(1, Agent::Patroni).local_of(2, tags);
    let cluster = builder.start_with_first_as_leader().await?;
    let [leader, replica, other] = cluster.nodes() else { anyhow::bail!("three nodes were asked for") };
    ensure!(cluster.switchover(leader, &leader.name, Some(&replica.name)).await?.status == 200);
    cluster.eventually_leads(replica).await?;
    cluster.eventually_settled().await?;
    ensure!(cluster.switchover(replica, &replica.name, Some(&leader.name)).await?.status == 200);
    cluster.eventually_leads(leader).await?;
    cluster.patch_config(&json!({"postgresql": {"parameters": {"max_connections": 55}}})).await?;

    let (theirs, ours) = (cluster.control_tool_of(Agent::Patroni)?, under_patronis_name(&cluster)?);
    let file = leader.file();
    let mut differences = String::new();
    for (call, answers) in calls {
        let named = |text: &str| text.replace("LEADER", &leader.name).replace("REPLICA", &replica.name).replace("OTHER", &other.name);
        let arguments: Vec<String> = call.split(' ').map(|word| named(word).replace('~', " ")).collect();
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        let answers: Vec<String> = answers.iter().map(|answer| named(answer)).collect();
        let answers: Vec<&str> = answers.iter().map(String::as_str).collect();
        let run = async |tool: &Path| Ok::<_, anyhow::Error>(transcript(&cluster.run_with_input(tool, &file, &arguments, &answers).await?));
        // Positions and states can change between the two tools' reads, so only a persistent difference counts.
        let same = poll::until(&format!("the same from `{call}`"), Duration::from_secs(30), async || {
            let (theirs, ours) = tokio::try_join!(run(&theirs), run(&ours))?;
            ensure!(theirs == ours, "\n--- Patroni's\n{theirs}\n--- ours\n{ours}");
            Ok(())
        })
        .await;
        if let Err(error) = same {
            writeln!(differences, "{error:#}\n")?;
        }
    }
    ensure!(differences.is_empty(), "{differences}");
    cluster.finish_unchecked();
    Ok(())
}

/// A tool's output and exit code, with the time of day masked.
fn transcript(finished: &Finished) -> String {
    let Finished { code, stdout, stderr } = finished;
    let stderr = super::without_time_note(stderr);
    without_time(&format!("{stdout}--- stderr\n{stderr}--- exit {code:?}"))
}

/// Zeroes the time of day in every timestamp of the form `2026-12-18 15:00:43.12345`.
fn without_time(text: &str) -> String {
    const DATE: &str = "dddd-dd-dd";
    let fits = |at: &[u8]| {
        at.len() > DATE.len()
            && at.iter().zip(DATE.bytes()).all(|(byte, form)| if form == b'd' { byte.is_ascii_digit() } else { *byte == form })
    };
    let mut bytes = text.as_bytes().to_vec();
    let mut index = 0;
    while index < bytes.len() {
        if fits(&bytes[index..]) {
            index += DATE.len() + 1;
            while let Some(byte) = bytes.get_mut(index).filter(|byte| byte.is_ascii_digit() || matches!(byte, b':' | b'.')) {
                if byte.is_ascii_digit() {
                    *byte = b'0';
                }
                index += 1;
            }
        } else {
            index += 1;
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[scenario(ci, no_cluster)]
fn only_the_time_of_day_is_masked() {
    assert_eq!(without_time("at 2026-12-18 15:01:43.12345, 0/4000060"), "at 2026-12-18 00:00:00.00000, 0/4000060");
    assert_eq!(without_time("2026-12-18"), "2026-12-18");
}
