//! Prometheus with the documented configuration, and the alert rules and the dashboard of `packaging/monitoring`.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use reqwest::Url;
use serde_json::{Value, json};
use tests::manual::Page;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::process::{Account, Program};
use tests::{Cluster, StoreKind};

use super::{installed_server, project_file, substitute, with_nodes_of, write};

const ALERTS: &str = "packaging/monitoring/alerts.yml";

#[scenario(extended, no_cluster)]
async fn alert_rules_pass_their_tests() -> Result<()> {
    let (rules, cases) = (project_file(ALERTS)?, project_file("packaging/monitoring/alerts.test.yml")?);
    let page = project_file("docs/how-to/monitor.md")?;
    for alert in rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")) {
        ensure!(cases.contains(&format!("alertname: {alert}\n")), "{alert} has no test");
        ensure!(page.contains(&format!("| `{alert}` |")), "{alert} is not documented");
    }
    let Some(promtool) = program("promtool") else { return Ok(()) };
    let (directory, account) = (tempfile::tempdir()?, Account::unprivileged()?);
    account.own(directory.path())?;
    account.write(&directory.path().join("alerts.yml"), &rules)?;
    account.write(&directory.path().join("alerts.test.yml"), &cases)?;
    Program::new(&promtool, directory.path(), &account).arguments(["test", "rules", "alerts.test.yml"]).run().await?.success()?;
    Ok(())
}

/// Must hold: D1
#[scenario(extended(etcd))]
async fn prometheus_scrapes_metrics_and_raises_no_leader_alert(store: StoreKind) -> Result<()> {
    let Some((server, promtool)) = programs() else { return Ok(()) };
    let cluster = Cluster::builder().store(store).members(1).start().await?;
    let node = cluster.leader().await?;
    let prometheus = Prometheus::start(&cluster, &server, &promtool).await?;
    poll::until("Prometheus knows who leads", WAIT_TIMEOUT, async || {
        let found = prometheus.query("patroni_primary").await?;
        let leader = &found[0];
        ensure!(leader["metric"]["name"] == node.name.as_str() && leader["value"][1] == "1", "{found}");
        Ok(())
    })
    .await?;
    prometheus.eventually_raises_only(&["NoEligibleSuccessor"]).await?;

    cluster.store.signal_all(Signal::SIGSTOP)?;
    poll::until("NoLeader is raised", WAIT_TIMEOUT, async || {
        let found = prometheus.query(r#"ALERTS{alertname="NoLeader"}"#).await?;
        ensure!(found[0]["metric"]["scope"] == cluster.scope.as_str(), "{found}");
        Ok(())
    })
    .await?;
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended(raft))]
async fn dashboard_has_data_and_faults_raise_alerts(store: StoreKind) -> Result<()> {
    let Some((server, promtool)) = programs() else { return Ok(()) };
    let cluster = Cluster::builder().store(store).long_ttl().start().await?;
    let prometheus = Prometheus::start(&cluster, &server, &promtool).await?;
    // The takeover duration metrics have samples only after a leader change.
    let former = cluster.leader().await?;
    let response = cluster.switchover(former, &former.name, None).await?;
    ensure!(response.status == 200, "{response:?}");
    let leader = cluster.eventually_settled().await?;

    check_dashboard(&prometheus, &cluster.scope).await?;
    prometheus.eventually_raises_only(&[]).await?;

    cluster.patch_config(&json!({"quorate": {"lease_guard": "off"}})).await?;
    prometheus.eventually_raises_only(&["Unfenced"]).await?;
    cluster.patch_config(&json!({"pause": true})).await?;
    prometheus.eventually_raises_only(&["ForgottenPause"]).await?;
    cluster.patch_config(&json!({"pause": null, "quorate": {"lease_guard": null}})).await?;
    for replica in cluster.others(leader) {
        replica.change_file(|settings| settings["tags"] = json!({"nofailover": true}))?;
        replica.signal_agent(Signal::SIGHUP)?;
    }
    prometheus.eventually_raises_only(&["NoEligibleSuccessor"]).await?;
    cluster.finish_unchecked();
    Ok(())
}

/// Checks that the cluster selector offers `scope`, and that every query returns numbers with the labels that its legend uses.
async fn check_dashboard(prometheus: &Prometheus, scope: &str) -> Result<()> {
    let dashboard: Value = serde_json::from_str(&project_file("packaging/monitoring/dashboard.json")?)?;
    let selector = dashboard["templating"]["list"][1]["query"].as_str().unwrap_or_default();
    let arguments = selector.strip_prefix("label_values(").and_then(|rest| rest.strip_suffix(')')?.rsplit_once(", "));
    let (series, label) = arguments.with_context(|| format!("{selector:?} does not select a cluster"))?;
    poll::until("the dashboard offers the cluster", WAIT_TIMEOUT, async || {
        let offered = prometheus.get(&format!("label/{label}/values"), &[("match[]", series)]).await?;
        ensure!(offered == json!([scope]), "{offered}");
        Ok(())
    })
    .await?;

    for panel in dashboard["panels"].as_array().context("no panels")?.iter().filter(|panel| panel["type"] != "row") {
        for target in panel["targets"].as_array().with_context(|| format!("{} has no query", panel["title"]))? {
            let query = target["expr"].as_str().context("a query has no expression")?;
            let selected = query.matches(r#"{namespace="$namespace", scope="$scope""#).count();
            ensure!(selected > 0 && selected == query.matches('{').count(), "{query} ignores the selected cluster");
            // Grafana's variable is empty if no series has the label.
            let query = query.replace("$namespace", "").replace("$scope", scope).replace("$__rate_interval", "5s");
            // This cluster has no repository, so these queries need only be valid.
            if query.contains("quorate_backup_") {
                prometheus.query(&query).await?;
                continue;
            }
            let legend = target["legendFormat"].as_str().unwrap_or_default();
            let labels: Vec<&str> = legend.split("{{").filter_map(|part| Some(part.split_once("}}")?.0)).collect();
            poll::until(&format!("{} has data from {query}", panel["title"]), WAIT_TIMEOUT, async || {
                let found = prometheus.query(&query).await?;
                let samples = found.as_array().filter(|samples| !samples.is_empty()).context("no data")?;
                for sample in samples {
                    ensure!(sample["value"][1].as_str().unwrap_or_default().parse::<f64>()?.is_finite(), "{sample}");
                    ensure!(labels.iter().all(|label| sample["metric"].get(label).is_some()), "{sample} lacks a label of {legend}");
                }
                Ok(())
            })
            .await?;
        }
    }
    Ok(())
}

/// A server that scrapes the cluster every second.
struct Prometheus {
    address: SocketAddr,
    http: reqwest::Client,
}

impl Prometheus {
    /// Checks the configuration and the leader's metrics with `promtool`, and starts the server.
    async fn start(cluster: &Cluster, server: &Path, promtool: &Path) -> Result<Self> {
        let directory = cluster.sandbox().make("prometheus")?;
        let config = configure(cluster, &directory)?;
        let run = |path: &Path| Program::new(path, &directory, cluster.sandbox().account());
        run(promtool).arguments(["check".into(), "config".into(), config.clone().into_os_string()]).run().await?.success()?;
        check_names(&run(promtool), &directory, &cluster.leader().await?.get("/metrics").await?.body).await?;

        let address = cluster.sandbox().network().free(90, 9090)?;
        let options = [
            format!("--config.file={}", config.display()),
            format!("--storage.tsdb.path={}", directory.join("data").display()),
            format!("--web.listen-address={address}"),
        ];
        run(server).arguments(options).spawn(&directory.join("log"))?;
        Ok(Self { address, http: reqwest::Client::builder().no_proxy().timeout(Duration::from_secs(5)).build()? })
    }

    async fn get(&self, path: &str, parameters: &[(&str, &str)]) -> Result<Value> {
        let url = Url::parse_with_params(&format!("http://{}/api/v1/{path}", self.address), parameters)?;
        let mut response: Value = self.http.get(url).send().await?.json().await?;
        ensure!(response["status"] == "success", "{response}");
        Ok(response["data"].take())
    }

    async fn query(&self, query: &str) -> Result<Value> {
        Ok(self.get("query", &[("query", query)]).await?["result"].take())
    }

    /// Waits until every rule evaluates without an error and exactly these alerts are pending or firing.
    async fn eventually_raises_only(&self, expected: &[&str]) -> Result<()> {
        poll::until(&format!("the raised alerts are {expected:?}"), WAIT_TIMEOUT, async || {
            let rules = self.get("rules", &[]).await?;
            let rules = rules["groups"][0]["rules"].as_array().context("no alerts")?;
            ensure!(rules.iter().all(|rule| rule["health"] == "ok"), "{rules:?}");
            let raised = rules.iter().filter(|rule| rule["state"] != "inactive").filter_map(|rule| rule["name"].as_str());
            // One slow renewal on a busy machine raises `LowLeaseMargin` for five minutes. The check runs only once a minute.
            let raised: Vec<&str> = raised.filter(|alert| !["LowLeaseMargin", "CheckCritical", "CheckWarning"].contains(alert)).collect();
            ensure!(raised == expected, "{raised:?}");
            Ok(())
        })
        .await
    }
}

fn program(name: &str) -> Option<PathBuf> {
    installed_server(&format!("prometheus/usr/bin/{name}"), "prometheus")
}

fn programs() -> Option<(PathBuf, PathBuf)> {
    Some((program("prometheus")?, program("promtool")?))
}

/// Writes the alert rules and the documented configuration, and returns the path of the latter.
fn configure(cluster: &Cluster, directory: &Path) -> Result<PathBuf> {
    let rules = directory.join("quorate.yml");
    write(cluster, &rules, &project_file(ALERTS)?)?;
    let documented = Page::open("how-to/monitor.md")?.take_example("global:")?;
    let without_tls = ("  scheme: https\n  tls_config: {ca_file: quorate-ca.crt}\n", "");
    let text = substitute(documented, &[without_tls, ("15s", "1s")])?;
    let config = directory.join("prometheus.yml");
    write(cluster, &config, &with_nodes_of(cluster, &text))?;
    Ok(config)
}

/// Checks that `promtool` parses the metrics, and that Quorate's own metric names follow the Prometheus conventions.
async fn check_names(promtool: &Program, directory: &Path, metrics: &str) -> Result<()> {
    let file = directory.join("metrics");
    std::fs::write(&file, metrics)?;
    let mut checking = Program::new(Path::new("/bin/sh"), directory, &promtool.account);
    checking = checking.arguments(["-c", r#""$0" check metrics < "$1""#]).arguments([promtool.path.as_os_str(), file.as_os_str()]);
    let result = checking.run().await?;
    // Exit code 3 means that `promtool` found only lint problems.
    ensure!(matches!(result.code, Some(0 | 3)), "{result:?}");
    // These counters lack the suffix `_total`. Renaming them would break existing queries.
    let exempt = ["patroni_", "quorate_raft_applied_index ", "quorate_raft_commit_index ", "quorate_raft_term "];
    let ours: Vec<&str> = result.stderr.lines().filter(|line| !exempt.iter().any(|name| line.starts_with(name))).collect();
    ensure!(ours.is_empty(), "{ours:?}");
    Ok(())
}
