//! The same request to both agents: codes, texts and JSON have to be the same.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tests::poll;
use tests::{Agent, Cluster, Node, StoreKind};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// What only looks.
const READING: &[&str] = &[
    "/",
    "/primary",
    "/master",
    "/read-write",
    "/leader",
    "/standby-leader",
    "/standby_leader",
    "/replica",
    "/read-only",
    "/health",
    "/sync",
    "/synchronous",
    "/quorum",
    "/async",
    "/asynchronous",
    "/read-only-sync",
    "/read-only-synchronous",
    "/read-only-quorum",
    "/foo/primary",
    "/replica?lag=100MB",
    "/replica?lag=abc",
    "/replica?tag_zone=north",
    "/replica?tag_zone=south",
    "/replica?tag_rank=1&tag_zone=north",
    "/primary?tag_zone=south",
    "/health?tag_no=1",
    "/nosuch",
    "/liveness",
    "/readiness",
    "/readiness?lag=100MB&mode=write",
    "/patroni",
    "/cluster",
    "/cluster/x",
    "/history",
    "/config",
    "/failsafe",
    "/metrics",
];

/// What changes nothing, or is undone by the next one. `OTHER` stands for somebody who does not lead.
const CHANGING: &[(&str, &str, Option<&str>)] = &[
    ("POST", "/nosuch", None),
    ("PUT", "/switchover", Some("{}")),
    ("DELETE", "/config", None),
    ("PATCH", "/config", None),
    ("PATCH", "/config", Some("{}")),
    ("PATCH", "/config", Some("[1]")),
    ("PATCH", "/config", Some("{\"nosuch\": null}")),
    ("POST", "/failsafe", Some("{\"name\": \"x\"}")),
    ("POST", "/sigterm", None),
    ("POST", "/reload", None),
    ("POST", "/failover", None),
    ("POST", "/failover", Some("{\"foo\": \"bar\"}")),
    ("POST", "/failover", Some("{\"candidate\": \"OTHER\", \"scheduled_at\": \"x\"}")),
    ("POST", "/failover", Some("{\"candidate\": \"nobody\"}")),
    ("POST", "/switchover", Some("nonsense")),
    ("POST", "/switchover", Some("{\"candidate\": \"OTHER\"}")),
    ("POST", "/switchover", Some("{\"leader\": \"OTHER\", \"candidate\": \"OTHER\"}")),
    ("POST", "/switchover", Some("{\"leader\": \"OTHER\"}")),
    ("POST", "/switchover", Some("{\"leader\": \"OTHER\", \"scheduled_at\": \"soon\"}")),
    ("POST", "/switchover", Some("{\"leader\": \"OTHER\", \"scheduled_at\": \"2040-01-01T00:00\"}")),
    ("POST", "/switchover", Some("{\"leader\": \"OTHER\", \"scheduled_at\": \"2020-01-01T00:00Z\"}")),
    ("DELETE", "/switchover", None),
    ("POST", "/switchover", Some("{\"leader\": \"OTHER\", \"scheduled_at\": \"2040-01-01T00:00Z\"}")),
    ("DELETE", "/switchover", None),
    ("POST", "/restart", Some("{\"role\": \"boss\"}")),
    ("POST", "/restart", Some("{\"postgres_version\": \"10\"}")),
    ("POST", "/restart", Some("{\"postgres_version\": \"9.5.3\"}")),
    ("POST", "/restart", Some("{\"timeout\": \"-1\"}")),
    ("POST", "/restart", Some("{\"force\": true}")),
    ("POST", "/restart", Some("{\"restart_pending\": true}")),
    ("POST", "/restart", Some("{\"schedule\": \"2020-01-01T00:00Z\"}")),
    ("DELETE", "/restart", None),
    ("POST", "/restart", Some("{\"schedule\": \"2040-01-01T00:00+02:00\"}")),
    ("POST", "/restart", Some("{\"schedule\": \"2040-01-01T00:00+02:00\"}")),
    ("DELETE", "/restart", None),
];

/// Must hold: R4-1, R4-2, R6-1, R6-2, R6-6
#[scenario(extended(etcd, consul))]
async fn either_agent_gives_the_same_answer_to_every_request(store: StoreKind) -> Result<()> {
    if super::is_impossible()? {
        return Ok(());
    }
    let tags = serde_json::json!({"tags": {"zone": "north", "rank": 1}});
    // Nobody writes: positions stand still.
    let builder = Cluster::builder().store(store).agent_of(1, Agent::Patroni).local(&tags);
    let cluster = builder.start_led_by_the_first().await?;
    let [leader, theirs, ours] = cluster.nodes() else { anyhow::bail!("three nodes were asked for") };
    leader.execute("CREATE TABLE something ()").await?;

    // Two replicas of one cluster. What they know comes and goes with their cycles: only what stays different is a difference.
    let mut differences = String::new();
    for path in READING {
        for method in ["GET", "HEAD", "OPTIONS"] {
            let same = poll::until(&format!("the same from `{method} {path}`"), Duration::from_secs(20), async || {
                let (theirs, ours) = tokio::try_join!(ask(theirs, method, path, None), ask(ours, method, path, None))?;
                let (theirs, ours) = (theirs.told(true), ours.told(true));
                ensure!(theirs == ours, "\n--- Patroni\n{theirs}\n--- Quorate\n{ours}");
                Ok(())
            })
            .await;
            if let Err(error) = same {
                writeln!(differences, "{error:#}\n")?;
            }
        }
    }
    // Each agent answers as a leader that was promoted and has published its history.
    let mut answers = Vec::new();
    for (promotions, (from, to)) in (1..).zip([(leader, theirs), (theirs, leader)]) {
        ensure!(cluster.switchover(from, &from.name, Some(&to.name)).await?.status == 200);
        cluster.eventually_leads(to).await?;
        cluster.eventually_settled().await?;
        poll::until("the history shows the promotion", Duration::from_secs(60), async || {
            let history: Vec<Value> = serde_json::from_str(&ask(to, "GET", "/history", None).await?.body)?;
            ensure!(history.len() == promotions, "{history:?}");
            Ok(())
        })
        .await?;
        // The former leader streams before its member key says so.
        poll::until("every member has published its timeline", Duration::from_secs(60), async || {
            let listed: Value = serde_json::from_str(&ask(to, "GET", "/cluster", None).await?.body)?;
            let members = listed["members"].as_array().context("no members")?;
            ensure!(members.iter().all(|member| member["timeline"].is_number()), "{listed}");
            Ok(())
        })
        .await?;
        answers.push(everything(to, &ours.name).await?);
    }
    let [by_theirs, by_ours] = answers.as_slice() else { anyhow::bail!("two leaders were asked") };
    for (request, ours) in by_ours {
        let theirs = by_theirs.get(request).context("the same requests")?;
        if theirs != ours {
            writeln!(differences, "{request} of a leader\n--- Patroni\n{theirs}\n--- Quorate\n{ours}\n")?;
        }
    }
    ensure!(differences.is_empty(), "{differences}");
    cluster.finish_unchecked();
    Ok(())
}

/// The answers of a leader to every request, by the request.
async fn everything(leader: &Node, other: &str) -> Result<BTreeMap<String, String>> {
    let mut told = BTreeMap::new();
    for path in READING {
        for method in ["GET", "HEAD", "OPTIONS"] {
            told.insert(format!("{method} {path}"), ask(leader, method, path, None).await?.told(false));
        }
    }
    for (number, (method, path, body)) in CHANGING.iter().enumerate() {
        let body = body.map(|body| body.replace("OTHER", other));
        let answer = ask(leader, method, path, body.as_deref()).await?;
        told.insert(format!("{number}. {method} {path} {}", body.unwrap_or_default()), answer.told(false));
    }
    Ok(told)
}

/// An answer as it came.
struct Answer {
    status: String,
    content_type: String,
    body: String,
}

/// Asks as the oldest clients do: both agents hang up after the answer.
async fn ask(node: &Node, method: &str, path: &str, body: Option<&str>) -> Result<Answer> {
    let length = body.map(|body| format!("Content-Length: {}\r\n", body.len())).unwrap_or_default();
    let request = format!("{method} {path} HTTP/1.0\r\n{length}\r\n{}", body.unwrap_or_default());
    let exchange = async {
        let mut stream = TcpStream::connect(node.rest).await?;
        stream.write_all(request.as_bytes()).await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        Ok::<_, std::io::Error>(answer)
    };
    let answer = tokio::time::timeout(Duration::from_secs(20), exchange).await;
    let answer = answer.with_context(|| format!("{} does not answer {request:?}", node.name))??;
    let (head, body) = answer.split_once("\r\n\r\n").with_context(|| format!("{} answers {request:?} with {answer:?}", node.name))?;
    let header = |line: &str| Some(line.split_once(':').filter(|(name, _)| name.eq_ignore_ascii_case("content-type"))?.1.trim().to_owned());
    Ok(Answer {
        status: head.split(' ').nth(1).unwrap_or_default().to_owned(),
        content_type: head.lines().find_map(header).unwrap_or_default(),
        body: body.to_owned(),
    })
}

impl Answer {
    /// What can be compared. Values of JSON are the same only at the same moment.
    fn told(&self, same_moment: bool) -> String {
        let body = match self.content_type.as_str() {
            // What people read; tools know it by its code.
            "text/html;charset=utf-8" => String::new(),
            "application/json" => match serde_json::from_str(&self.body) {
                Ok(value) => shape(&value, same_moment),
                Err(error) => format!("{error} in {}", self.body),
            },
            "text/plain" => {
                let of_patroni = self.body.lines().take_while(|line| !line.contains(" quorate_"));
                // These come from Patroni's main branch; 4.1 lacks them.
                let newer = ["patroni_failsafe_mode_enabled", "patroni_failsafe_member", "patroni_failover_priority"];
                let of_patroni = of_patroni.filter(|line| !newer.iter().any(|name| line.contains(name)));
                of_patroni.filter(|line| line.starts_with('#')).collect::<Vec<_>>().join("\n")
            }
            _ => self.body.clone(),
        };
        format!("{} {}\n{body}", self.status, self.content_type)
    }
}

/// JSON with its keys in order; of what belongs to one node or moment there is only the type.
fn shape(value: &Value, values: bool) -> String {
    match value {
        Value::Object(fields) => {
            // The status of one node, or an object that all nodes know.
            let values = values && !fields.contains_key("patroni");
            let fields: BTreeMap<&String, &Value> = fields.iter().filter(|(key, _)| *key != "quorate").collect();
            let fields: Vec<String> = fields.into_iter().map(|(key, value)| format!("{key}: {}", shape(value, values))).collect();
            format!("{{{}}}", fields.join(", "))
        }
        Value::Array(items) if values => format!("[{}]", items.iter().map(|item| shape(item, true)).collect::<Vec<_>>().join(", ")),
        // How many there are, and in which order, belongs to the moment.
        Value::Array(items) => format!("{:?}", items.iter().map(|item| shape(item, false)).collect::<BTreeSet<_>>()),
        value if values => value.to_string(),
        Value::Null => "null".to_owned(),
        Value::Bool(value) => value.to_string(),
        Value::Number(_) => "number".to_owned(),
        Value::String(_) => "text".to_owned(),
    }
}
