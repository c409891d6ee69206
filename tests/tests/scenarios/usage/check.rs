//! `quoratectl check`: each finding is caused on a real cluster.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use store_servers::certificates::CertificateDir;
use tests::poll::{self, WAIT_TIMEOUT};
use tests::settings::{self, Times};
use tests::{Cluster, Link, Loss, Node, StoreKind, process, skip};

/// Runs `quoratectl check`, verifies that the exit code matches the report's status, and returns the report.
async fn check(cluster: &Cluster) -> Result<Value> {
    let finished = cluster.ctl(&["check", "--format", "json"]).await?;
    let report: Value = serde_json::from_str(&finished.stdout).with_context(|| format!("{finished:?}"))?;
    let status = ["ok", "warning", "critical"].iter().position(|status| report["status"] == *status);
    assert_eq!(finished.code.and_then(|code| usize::try_from(code).ok()), status, "{report}");
    Ok(report)
}

fn has(report: &Value, code: &str, member: Option<&Node>) -> bool {
    let matches = |finding: &Value| finding["code"] == code && member.is_none_or(|member| finding["member"] == member.name.as_str());
    report["findings"].as_array().is_some_and(|findings| findings.iter().any(matches))
}

/// Waits for the finding `code`, about `member` if one is given. Returns the report.
pub(crate) async fn eventually_finds(cluster: &Cluster, code: &str, member: Option<&Node>) -> Result<Value> {
    poll::until(&format!("the check finds {code}"), WAIT_TIMEOUT, async || {
        let report = check(cluster).await?;
        ensure!(has(&report, code, member), "{report}");
        Ok(report)
    })
    .await
}

pub(crate) async fn eventually_no_findings(cluster: &Cluster) -> Result<Value> {
    poll::until("the check finds nothing", WAIT_TIMEOUT, async || {
        let report = check(cluster).await?;
        ensure!(report["status"] == "ok", "{report}");
        Ok(report)
    })
    .await
}

/// Merges `patch` into the node's configuration file, and reloads the agent.
fn configure(node: &Node, patch: &Value) -> Result<()> {
    node.change_file(|file| settings::merge(file, patch))?;
    node.signal_agent(Signal::SIGHUP)
}

/// Removes the node's `pg_hba` rules that contain `text`. Returns the patch that restores them.
fn drop_hba_rule(node: &Node, text: &str) -> Result<Value> {
    let before = node.settings()["postgresql"]["pg_hba"].clone();
    let rest: Vec<&Value> = before.as_array().into_iter().flatten().filter(|rule| !rule.to_string().contains(text)).collect();
    configure(node, &json!({"postgresql": {"pg_hba": rest}}))?;
    Ok(json!({"postgresql": {"pg_hba": before}}))
}

async fn write_wal(primary: &Node, mebibytes: u32) -> Result<()> {
    primary
        .execute(&format!("SELECT pg_logical_emit_message(true, 'filler', repeat('x', 1 << 20)) FROM generate_series(1, {mebibytes})"))
        .await
}

/// Must hold: quorate_eligible_successors, quorate_fencing_armed, quorate_commits_alone
#[scenario(extended(raft))]
async fn check_predicts_successor_and_reports_store_health(store: StoreKind) -> Result<()> {
    // The primary has no WAL sender to spare for a probe.
    let dynamic = json!({"synchronous_mode": true, "postgresql": {"parameters": {"max_wal_senders": 3}}});
    let cluster = Cluster::builder().store(store).times(Times::steady()).dynamic(&dynamic).start().await?;
    let old = cluster.leader().await?;
    let report = eventually_no_findings(&cluster).await?;
    ensure!(report["failover"]["loss"] == "none" && report["failover"]["within_seconds"] == 15, "{report}");
    let successor = cluster.node(report["failover"]["successor"].as_str().context("a successor")?)?;
    let text = cluster.ctl(&["check"]).await?.stdout;
    ensure!(text.contains(&format!("If {} failed now, {} would take over", old.name, successor.name)), "{text}");
    ensure!(report["tolerance"] == json!({"hosts": 1, "data": 1, "store": 1}) && text.contains("can lose any 1 host"), "{report}");
    // The metrics use the agent's own view of the store, which can be a cycle older.
    poll::until("the metrics show a successor", WAIT_TIMEOUT, async || {
        let metrics = old.get("/metrics").await?.body;
        ensure!(metrics.lines().any(|line| line.starts_with("quorate_commits_alone{") && line.ends_with(" 0")), "{metrics}");
        for series in ["quorate_eligible_successors{", "method=\"lease_guard\"}"] {
            ensure!(metrics.lines().any(|line| line.contains(series) && line.ends_with(" 1")), "{metrics}");
        }
        Ok(())
    })
    .await?;

    // The agent's cached report must not hide a change.
    for pause in [true, false] {
        cluster.node("pg1")?.get("/check").await?;
        cluster.patch_config(&json!({"pause": pause})).await?;
        let report = check(&cluster).await?;
        ensure!(has(&report, "cluster.paused", None) == pause, "{report}");
    }
    eventually_no_findings(&cluster).await?;

    old.kill().await?;
    cluster.eventually_leads(successor).await?;
    eventually_finds(&cluster, "member.missing", Some(old)).await?;
    let report = eventually_finds(&cluster, "store.quorum", None).await?;
    ensure!(report["status"] == "critical" && report["failover"]["successor"].is_null(), "{report}");

    let refusal = successor.send("POST", "/upgrade", &json!({})).await?;
    ensure!(refusal.status == 409 && refusal.body.contains("Raft voter"), "{refusal:?}");

    let third = cluster.others(old).find(|node| node.name != successor.name).context("three nodes")?;
    third.kill().await?;
    eventually_finds(&cluster, "store.unreachable", None).await?;
    old.start()?;
    third.start()?;
    eventually_no_findings(&cluster).await?;
    cluster.finish(Loss::None).await
}

#[scenario(extended(etcd))]
async fn unpromotable_standby_still_counts_toward_quorum(store: StoreKind) -> Result<()> {
    let dynamic = json!({"synchronous_mode": "quorum"});
    let mut cluster = Cluster::builder().store(store).times(Times::steady()).dynamic(&dynamic).start_with_first_as_leader().await?;
    cluster.begin_checking().await?;
    let [leader, unfit, fit] = cluster.nodes() else { unreachable!("three nodes") };
    configure(unfit, &json!({"postgresql": {"pre_promote": "/nonexistent/fence"}, "tags": {"failover_priority": 2}}))?;
    poll::until("both standbys are in the quorum, and the fit one is the successor", WAIT_TIMEOUT, async || {
        ensure!(leader.ask("SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'").await? == "2");
        let report = check(&cluster).await?;
        ensure!(has(&report, "promotion.failing", Some(unfit)) && report["failover"]["candidates"] == json!([fit.name]), "{report}");
        Ok(())
    })
    .await?;
    leader.kill().await?;
    let text = cluster.ctl(&["check"]).await?.stdout;
    ensure!(text.contains("critical") && !text.contains("failed now"), "{text}");
    cluster.eventually_leads(fit).await?;
    leader.start()?;
    cluster.finish(Loss::None).await
}

/// Outside strict mode, the same standby is the predicted successor and takes over.
#[scenario(extended(etcd))]
async fn standby_failing_reloads_is_ineligible_in_strict_mode(store: StoreKind) -> Result<()> {
    let dynamic = json!({"synchronous_mode": "quorum", "synchronous_mode_strict": true});
    let cluster = Cluster::builder().store(store).members(2).times(Times::steady()).dynamic(&dynamic).start().await?;
    let leader = cluster.leader().await?;
    let standby = cluster.another(leader)?;
    eventually_finds(&cluster, "sync.no_spare", None).await?;
    let file = standby.data_dir.join("postgresql.base.conf");
    let working = std::fs::read_to_string(&file)?;
    std::fs::write(&file, format!("{working}\nwork_mem = 64 MB\n"))?;
    ensure!(has(&eventually_finds(&cluster, "reload.failing", Some(standby)).await?, "failover.none", None));
    cluster.patch_config(&json!({"synchronous_mode_strict": null})).await?;
    poll::until("the standby is the successor", WAIT_TIMEOUT, async || {
        let report = check(&cluster).await?;
        ensure!(has(&report, "reload.failing", Some(standby)) && report["failover"]["successor"] == standby.name.as_str(), "{report}");
        Ok(())
    })
    .await?;
    leader.kill().await?;
    cluster.eventually_leads(standby).await?;
    std::fs::write(&file, working)?;
    leader.start()?;
    cluster.finish(Loss::None).await
}

/// A typo in the configuration blocks rolling restarts and agent upgrades, but the cluster keeps running.
/// Must hold: quorate_rejected_settings
#[scenario(ci(raft))]
async fn check_finds_unfit_successor_and_configuration_typos(store: StoreKind) -> Result<()> {
    let dynamic = json!({"synchronous_mode": true, "postgresql": {"use_slots": false, "parameters": {"wal_level": "logical"}}});
    let cluster = Cluster::builder().store(store).times(Times::steady()).dynamic(&dynamic).start().await?;
    let (leader, report) = (cluster.leader().await?, eventually_no_findings(&cluster).await?);
    let successor = cluster.node(report["failover"]["successor"].as_str().context("a successor")?)?;
    let fails = async |arguments: &[&str], words: &str| {
        let finished = cluster.ctl(arguments).await?;
        ensure!(
            finished.code == Some(1) && format!("{finished:?}").contains(words) && !finished.stdout.contains("Restarting"),
            "{finished:?}"
        );
        Ok(())
    };

    configure(successor, &json!({"postgresql": {"pre_promote": "/nonexistent/fence"}}))?;
    let report = eventually_finds(&cluster, "promotion.failing", Some(successor)).await?;
    ensure!(report["failover"]["successor"].is_null() && has(&report, "failover.none", None), "{report}");
    configure(successor, &json!({"postgresql": {"pre_promote": null}}))?;
    let rules = leader.settings()["postgresql"]["pg_hba"].clone();
    let wider: Vec<Value> = rules.as_array().into_iter().flatten().cloned().chain(["host app app 127.9.0.0/16 md5".into()]).collect();
    configure(leader, &json!({"postgresql": {"pg_hba": wider}}))?;
    leader.execute("SELECT pg_create_logical_replication_slot('cdc', 'pgoutput')").await?;
    eventually_finds(&cluster, "hba.differs", Some(successor)).await?;
    eventually_finds(&cluster, "slot.unreplicated", Some(successor)).await?;
    leader.execute("SELECT pg_drop_replication_slot('cdc')").await?;
    configure(leader, &json!({"postgresql": {"pg_hba": rules}}))?;
    configure(successor, &json!({"postgresql": {"parameters": {"default_transaction_read_only": "on"}}}))?;
    eventually_finds(&cluster, "feature.missing", Some(successor)).await?;
    configure(successor, &json!({"postgresql": {"parameters": {"default_transaction_read_only": null}}}))?;
    // A reload that is still pending would read the invalid settings below, and reject the whole file.
    eventually_no_findings(&cluster).await?;

    // Edits the second node, because `quoratectl` itself reads the first node's file.
    let second = cluster.node("pg2")?;
    let working = second.settings();
    for (patch, words) in [
        (json!({"restapi": {"certfile": "/nonexistent/certificate"}}), "/nonexistent/certificate"),
        (json!({"log": {"dir": "/nonexistent/log"}}), "/nonexistent/log"),
        (json!({"watchdog": {"mode": "required", "device": "/nonexistent/watchdog"}}), "/nonexistent/watchdog"),
        (json!({"postgresql": {"bin_dir": "/nonexistent/bin"}}), "/nonexistent/bin"),
    ] {
        second.change_file(|file| settings::merge(file, &patch))?;
        ensure!(eventually_finds(&cluster, "agent.config", Some(second)).await?.to_string().contains(words), "{patch}");
        fails(&["upgrade-agent", &cluster.scope, "--force"], "no agent was upgraded").await?;
        second.change_file(|file| file.clone_from(&working))?;
        eventually_no_findings(&cluster).await?;
    }
    // A valid edit that awaits a reload does not block the upgrade.
    second.change_file(|file| settings::merge(file, &json!({"log": {"dir": second.directory}})))?;
    cluster.ctl(&["upgrade-agent", &cluster.scope, "pg2", "--force"]).await?.success()?;

    fails(&["edit-config", "--dry-run", "-p", "timezone=Europe/Berlim"], "invalid value for parameter").await?;
    cluster.ctl(&["edit-config", "--dry-run", "-p", "timezone=Europe/Berlin"]).await?.success()?;
    cluster.ctl(&["edit-config", "--force", "-p", "timezone=Europe/Berlim"]).await?.success()?;
    eventually_finds(&cluster, "config.rejected", Some(leader)).await?;
    let metrics = leader.get("/metrics").await?.body;
    ensure!(metrics.lines().any(|line| line.starts_with("quorate_rejected_settings{") && line.ends_with(" 1")), "{metrics}");
    fails(&["restart", &cluster.scope, "--rolling", "--force"], "Europe/Berlim").await?;
    fails(&["upgrade-agent", &cluster.scope, "--force"], "Europe/Berlim").await?;
    let response = leader.send("POST", "/restart", &json!({})).await?;
    ensure!(response.status == 200, "{response:?}");
    cluster.patch_config(&json!({"postgresql": {"parameters": {"timezone": null}}})).await?;
    eventually_no_findings(&cluster).await?;
    cluster.finish(Loss::None).await
}

#[scenario(extended(etcd))]
async fn check_finds_wrong_settings_and_failing_logins(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).members(2).long_ttl().dynamic(&json!({"synchronous_mode": true})).start().await?;
    let leader = cluster.leader().await?;
    let standby = cluster.another(leader)?;
    eventually_no_findings(&cluster).await?;
    let parameter = |name: &str, value: Value| json!({"postgresql": {"parameters": {name: value}}});
    for (code, wrong, right) in [
        ("config.invalid", json!({"failsafe_mode": "maybe"}), json!({"failsafe_mode": null})),
        ("cluster.paused", json!({"pause": true}), json!({"pause": null})),
        ("fencing.none", json!({"quorate": {"lease_guard": "off"}}), json!({"quorate": {"lease_guard": null}})),
        ("rewind.unavailable", json!({"postgresql": {"use_pg_rewind": false}}), json!({"postgresql": {"use_pg_rewind": true}})),
        ("sync.degraded", json!({"synchronous_node_count": 2}), json!({"synchronous_node_count": null})),
        ("sync.no_spare", json!({"synchronous_mode_strict": true}), json!({"synchronous_mode_strict": null})),
        ("restart.pending", parameter("max_connections", json!(60)), parameter("max_connections", json!(50))),
    ] {
        cluster.patch_config(&wrong).await?;
        eventually_finds(&cluster, code, None).await?;
        cluster.patch_config(&right).await?;
        eventually_no_findings(&cluster).await.context(code)?;
    }

    // The standby's rules matter only after a failover, so nothing else would show this mistake.
    let undo = drop_hba_rule(standby, "replicator")?;
    eventually_finds(&cluster, "login.replication", Some(leader)).await?;
    configure(standby, &undo)?;
    let undo = drop_hba_rule(standby, "host all")?;
    eventually_finds(&cluster, "login.local", Some(standby)).await?;
    configure(standby, &undo)?;
    leader.execute("REVOKE EXECUTE ON FUNCTION pg_catalog.pg_ls_dir(text, boolean, boolean) FROM rewinder").await?;
    eventually_finds(&cluster, "login.rewind", Some(standby)).await?;

    // Edits the second node, because `quoratectl` itself reads the first node's file.
    let second = cluster.node("pg2")?;
    let workshop = CertificateDir::open().context("openssl is installed")?;
    let expired = workshop.signed_by(&workshop.self_signed("ca", "DNS:ca"), "old", "DNS:old", "0");
    let file = second.directory.join("ca.pem");
    cluster.sandbox().account().write(&file, &std::fs::read_to_string(expired.cert)?)?;
    configure(second, &json!({"ctl": {"cacert": file}}))?;
    eventually_finds(&cluster, "certificate.expiry", Some(second)).await?;
    std::fs::remove_file(file)?;
    eventually_finds(&cluster, "certificate.unreadable", Some(second)).await?;

    cluster.patch_config(&parameter("synchronous_commit", json!("local"))).await?;
    ensure!(eventually_finds(&cluster, "sync.local_commit", Some(leader)).await?["failover"]["loss"] == "possible");
    cluster.store.put(&cluster.key("members/junk"), "{").await?;
    eventually_finds(&cluster, "store.damaged", None).await?;

    let mut etcd =
        etcd_client::Client::connect(cluster.store.endpoints().iter().map(ToString::to_string).collect::<Vec<_>>(), None).await?;
    etcd.alarm(etcd_client::AlarmAction::Activate, etcd_client::AlarmType::Nospace, None).await?;
    let report = eventually_finds(&cluster, "store.alarm", None).await?;
    ensure!(report.to_string().contains("NOSPACE"), "{report}");
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended(etcd))]
async fn check_finds_accumulating_wal_and_full_disk(store: StoreKind) -> Result<()> {
    if !nix::unistd::Uid::effective().is_root() {
        skip::report("a small file system, which only root can mount");
        return Ok(());
    }
    let parameters = json!({"archive_mode": "on", "archive_command": "true", "max_wal_size": "32MB", "wal_keep_size": "16MB"});
    let dynamic = json!({"ignore_slots": [{"name": "forgotten"}], "postgresql": {"parameters": parameters}});
    let cluster = Cluster::builder().store(store).members(1).long_ttl().volume_of(0, "400m").dynamic(&dynamic).start().await?;
    let node = cluster.leader().await?;
    let report = eventually_finds(&cluster, "failover.none", None).await?;
    let codes: Vec<_> = report["findings"].as_array().into_iter().flatten().map(|finding| &finding["code"]).collect();
    ensure!(codes == ["failover.none", "backup.none"], "{report}");

    node.execute("SELECT pg_create_physical_replication_slot('forgotten', true)").await?;
    write_wal(node, 70).await?;
    eventually_finds(&cluster, "slot.retaining", Some(node)).await?;
    cluster.patch_config(&json!({"postgresql": {"parameters": {"max_slot_wal_keep_size": "16MB", "archive_command": "false"}}})).await?;
    for code in ["slot.lost", "archiver.failing"] {
        poll::until(code, WAIT_TIMEOUT, async || {
            node.execute("SELECT pg_switch_wal(); CHECKPOINT").await?;
            ensure!(has(&check(&cluster).await?, code, Some(node)));
            Ok(())
        })
        .await?;
    }
    node.fill_volume()?;
    eventually_finds(&cluster, "disk.low", Some(node)).await?;
    eventually_finds(&cluster, "member.unhealthy", Some(node)).await?;
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended(etcd))]
async fn check_finds_impaired_members(store: StoreKind) -> Result<()> {
    let cluster = Cluster::builder().store(store).members(2).long_ttl().start().await?;
    let leader = cluster.leader().await?;
    let standby = cluster.another(leader)?;
    ensure!(eventually_no_findings(&cluster).await?["failover"]["loss"] == "possible");

    let startup = standby.server_processes("startup");
    process::signal_all(&startup, Signal::SIGSTOP);
    write_wal(leader, 2).await?;
    eventually_finds(&cluster, "replication.lag", Some(standby)).await?;
    process::signal_all(&startup, Signal::SIGCONT);

    standby.signal_agent(Signal::SIGSTOP)?;
    let report = eventually_finds(&cluster, "member.unreachable", Some(standby)).await?;
    ensure!(has(&report, "failover.none", None) && !has(&report, "peer.unreachable", None), "{report}");
    standby.signal_agent(Signal::SIGCONT)?;
    eventually_no_findings(&cluster).await?;

    let undo = drop_hba_rule(leader, "replicator")?;
    eventually_finds(&cluster, "login.replication", Some(standby)).await?;
    leader.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_replication").await?;
    eventually_finds(&cluster, "replication.stopped", Some(standby)).await?;
    write_wal(leader, 2).await?;
    let report = eventually_finds(&cluster, "failover.excluded", Some(standby)).await?;
    ensure!(has(&report, "failover.none", None), "{report}");
    configure(leader, &undo)?;
    eventually_no_findings(&cluster).await?;

    cluster.ctl(&["pause", "--wait"]).await?.success()?;
    standby.execute("SELECT pg_promote()").await?;
    eventually_finds(&cluster, "leader.split", Some(standby)).await?;
    for node in [standby, leader] {
        node.signal_postmaster(Signal::SIGINT)?;
        eventually_finds(&cluster, "member.down", Some(node)).await?;
    }
    eventually_finds(&cluster, "leader.none", None).await?;
    cluster.finish_unchecked();
    Ok(())
}

#[scenario(extended(etcd))]
async fn check_finds_impaired_links_and_low_lease_margin(store: StoreKind) -> Result<()> {
    let times = Times { retry_timeout: Duration::from_secs(14), ..Times::long_ttl() };
    let cluster = Cluster::builder().store(store).times(times).with_links().dynamic(&json!({"failsafe_mode": true}));
    let cluster = cluster.start_with_first_as_leader().await?;
    let (leader, standby) = (cluster.node("pg1")?, cluster.node("pg2")?);
    eventually_no_findings(&cluster).await?;

    configure(standby, &json!({"restapi": {"allowlist": ["192.0.2.1"]}}))?;
    eventually_finds(&cluster, "peer.denied", Some(leader)).await?;
    configure(standby, &json!({"restapi": {"allowlist": null}}))?;

    // The lease lasts 28.7 s, and the check warns if less than half of `retry_timeout` remains.
    leader.signal_agent(Signal::SIGSTOP)?;
    tokio::time::sleep(Duration::from_secs(23)).await;
    leader.signal_agent(Signal::SIGCONT)?;
    eventually_finds(&cluster, "lease.margin", Some(leader)).await?;

    // `quoratectl` would use the same broken links, so these reports are requested from the agents.
    let reports = async |node: &Node, path: &str, code: &str| {
        poll::until(code, WAIT_TIMEOUT, async || {
            let report = node.get(path).await?.json()?;
            ensure!(has(&report, code, Some(leader)), "{report}");
            Ok(())
        })
        .await
    };
    cluster.cut(standby, Link::Peers)?;
    reports(leader, "/diagnostics", "peer.unreachable").await?;
    cluster.heal(standby)?;
    cluster.cut(leader, Link::Store)?;
    reports(leader, "/diagnostics", "store.unreachable").await?;
    reports(leader, "/check", "failsafe.active").await?;
    cluster.finish_unchecked();
    Ok(())
}
