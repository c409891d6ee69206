//! Sends the same requests to both agents. Status codes, texts and JSON bodies must match.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tests::poll;
use tests::{Agent, Cluster, Node, StoreKind};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// Read-only endpoints.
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

/// Requests that change nothing, or that the next request undoes. `OTHER` stands for a member that is not the leader.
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
async fn both_agents_return_identical_rest_responses(store: StoreKind) -> Result<()> {
    if super::skip_unless_both_agents()? {
        return Ok(());
    }
    let tags = serde_json::json!({"tags": {"zone": "north", "rank": 1}});
    // No client writes, so the WAL positions stay constant.
    let builder = Cluster::builder().store(store).agent_of(1, Agent::Patroni).local(&tags);
    let cluster = builder.start_with_first_as_leader().await?;
    let [leader, theirs, ours] = cluster.nodes() else { anyhow::bail!("three nodes were asked for") };
    leader.execute("CREATE TABLE something ()").await?;

    // Compares two replicas of one cluster. Their views change with each cycle, so only a persistent difference counts.
    let mut differences = String::new();
    for path in READING {
        for method in ["GET", "HEAD", "OPTIONS"] {
            let same = poll::until(&format!("the same from `{method} {path}`"), Duration::from_secs(20), async || {
                let (theirs, ours) = tokio::try_join!(send(theirs, method, path, None), send(ours, method, path, None))?;
                let (theirs, ours) = (theirs.comparable(true), ours.comparable(true));
                ensure!(theirs == ours, "\n--- Patroni\n{theirs}\n--- Quorate\n{ours}");
                Ok(())
            })
            .await;
            if let Err(error) = same {
                writeln!(differences, "{error:#}\n")?;
            }
        }
    }
    // Queries each agent as a leader that was promoted and has published its history.
    let mut responses = Vec::new();
    for (promotions, (from, to)) in (1..).zip([(leader, theirs), (theirs, leader)]) {
        ensure!(cluster.switchover(from, &from.name, Some(&to.name)).await?.status == 200);
        cluster.eventually_leads(to).await?;
        cluster.eventually_settled().await?;
        poll::until("the history shows the promotion", Duration::from_secs(60), async || {
            let history: Vec<Value> = serde_json::from_str(&send(to, "GET", "/history", None).await?.body)?;
            ensure!(history.len() == promotions, "{history:?}");
            Ok(())
        })
        .await?;
        // The former leader starts streaming before it updates its member key.
        poll::until("every member has published its timeline", Duration::from_secs(60), async || {
            let listed: Value = serde_json::from_str(&send(to, "GET", "/cluster", None).await?.body)?;
            let members = listed["members"].as_array().context("no members")?;
            ensure!(members.iter().all(|member| member["timeline"].is_number()), "{listed}");
            Ok(())
        })
        .await?;
        responses.push(collect_responses(to, &ours.name).await?);
    }
    let [by_theirs, by_ours] = responses.as_slice() else { anyhow::bail!("two leaders were asked") };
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

/// Sends every request to `leader`. Returns the responses, keyed by request.
async fn collect_responses(leader: &Node, other: &str) -> Result<BTreeMap<String, String>> {
    let mut responses = BTreeMap::new();
    for path in READING {
        for method in ["GET", "HEAD", "OPTIONS"] {
            responses.insert(format!("{method} {path}"), send(leader, method, path, None).await?.comparable(false));
        }
    }
    for (number, (method, path, body)) in CHANGING.iter().enumerate() {
        let body = body.map(|body| body.replace("OTHER", other));
        let response = send(leader, method, path, body.as_deref()).await?;
        responses.insert(format!("{number}. {method} {path} {}", body.unwrap_or_default()), response.comparable(false));
    }
    Ok(responses)
}

/// An unprocessed HTTP response.
struct Response {
    status: String,
    content_type: String,
    body: String,
}

/// Sends an HTTP/1.0 request, so that both agents close the connection after the response.
async fn send(node: &Node, method: &str, path: &str, body: Option<&str>) -> Result<Response> {
    let length = body.map(|body| format!("Content-Length: {}\r\n", body.len())).unwrap_or_default();
    let request = format!("{method} {path} HTTP/1.0\r\n{length}\r\n{}", body.unwrap_or_default());
    let exchange = async {
        let mut stream = TcpStream::connect(node.rest).await?;
        stream.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        Ok::<_, std::io::Error>(response)
    };
    let response = tokio::time::timeout(Duration::from_secs(20), exchange).await;
    let response = response.with_context(|| format!("{} does not answer {request:?}", node.name))??;
    let (head, body) = response.split_once("\r\n\r\n").with_context(|| format!("{} answers {request:?} with {response:?}", node.name))?;
    let header = |line: &str| Some(line.split_once(':').filter(|(name, _)| name.eq_ignore_ascii_case("content-type"))?.1.trim().to_owned());
    Ok(Response {
        status: head.split(' ').nth(1).unwrap_or_default().to_owned(),
        content_type: head.lines().find_map(header).unwrap_or_default(),
        body: body.to_owned(),
    })
}

impl Response {
    /// The comparable part of the response. JSON values are included only if both responses are from the same moment.
    fn comparable(&self, same_moment: bool) -> String {
        let body = match self.content_type.as_str() {
            // Error pages are meant for humans. Tools use only the status code.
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

/// Renders JSON with sorted keys. Strings and numbers that are specific to a node or a moment are reduced to their type.
fn shape(value: &Value, values: bool) -> String {
    match value {
        Value::Object(fields) => {
            // An object with a `patroni` field is the status of one node. All nodes agree on the other objects.
            let values = values && !fields.contains_key("patroni");
            let fields: BTreeMap<&String, &Value> = fields.iter().filter(|(key, _)| *key != "quorate").collect();
            let fields: Vec<String> = fields.into_iter().map(|(key, value)| format!("{key}: {}", shape(value, values))).collect();
            format!("{{{}}}", fields.join(", "))
        }
        Value::Array(items) if values => format!("[{}]", items.iter().map(|item| shape(item, true)).collect::<Vec<_>>().join(", ")),
        // The number and the order of the items vary over time.
        Value::Array(items) => format!("{:?}", items.iter().map(|item| shape(item, false)).collect::<BTreeSet<_>>()),
        value if values => value.to_string(),
        Value::Null => "null".to_owned(),
        Value::Bool(value) => value.to_string(),
        Value::Number(_) => "number".to_owned(),
        Value::String(_) => "text".to_owned(),
    }
}
