//! Watches that end, expire or stall.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::model::ClusterView;
use dcs_core::{Dcs, Interest, Wake};
use dcs_kubernetes::Config;
use serde_json::{Map, json};
use store_servers::silencer::{Silencer, Watch};
use store_servers::{Servers, eventually};
use tokio::time::Instant;

use crate::support::fault_proxy::{Fault, FaultProxy, Request};
use crate::support::{LONG_CYCLE, kubeconfig_by_http};
use crate::{BoxError, Fixture, Member, Outcome, TIMING, WAIT_TIMEOUT};

/// The watch event that a server sends for an expired resource version.
const EXPIRED: &str = "{\"type\":\"ERROR\",\"object\":{\"kind\":\"Status\",\"apiVersion\":\"v1\",\"metadata\":{},\"status\":\"Failure\",\"message\":\"too old resource version: 1 (99)\",\"reason\":\"Expired\",\"code\":410}}\n";

async fn assert_change_wakes_waiter(servers: Arc<Servers>, fault: Option<Fault>) -> Result<FaultProxy, BoxError> {
    let fixture = Fixture::with_config_maps(Arc::clone(&servers)).await?;
    let proxy = FaultProxy::start(&servers).await?;
    if let Some(fault) = fault {
        proxy.inject(Request::Watch, fault, 4);
    }
    let a = fixture.member("a", "10.0.0.1").await?;
    let b = fixture.without_pod("b", fixture.config_through(&proxy, &json!({"token": crate::ADMIN}), &fixture.section())?);
    b.dcs.set_timing(LONG_CYCLE);
    b.dcs.load(b.deadline()).await?;
    a.dcs.set_config(&Map::new(), None, a.deadline()).await?;
    eventually("the first watches are over", WAIT_TIMEOUT, || async {
        if proxy.count(Request::Watch) >= 4 { Ok(()) } else { Err(format!("{} watches", proxy.count(Request::Watch))) }
    })
    .await;
    b.dcs.load(b.deadline()).await?;
    let change = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        a.acquire().await
    };
    let (wake, won) = tokio::join!(b.dcs.wait(Interest::FOLLOWER, WAIT_TIMEOUT), change);
    won?;
    assert_eq!(wake, Wake::Changed);
    eventually("it has seen who leads", WAIT_TIMEOUT, || async {
        let leader = b.leader().await.map_err(|error| error.to_string())?;
        if leader.as_deref() == Some("a") { Ok(()) } else { Err(format!("{leader:?}")) }
    })
    .await;
    Ok(proxy)
}

pub(super) async fn expired_watch_relists_without_missing_changes(servers: Arc<Servers>) -> Outcome {
    let proxy = assert_change_wakes_waiter(servers, Some(Fault::Respond(200, EXPIRED))).await?;
    let lists = proxy.count(Request::List);
    assert!(lists >= 4, "{lists} lists");
    Ok(())
}

pub(super) async fn closed_watch_resumes_without_relisting(servers: Arc<Servers>) -> Outcome {
    // The watch ends immediately, without any event.
    let proxy = assert_change_wakes_waiter(servers, Some(Fault::Respond(200, ""))).await?;
    assert_eq!(proxy.count(Request::List), 2, "where it was is known");
    Ok(())
}

pub(super) async fn stalled_watch_is_detected_and_recovers(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_config_maps(Arc::clone(&servers)).await?;
    let link = dcs_core::conformance::proxy::Proxy::start(servers.addresses()[0]).await?;
    let user = json!({"token": crate::ADMIN});
    let config = crate::with_kubeconfig(&servers, &fixture.section(), link.address(), &user)?;
    let (a, b) = (fixture.member("a", "10.0.0.1").await?, fixture.member_with("b", "10.0.0.2", config).await?);
    a.acquire().await?;
    b.dcs.load(b.deadline()).await?;
    // Keep the connections open but drop all traffic, for longer than the timeout of one attempt.
    link.cut();
    eventually("nothing is remembered any more", WAIT_TIMEOUT, || async {
        match b.dcs.load(b.deadline()).await {
            Ok(view) => Err(format!("{view:?}")),
            Err(_) => Ok(()),
        }
    })
    .await;
    let config = Map::from_iter([("ttl".to_owned(), 30.into())]);
    a.dcs.set_config(&config, None, a.deadline()).await?;
    link.heal();
    eventually("what was written meanwhile is seen", WAIT_TIMEOUT, || async {
        let view = b.dcs.load(b.deadline()).await.map_err(|error| error.chain())?;
        if view.config.is_some_and(|config| config.is_usable()) { Ok(()) } else { Err("not yet".to_owned()) }
    })
    .await;
    Ok(())
}

/// While the watch reports renewals, the renewal is a cycle's only request. Without renewals, a load reads the leader object.
pub(super) async fn loads_use_cache_only_while_renewals_arrive(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_endpoints(Arc::clone(&servers)).await?;
    let proxy = FaultProxy::start(&servers).await?;
    let (a, b) = (fixture.member("a", "10.0.0.1").await?, fixture.member_behind("b", &proxy).await?);
    // Use a cycle that is longer than any event delay on a busy machine.
    b.dcs.set_timing(LONG_CYCLE);
    let count = || [Request::Get, Request::List, Request::Patch, Request::PatchPod, Request::Create].map(|kind| proxy.count(kind));
    a.acquire().await?;
    b.touch("running", "replica").await?;
    // Loads query the server until the watch reaches the version that the previous load read.
    eventually("the watch follows", WAIT_TIMEOUT, || async {
        let before = count();
        let leader = b.leader().await.map_err(|error| error.to_string())?;
        if leader.as_deref() == Some("a") && count() == before { Ok(()) } else { Err(format!("{leader:?}, {:?}", count())) }
    })
    .await;

    let idle = count();
    for _ in 0..3 {
        let (kept, wake) = tokio::join!(a.renew(), b.dcs.wait(Interest::FOLLOWER, TIMING.loop_wait));
        kept?;
        assert_eq!(wake, Wake::TimedOut, "a renewal is no news");
        assert_eq!(b.leader().await?.as_deref(), Some("a"));
        b.touch("running", "replica").await?;
    }
    assert_eq!(count(), idle, "the renewals that the watch told of say enough");

    // The leader stops renewing.
    // With a short `loop_wait`, loads also send the periodic lists.
    let with_one_read = |before: [usize; 5]| [before[0] + 1, proxy.count(Request::List), before[2], before[3], before[4]];
    b.dcs.set_timing(TIMING);
    eventually("the server is asked", TIMING.loop_wait * 5, || async {
        let leader = b.leader().await.map_err(|error| error.to_string())?;
        if leader.as_deref() == Some("a") && count() == with_one_read(idle) { Ok(()) } else { Err(format!("{leader:?}, {:?}", count())) }
    })
    .await;
    // The leader releases the lock.
    let before = count();
    let (released, wake) = tokio::join!(a.dcs.release_leader(None, a.deadline()), b.dcs.wait(Interest::FOLLOWER, WAIT_TIMEOUT));
    assert_eq!((released?, wake), (true, Wake::Changed));
    assert_eq!(b.leader().await?, None);
    assert_eq!(count(), with_one_read(before), "whoever may lead next looks for itself");
    // The leader's watch reports its own renewals, so the leader sends no other requests.
    b.dcs.set_timing(LONG_CYCLE);
    b.acquire().await?;
    assert_eq!(b.leader().await?.as_deref(), Some("b"));
    for _ in 0..3 {
        eventually("the watch tells of the renewal", WAIT_TIMEOUT, || async {
            let before = count();
            b.renew().await.map_err(|error| error.to_string())?;
            let leader = b.leader().await.map_err(|error| error.to_string())?;
            let renewed = [before[0], before[1], before[2] + 1, before[3], before[4]];
            if leader.as_deref() == Some("b") && count() == renewed { Ok(()) } else { Err(format!("{leader:?}, {:?}", count())) }
        })
        .await;
    }
    Ok(())
}

/// A member that may hold the lock cannot go without updates for an hour, so the `Retry-After` delay is capped at one cycle.
pub(super) async fn list_retry_delay_is_capped_at_one_cycle(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_config_maps(Arc::clone(&servers)).await?;
    let proxy = FaultProxy::start(&servers).await?;
    proxy.inject(Request::List, Fault::Headers(503, &[("retry-after", "3600")]), 1);
    fixture.member_behind("a", &proxy).await?;
    assert_eq!(proxy.requests_with_status(503), [Request::List]);
    Ok(())
}

/// Creates a member whose two watches are open and can be silenced.
async fn member_with_silencer(servers: &Servers, fixture: &Fixture, name: &str) -> Result<(FaultProxy, Silencer, Member), BoxError> {
    let proxy = FaultProxy::start(servers).await?;
    let silencer = Silencer::start(proxy.address(), Watch::Http("watch=true")).await?;
    let kubeconfig = kubeconfig_by_http(servers, silencer.address(), &json!({"token": crate::ADMIN}))?;
    let config = Config::from_section(&fixture.section())?.with_kubeconfig(kubeconfig);
    let member = fixture.member_with(name, "10.0.0.2", config).await?;
    eventually("both watches are open", WAIT_TIMEOUT, || async {
        let open = proxy.count(Request::Watch);
        if open >= 2 { Ok(()) } else { Err(format!("{open} watches")) }
    })
    .await;
    Ok((proxy, silencer, member))
}

pub(super) async fn silent_watches_are_replaced_and_view_stays_current(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_config_maps(Arc::clone(&servers)).await?;
    let a = fixture.member("a", "10.0.0.1").await?;
    let (proxy, silencer, b) = member_with_silencer(&servers, &fixture, "b").await?;
    assert_eq!(silencer.silence(), 2);
    let watches = proxy.count(Request::Watch);

    a.dcs.set_config(&Map::from_iter([("ttl".to_owned(), 30.into())]), None, a.deadline()).await?;
    a.touch("starting", "replica").await?;
    let written = Instant::now();
    let is_current =
        |view: &ClusterView| view.config.is_some() && view.members.iter().any(|member| member.record.state.as_deref() == Some("starting"));
    loop {
        let age = written.elapsed();
        if is_current(&b.dcs.load(b.deadline()).await?) {
            break;
        }
        assert!(age <= TIMING.loop_wait * 3 / 2, "the view lacks a write from {age:?} ago");
        b.dcs.wait(Interest::LEADER, Duration::from_millis(100)).await;
    }
    eventually("new watches", WAIT_TIMEOUT, || async {
        b.dcs.load(b.deadline()).await.map_err(|error| error.chain())?;
        let opened = proxy.count(Request::Watch) - watches;
        if opened >= 2 { Ok(()) } else { Err(format!("{opened} new watches")) }
    })
    .await;
    assert_eq!(b.dcs.rollbacks(), 0);
    Ok(())
}

pub(super) async fn leader_reads_by_name_when_lists_and_watches_fail(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_config_maps(Arc::clone(&servers)).await?;
    let (proxy, silencer, a) = member_with_silencer(&servers, &fixture, "a").await?;
    let b = fixture.member("b", "10.0.0.1").await?;
    a.acquire().await?;
    proxy.inject(Request::List, Fault::Headers(429, &[("retry-after", "3600")]), usize::MAX);
    assert_eq!(silencer.silence(), 2);

    b.dcs.set_config(&Map::from_iter([("pause".to_owned(), true.into())]), None, b.deadline()).await?;
    let written = Instant::now();
    loop {
        let age = written.elapsed();
        if a.dcs.load(a.deadline()).await?.config.is_some() {
            return Ok(());
        }
        assert!(age <= TIMING.loop_wait * 3 / 2, "the view lacks a write from {age:?} ago");
        a.renew().await?;
        a.dcs.wait(Interest::LEADER, Duration::from_millis(100)).await;
    }
}

pub(super) async fn list_errors_fail_follower_loads_but_not_leader_loads(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_config_maps(Arc::clone(&servers)).await?;
    let proxy = FaultProxy::start(&servers).await?;
    let (a, b) = (fixture.member_behind("a", &proxy).await?, fixture.member_behind("b", &proxy).await?);
    a.acquire().await?;
    proxy.inject(Request::List, Fault::Headers(429, &[("retry-after", "3600")]), usize::MAX);
    let failing = Instant::now();
    while failing.elapsed() <= TIMING.loop_wait * 3 / 2 {
        a.dcs.wait(Interest::LEADER, TIMING.loop_wait).await;
        a.renew().await?;
    }
    assert_eq!(a.leader().await?.as_deref(), Some("a"));
    assert!(proxy.requests_with_status(429).contains(&Request::List), "the leader tried to list");
    assert!(b.dcs.load(b.deadline()).await.is_err());
    Ok(())
}
