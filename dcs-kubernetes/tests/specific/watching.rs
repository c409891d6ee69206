//! Watches that end, expire, or tell nothing any more.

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
use crate::support::{CALM, kubeconfig_by_http};
use crate::{BoxError, Member, Outcome, PATIENCE, Place, TIMING};

/// What a server says of a version that it does not remember.
const EXPIRED: &str = "{\"type\":\"ERROR\",\"object\":{\"kind\":\"Status\",\"apiVersion\":\"v1\",\"metadata\":{},\"status\":\"Failure\",\"message\":\"too old resource version: 1 (99)\",\"reason\":\"Expired\",\"code\":410}}\n";

async fn a_change_wakes_whoever_waits(servers: Arc<Servers>, fault: Option<Fault>) -> Result<FaultProxy, BoxError> {
    let place = Place::with_config_maps(Arc::clone(&servers)).await?;
    let proxy = FaultProxy::before(&servers).await?;
    if let Some(fault) = fault {
        proxy.meet(Request::Watch, fault, 4);
    }
    let a = place.member("a", "10.0.0.1").await?;
    let b = place.without_pod("b", place.config_through(&proxy, &json!({"token": crate::ADMIN}), &place.section())?);
    b.dcs.set_timing(CALM);
    b.dcs.load(b.soon()).await?;
    a.dcs.set_config(&Map::new(), None, a.soon()).await?;
    eventually("the first watches are over", PATIENCE, || async {
        if proxy.count(Request::Watch) >= 4 { Ok(()) } else { Err(format!("{} watches", proxy.count(Request::Watch))) }
    })
    .await;
    b.dcs.load(b.soon()).await?;
    let change = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        a.wins().await
    };
    let (wake, won) = tokio::join!(b.dcs.wait(Interest::FOLLOWER, PATIENCE), change);
    won?;
    assert_eq!(wake, Wake::Changed);
    eventually("it has seen who leads", PATIENCE, || async {
        let leader = b.leader().await.map_err(|error| error.to_string())?;
        if leader.as_deref() == Some("a") { Ok(()) } else { Err(format!("{leader:?}")) }
    })
    .await;
    Ok(proxy)
}

pub(super) async fn an_expired_watch_is_listed_again_and_loses_nothing(servers: Arc<Servers>) -> Outcome {
    let proxy = a_change_wakes_whoever_waits(servers, Some(Fault::Answer(200, EXPIRED))).await?;
    let lists = proxy.count(Request::List);
    assert!(lists >= 4, "{lists} lists");
    Ok(())
}

pub(super) async fn a_watch_that_ends_goes_on(servers: Arc<Servers>) -> Outcome {
    // It ends at once, and nothing was said.
    let proxy = a_change_wakes_whoever_waits(servers, Some(Fault::Answer(200, ""))).await?;
    assert_eq!(proxy.count(Request::List), 2, "where it was is known");
    Ok(())
}

pub(super) async fn a_watch_that_tells_nothing_any_more_is_found_out(servers: Arc<Servers>) -> Outcome {
    let place = Place::with_config_maps(Arc::clone(&servers)).await?;
    let link = dcs_core::conformance::proxy::Proxy::start(servers.addresses()[0]).await?;
    let user = json!({"token": crate::ADMIN});
    let config = crate::with_kubeconfig(&servers, &place.section(), link.address(), &user)?;
    let (a, b) = (place.member("a", "10.0.0.1").await?, place.member_with("b", "10.0.0.2", config).await?);
    a.wins().await?;
    b.dcs.load(b.soon()).await?;
    // What is open stays open and tells nothing, for longer than an attempt may take.
    link.cut();
    eventually("nothing is remembered any more", PATIENCE, || async {
        match b.dcs.load(b.soon()).await {
            Ok(view) => Err(format!("{view:?}")),
            Err(_) => Ok(()),
        }
    })
    .await;
    let config = Map::from_iter([("ttl".to_owned(), 30.into())]);
    a.dcs.set_config(&config, None, a.soon()).await?;
    link.heal();
    eventually("what was written meanwhile is seen", PATIENCE, || async {
        let view = b.dcs.load(b.soon()).await.map_err(|error| error.chain())?;
        if view.config.is_some_and(|config| config.is_usable()) { Ok(()) } else { Err("not yet".to_owned()) }
    })
    .await;
    Ok(())
}

pub(super) async fn a_cycle_asks_nothing_but_the_renewal_while_there_is_one_and_something_otherwise(servers: Arc<Servers>) -> Outcome {
    let place = Place::with_endpoints(Arc::clone(&servers)).await?;
    let proxy = FaultProxy::before(&servers).await?;
    let (a, b) = (place.member("a", "10.0.0.1").await?, place.member_behind("b", &proxy).await?);
    // Longer than the machine may need to pass an event on.
    b.dcs.set_timing(CALM);
    let count = || [Request::Get, Request::List, Request::Patch, Request::PatchPod, Request::Create].map(|kind| proxy.count(kind));
    a.wins().await?;
    b.touches("running", "replica").await?;
    // A load asks until the watch has told as much as the one before was answered.
    eventually("the watch follows", PATIENCE, || async {
        let before = count();
        let leader = b.leader().await.map_err(|error| error.to_string())?;
        if leader.as_deref() == Some("a") && count() == before { Ok(()) } else { Err(format!("{leader:?}, {:?}", count())) }
    })
    .await;

    let idle = count();
    for _ in 0..3 {
        let (kept, wake) = tokio::join!(a.keeps(), b.dcs.wait(Interest::FOLLOWER, TIMING.loop_wait));
        kept?;
        assert_eq!(wake, Wake::TimedOut, "a renewal is no news");
        assert_eq!(b.leader().await?.as_deref(), Some("a"));
        b.touches("running", "replica").await?;
    }
    assert_eq!(count(), idle, "the renewals that the watch told of say enough");

    // Nobody renews any more.
    // With a short `loop_wait` the periodic lists come on top.
    let asked = |before: [usize; 5]| [before[0] + 1, proxy.count(Request::List), before[2], before[3], before[4]];
    b.dcs.set_timing(TIMING);
    eventually("the server is asked", TIMING.loop_wait * 5, || async {
        let leader = b.leader().await.map_err(|error| error.to_string())?;
        if leader.as_deref() == Some("a") && count() == asked(idle) { Ok(()) } else { Err(format!("{leader:?}, {:?}", count())) }
    })
    .await;
    // Nobody leads.
    let before = count();
    let (released, wake) = tokio::join!(a.dcs.release_leader(None, a.soon()), b.dcs.wait(Interest::FOLLOWER, PATIENCE));
    assert_eq!((released?, wake), (true, Wake::Changed));
    assert_eq!(b.leader().await?, None);
    assert_eq!(count(), asked(before), "whoever may lead next looks for itself");
    // Whoever leads hears of its own renewals: they are all that it asks.
    b.dcs.set_timing(CALM);
    b.wins().await?;
    assert_eq!(b.leader().await?.as_deref(), Some("b"));
    for _ in 0..3 {
        eventually("the watch tells of the renewal", PATIENCE, || async {
            let before = count();
            b.keeps().await.map_err(|error| error.to_string())?;
            let leader = b.leader().await.map_err(|error| error.to_string())?;
            let renewed = [before[0], before[1], before[2] + 1, before[3], before[4]];
            if leader.as_deref() == Some("b") && count() == renewed { Ok(()) } else { Err(format!("{leader:?}, {:?}", count())) }
        })
        .await;
    }
    Ok(())
}

/// Whoever may hold the lock cannot look away for an hour.
pub(super) async fn a_list_is_asked_for_again_in_the_next_cycle_whatever_pause_was_asked_for(servers: Arc<Servers>) -> Outcome {
    let place = Place::with_config_maps(Arc::clone(&servers)).await?;
    let proxy = FaultProxy::before(&servers).await?;
    proxy.meet(Request::List, Fault::Headers(503, &[("retry-after", "3600")]), 1);
    place.member_behind("a", &proxy).await?;
    assert_eq!(proxy.answered(503), [Request::List]);
    Ok(())
}

/// A member whose two watches are open and can be silenced.
async fn member_with_silencer(servers: &Servers, place: &Place, name: &str) -> Result<(FaultProxy, Silencer, Member), BoxError> {
    let proxy = FaultProxy::before(servers).await?;
    let silencer = Silencer::start(proxy.address(), Watch::Http("watch=true")).await?;
    let kubeconfig = kubeconfig_by_http(servers, silencer.address(), &json!({"token": crate::ADMIN}))?;
    let config = Config::from_section(&place.section())?.with_kubeconfig(kubeconfig);
    let member = place.member_with(name, "10.0.0.2", config).await?;
    eventually("both watches are open", PATIENCE, || async {
        let open = proxy.count(Request::Watch);
        if open >= 2 { Ok(()) } else { Err(format!("{open} watches")) }
    })
    .await;
    Ok((proxy, silencer, member))
}

pub(super) async fn silent_watches_do_not_freeze_the_view_and_are_replaced(servers: Arc<Servers>) -> Outcome {
    let place = Place::with_config_maps(Arc::clone(&servers)).await?;
    let a = place.member("a", "10.0.0.1").await?;
    let (proxy, silencer, b) = member_with_silencer(&servers, &place, "b").await?;
    assert_eq!(silencer.silence(), 2);
    let watches = proxy.count(Request::Watch);

    a.dcs.set_config(&Map::from_iter([("ttl".to_owned(), 30.into())]), None, a.soon()).await?;
    a.touches("starting", "replica").await?;
    let written = Instant::now();
    let is_current =
        |view: &ClusterView| view.config.is_some() && view.members.iter().any(|member| member.record.state.as_deref() == Some("starting"));
    loop {
        let age = written.elapsed();
        if is_current(&b.dcs.load(b.soon()).await?) {
            break;
        }
        assert!(age <= TIMING.loop_wait * 3 / 2, "the view lacks a write from {age:?} ago");
        b.dcs.wait(Interest::LEADER, Duration::from_millis(100)).await;
    }
    eventually("new watches", PATIENCE, || async {
        b.dcs.load(b.soon()).await.map_err(|error| error.chain())?;
        let opened = proxy.count(Request::Watch) - watches;
        if opened >= 2 { Ok(()) } else { Err(format!("{opened} new watches")) }
    })
    .await;
    assert_eq!(b.dcs.rollbacks(), 0);
    Ok(())
}

pub(super) async fn a_leader_without_lists_and_watches_reads_the_objects_directly(servers: Arc<Servers>) -> Outcome {
    let place = Place::with_config_maps(Arc::clone(&servers)).await?;
    let (proxy, silencer, a) = member_with_silencer(&servers, &place, "a").await?;
    let b = place.member("b", "10.0.0.1").await?;
    a.wins().await?;
    proxy.meet(Request::List, Fault::Headers(429, &[("retry-after", "3600")]), usize::MAX);
    assert_eq!(silencer.silence(), 2);

    b.dcs.set_config(&Map::from_iter([("pause".to_owned(), true.into())]), None, b.soon()).await?;
    let written = Instant::now();
    loop {
        let age = written.elapsed();
        if a.dcs.load(a.soon()).await?.config.is_some() {
            return Ok(());
        }
        assert!(age <= TIMING.loop_wait * 3 / 2, "the view lacks a write from {age:?} ago");
        a.keeps().await?;
        a.dcs.wait(Interest::LEADER, Duration::from_millis(100)).await;
    }
}

pub(super) async fn failing_lists_do_not_stop_a_leader_and_show_a_follower_no_old_view(servers: Arc<Servers>) -> Outcome {
    let place = Place::with_config_maps(Arc::clone(&servers)).await?;
    let proxy = FaultProxy::before(&servers).await?;
    let (a, b) = (place.member_behind("a", &proxy).await?, place.member_behind("b", &proxy).await?);
    a.wins().await?;
    proxy.meet(Request::List, Fault::Headers(429, &[("retry-after", "3600")]), usize::MAX);
    let failing = Instant::now();
    while failing.elapsed() <= TIMING.loop_wait * 3 / 2 {
        a.dcs.wait(Interest::LEADER, TIMING.loop_wait).await;
        a.keeps().await?;
    }
    assert_eq!(a.leader().await?.as_deref(), Some("a"));
    assert!(proxy.answered(429).contains(&Request::List), "the leader tried to list");
    assert!(b.dcs.load(b.soon()).await.is_err());
    Ok(())
}
