//! The status page in headless Chromium, open throughout a failover, a switchover and the loss of the store and of its own agent.
//!
//! With `QUORATE_TEST_KEEP=1`, the screenshots stay in the `browser` folder of the test's directory.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tests::poll::{self, WAIT_TIMEOUT};
use tests::process::Program;
use tests::settings::Times;
use tests::{Cluster, Loss, Node, StoreKind, skip};
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, Command};

use crate::tools::unless_installed;

const HOSTILE: &str = r#""><img src=x onerror="document.title='injected'"><script>alert(1)</script>"#;
const DESKTOP: u32 = 1200;
const PHONE: u32 = 360;

#[scenario(extended)]
async fn status_page_tracks_failover_and_survives_outages() -> Result<()> {
    if skip::unless_store_available(StoreKind::Raft)? || unless_installed(&[("chromedriver", "chromium-driver")]) {
        return Ok(());
    }
    // The third node serves the page. It never leads, and its delayed replay gives it a lag.
    let delayed = json!({"recovery_conf": {"recovery_min_apply_delay": "1s"}});
    let cluster = Cluster::builder()
        .store(StoreKind::Raft)
        .times(Times::steady())
        .local(&json!({"site": "east"}))
        .local_of(2, json!({"site": "west", "tags": {"nofailover": true}, "postgresql": delayed}))
        .start()
        .await?;
    let server = cluster.nodes().last().context("a third node")?;
    let old = cluster.leader().await?;
    let new = cluster.others(old).find(|node| node.name != server.name).context("a second node")?;
    let browser = Browser::start(&cluster).await?;
    browser.command("url", json!({"url": format!("http://{}/ui", server.rest)})).await?;

    shows_the_healthy_cluster(&browser, old, new, server).await?;
    shows_a_failover(&browser, old, new, server).await?;
    old.start()?;
    cluster.eventually_follows(old, new).await?;
    shows_a_switchover(&browser, &cluster, new, old).await?;
    browser.screenshot("light", DESKTOP).await?;
    shows_a_hostile_tag_as_text(&browser, server).await?;
    fits_dark_and_narrow_screens(&browser).await?;
    polls_modestly(&browser).await?;
    explains_leader_changes_from_incomplete_journals(&browser).await?;
    browser.assert_no_faults(include_str!("status_page_cases.js")).await?;
    browser.assert_no_errors().await?;
    cluster.check_so_far(Loss::PRIMARY_CRASH).await?;

    old.kill().await?;
    new.kill().await?;
    browser.eventually_shows("#banners", &["cannot reach the store"]).await?;
    browser.eventually_shows("#raft", &["No quorum"]).await?;
    browser.eventually_shows(&row(server), &["Replica", "Not streaming"]).await?;
    browser.eventually_shows("#timeline", &["Failover", "Switchover"]).await?;
    browser.screenshot("no-store", DESKTOP).await?;

    server.kill().await?;
    browser.eventually_shows("#banners", &[&format!("No update from {}", server.name)]).await?;
    for panel in ["#topology", "#lag", "#findings", "#timeline", "#raft"] {
        browser.eventually_shows(panel, &["Stale"]).await?;
    }
    let links = browser.evaluate("[...document.querySelectorAll('#banners a')].map((link) => link.href)").await?;
    let expected: Vec<String> = cluster.others(server).map(|node| format!("http://{}/ui", node.rest)).collect();
    ensure!(links == json!(expected), "{links}");
    browser.screenshot("no-agent", DESKTOP).await?;

    cluster.start_all()?;
    browser.eventually_shows(&row(server), &["Streaming"]).await?;
    browser.eventually_true("document.querySelector('.stale') === null").await?;
    // Every journal was lost, but the open page remembers the causes.
    browser.eventually_shows("#timeline", &["did not renew the leader lock", "A switchover was requested"]).await?;
    cluster.finish_unchecked();
    Ok(())
}

fn row(node: &Node) -> String {
    format!("#topology [data-member='{}']", node.name)
}

async fn shows_the_healthy_cluster(browser: &Browser, leader: &Node, successor: &Node, delayed: &Node) -> Result<()> {
    browser.eventually_shows(&row(leader), &["Leader", "east", "Running"]).await?;
    browser.eventually_shows(&row(delayed), &["Replica", "west", "Streaming", "nofailover: true"]).await?;
    browser.eventually_shows(&format!("{} .depth-1", row(successor)), &[&successor.name]).await?;
    browser.eventually_shows(&format!("{} .lag", row(delayed)), &["kB"]).await?;
    browser.eventually_true("[...document.querySelectorAll('#lag path')].filter((line) => line.getTotalLength() > 0).length === 2").await?;
    browser.eventually_shows("#summary .successor", &[&format!("{} takes over", successor.name)]).await?;
    browser.eventually_shows("#raft", &["Quorum", "Leader", "Connected"]).await?;
    browser.eventually_true("document.querySelectorAll('#raft tbody tr').length === 3").await
}

async fn shows_a_failover(browser: &Browser, old: &Node, new: &Node, server: &Node) -> Result<()> {
    old.kill().await?;

    browser.eventually_shows(&row(old), &["Unreachable"]).await?;
    let successor = format!("{} is expected to take over", new.name);
    browser.eventually_shows("#summary .successor", &["Failover in progress", &old.name, &successor]).await?;
    browser.screenshot("failing-over", PHONE).await?;
    browser.assert_no_faults(include_str!("status_page_words.js")).await?;
    browser.eventually_shows(&row(new), &["Leader"]).await?;
    let change = format!("{} → {}", old.name, new.name);
    let cause = format!("{} did not renew the leader lock", old.name);
    browser.eventually_shows("#timeline li", &["Failover", &change, &cause, "Detection", "Promotion", "Total"]).await?;
    browser.eventually_shows("#raft", &["Disconnected"]).await?;
    poll::until("the page lists the findings of the check", WAIT_TIMEOUT, async || {
        let check = server.get("/check").await?.json()?;
        let findings = check["findings"].as_array().filter(|findings| !findings.is_empty()).context("no findings")?;
        let shown = browser.text("#findings").await?;
        for finding in findings {
            let fix = finding["fix"].as_str().context("a fix")?.replace('`', "");
            ensure!(shown.contains(finding["code"].as_str().context("a code")?) && shown.contains(&fix), "{finding} is not in {shown}");
        }
        Ok(())
    })
    .await?;
    browser.screenshot("failover", DESKTOP).await?;

    // After a refresh, the page has not observed the failure itself.
    browser.command("refresh", json!({})).await?;
    browser.eventually_shows("#timeline li", &["Detection", "Total up to about", "The start is estimated"]).await
}

async fn shows_a_switchover(browser: &Browser, cluster: &Cluster, from: &Node, to: &Node) -> Result<()> {
    let response = cluster.switchover(from, &from.name, Some(&to.name)).await?;
    ensure!(response.status == 200, "{response:?}");
    cluster.eventually_follows(from, to).await?;

    let change = format!("{} → {}", from.name, to.name);
    browser.eventually_shows("#timeline li", &["Switchover", &change, "Handover", "Promotion", "Total"]).await?;
    browser.eventually_shows("#summary .successor", &[&format!("{} takes over", from.name)]).await?;
    browser.eventually_true("document.querySelectorAll('#topology .depth-1').length === 2").await
}

async fn shows_a_hostile_tag_as_text(browser: &Browser, node: &Node) -> Result<()> {
    node.change_file(|settings| settings["tags"]["<b>rack</b>"] = HOSTILE.into())?;
    node.send("POST", "/reload", &json!({})).await?;

    browser.eventually_shows(&row(node), &[&format!("<b>rack</b>: {HOSTILE}")]).await?;
    browser.eventually_true("document.querySelector('body :is(img, script, b)') === null").await
}

async fn fits_dark_and_narrow_screens(browser: &Browser) -> Result<()> {
    let red = "Number(getComputedStyle(document.body).backgroundColor.match(/\\d+/)[0])";
    browser.set_colour_scheme("dark").await?;
    browser.eventually_true(&format!("{red} < 50")).await?;
    browser.screenshot("dark", DESKTOP).await?;
    browser.set_colour_scheme("light").await?;
    browser.eventually_true(&format!("{red} > 200")).await?;

    browser.screenshot("phone", PHONE).await?;
    browser.eventually_true(&format!("innerWidth === {PHONE} && document.documentElement.scrollWidth <= {PHONE}")).await
}

async fn polls_modestly(browser: &Browser) -> Result<()> {
    for (path, least_pause_ms) in [("ui/state", 1000.0), ("check", 2500.0), ("ui/events", 2500.0)] {
        let requests = format!("performance.getEntriesByName(new URL('{path}', location).href)");
        let pauses =
            browser.evaluate(&format!("{requests}.map((one, at, all) => one.startTime - all[at - 1]?.responseEnd).slice(1)")).await?;
        let pauses: Vec<f64> = serde_json::from_value(pauses)?;
        ensure!(!pauses.is_empty() && pauses.iter().all(|pause| *pause >= least_pause_ms), "{path}: {pauses:?}");
    }
    Ok(())
}

/// Passes event sequences that are slow or hard to cause on a real cluster directly to the page's timeline module.
async fn explains_leader_changes_from_incomplete_journals(browser: &Browser) -> Result<()> {
    let at = |second: u32| format!("2030-01-01T00:00:{second:02}Z");
    let entry = |second, rule, what| json!({"time": at(second), "last_time": at(second), "rule": rule, "what": what});
    let free =
        |second| json!({"time": at(second), "last_time": at(second), "rule": "lock.free", "what": "", "facts": {"former_leader": "a"}});
    let journals = json!({
        "a": [
            entry(4, "request.accepted", "switchover: demoting myself"),
            entry(5, "task.ended", "switchover: demote: called off"),
            entry(10, "demote.crashed", "stopped PostgreSQL to fail over after a crash"),
        ],
        "b": [free(12), entry(13, "race.won", ""), entry(16, "task.ended", "promote: done")],
        "c": [free(0), entry(3, "lock.held", "a holds the leader lock now; c held it before"), free(14)],
    });
    // No journal has the second promotion.
    let history = json!([[1, 0, "", at(15), "b"], [2, 0, "", at(40), "a"]]);

    let changes = format!("module.leaderChanges(new Map(Object.entries({journals})), {history}, [])");
    let brief = "(one) => [one.kind, one.from, one.to, one.timeline, one.cause, one.phases.map(({name, ms}) => `${name} ${ms}`)]";
    let shown = browser.evaluate(&format!("import('./ui/timeline.js').then((module) => {changes}.map({brief}))")).await?;

    let expected = json!([
        ["Promotion", "b", "a", 3, "No journal has the cause any more.", []],
        [
            "Failover",
            "a",
            "b",
            2,
            "a: stopped PostgreSQL to fail over after a crash.",
            ["Handover 2000", "Election 1000", "Promotion 3000"]
        ],
    ]);
    ensure!(shown == expected, "{shown:#}");
    Ok(())
}

/// A WebDriver session. The cluster's sandbox terminates the browser's processes.
struct Browser {
    http: reqwest::Client,
    session: String,
    directory: PathBuf,
    _driver: Child,
}

impl Browser {
    async fn start(cluster: &Cluster) -> Result<Self> {
        let directory = cluster.sandbox().make("browser")?;
        let address = *store_servers::network::lasting(Ipv4Addr::LOCALHOST.into(), 1)?.first().context("a port")?;
        let driver = Program::new(Path::new("chromedriver"), &directory, cluster.sandbox().account())
            .arguments([format!("--port={}", address.port())])
            .spawn(&directory.join("chromedriver.log"))?;
        let http = reqwest::Client::builder().no_proxy().timeout(WAIT_TIMEOUT).build()?;
        poll::until("ChromeDriver listens", WAIT_TIMEOUT, async || Ok(http.get(format!("http://{address}/status")).send().await?)).await?;

        let arguments = [
            "--headless",
            // Containers do not allow Chromium's own sandbox, and have little shared memory.
            "--no-sandbox",
            "--disable-dev-shm-usage",
            "--disable-gpu",
            "--hide-scrollbars",
            "--no-proxy-server",
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*",
            &format!("--user-data-dir={}", directory.join("profile").display()),
        ];
        let capabilities = json!({"goog:chromeOptions": {"args": arguments}, "goog:loggingPrefs": {"browser": "SEVERE"}});
        let created = post(&http, &format!("http://{address}/session"), json!({"capabilities": {"alwaysMatch": capabilities}})).await?;
        let session = format!("http://{address}/session/{}", created["sessionId"].as_str().context("a session ID")?);
        let browser = Self { http, session, directory, _driver: driver };
        browser.resize(DESKTOP, 800).await?;
        browser.set_colour_scheme("light").await?;
        Ok(browser)
    }

    async fn command(&self, path: &str, body: Value) -> Result<Value> {
        post(&self.http, &format!("{}/{path}", self.session), body).await
    }

    async fn devtools(&self, command: &str, parameters: Value) -> Result<Value> {
        self.command("goog/cdp/execute", json!({"cmd": command, "params": parameters})).await
    }

    async fn evaluate(&self, expression: &str) -> Result<Value> {
        self.command("execute/sync", json!({"script": format!("return {expression}"), "args": []})).await
    }

    /// The visible text of the first element that matches.
    async fn text(&self, selector: &str) -> Result<String> {
        let text = self.evaluate(&format!("document.querySelector({})?.innerText", json!(selector))).await?;
        Ok(text.as_str().with_context(|| format!("the page has no {selector}"))?.to_owned())
    }

    async fn eventually_shows(&self, selector: &str, parts: &[&str]) -> Result<()> {
        poll::until(&format!("{selector} shows {parts:?}"), WAIT_TIMEOUT, async || {
            let text = self.text(selector).await?;
            ensure!(parts.iter().all(|part| text.contains(part)), "{text}");
            Ok(())
        })
        .await
    }

    async fn eventually_true(&self, expression: &str) -> Result<()> {
        poll::until(expression, WAIT_TIMEOUT, async || {
            ensure!(self.evaluate(expression).await? == true, "{}", self.text("body").await?);
            Ok(())
        })
        .await
    }

    /// Runs a script that is a single expression, and checks that it evaluates to an empty list of faults.
    async fn assert_no_faults(&self, script: &str) -> Result<()> {
        let faults = self.evaluate(&format!("({})", script.trim_end().trim_end_matches(';'))).await?;
        ensure!(faults == json!([]), "{faults:#}");
        Ok(())
    }

    /// Fails after an uncaught exception, a failed request or a violation of the content security policy.
    async fn assert_no_errors(&self) -> Result<()> {
        let errors = self.command("se/log", json!({"type": "browser"})).await?;
        ensure!(errors == json!([]), "{errors:#}");
        Ok(())
    }

    async fn set_colour_scheme(&self, scheme: &str) -> Result<()> {
        self.devtools("Emulation.setEmulatedMedia", json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]})).await?;
        Ok(())
    }

    async fn resize(&self, width: u32, height: u64) -> Result<()> {
        let metrics = json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.devtools("Emulation.setDeviceMetricsOverride", metrics).await?;
        Ok(())
    }

    /// Saves a screenshot of the whole page at this width. The width stays in effect afterwards.
    async fn screenshot(&self, name: &str, width: u32) -> Result<()> {
        self.resize(width, 800).await?;
        let height = self.evaluate("new Promise((done) => requestAnimationFrame(() => done(document.body.scrollHeight)))").await?;
        self.resize(width, height.as_u64().context("a height")?).await?;
        let image = self.devtools("Page.captureScreenshot", json!({})).await?;
        let file = fs::File::create(self.directory.join(format!("{name}.png")))?;
        let mut decoder = Command::new("base64").arg("--decode").stdin(Stdio::piped()).stdout(file).spawn()?;
        decoder.stdin.take().context("a pipe")?.write_all(image["data"].as_str().context("an image")?.as_bytes()).await?;
        ensure!(decoder.wait().await?.success(), "cannot decode the screenshot");
        Ok(())
    }
}

async fn post(http: &reqwest::Client, url: &str, body: Value) -> Result<Value> {
    let response = http.post(url).json(&body).send().await?;
    let status = response.status();
    let mut reply: Value = response.json().await?;
    ensure!(status.is_success(), "WebDriver returned {status}: {}", reply["value"]["message"]);
    Ok(reply["value"].take())
}
