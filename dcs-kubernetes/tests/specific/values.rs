//! Values other than the lock, and the objects that store them.

use std::sync::Arc;

use dcs_core::model::{FailoverRequest, ScheduledTime};
use dcs_core::{BootClock, Dcs, InitializeWrite, Write};
use dcs_kubernetes::{Kubernetes, Who};
use serde_json::{Map, json};
use store_servers::Servers;

use crate::support::fault_proxy::{FaultProxy, Request};
use crate::support::{as_admin, labels};
use crate::{Fixture, Outcome, SCOPE, annotation};

pub(super) async fn config_history_and_initialize_writes_preserve_each_other(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_config_maps(servers).await?;
    let (a, b) = (fixture.member("a", "10.0.0.1").await?, fixture.member("b", "10.0.0.2").await?);
    assert!(a.dcs.initialize(InitializeWrite::CreateOnly, "", a.deadline()).await?.is_applied());
    let config = Map::from_iter([("ttl".to_owned(), 30.into())]);
    // Different members write the values, with and without having seen each other's writes.
    b.dcs.set_config(&config, None, b.deadline()).await?;
    a.dcs.set_history(&json!([[1, 2, "x"]]), a.deadline()).await?;
    assert!(a.dcs.initialize(InitializeWrite::Overwrite, "7123456789012345678", a.deadline()).await?.is_applied());
    let object = fixture.object(&fixture.object_path("demo-config")).await?;
    assert_eq!(annotation(&object, "config"), Some(r#"{"ttl":30}"#));
    assert_eq!(annotation(&object, "history"), Some(r#"[[1,2,"x"]]"#));
    assert_eq!(annotation(&object, "initialize"), Some("7123456789012345678"));
    a.dcs.cancel_initialization(a.deadline()).await?;
    // A concurrent write to the config object does not prevent initialization.
    let empty = json!([]);
    let (first, second) = tokio::join!(
        b.dcs.set_history(&empty, b.deadline()),
        a.dcs.initialize(InitializeWrite::CreateOnly, "7123456789012345679", a.deadline())
    );
    first?;
    assert!(second?.is_applied());
    let object = fixture.object(&fixture.object_path("demo-config")).await?;
    assert_eq!(annotation(&object, "config"), Some(r#"{"ttl":30}"#));
    // The values share one version, so a configuration write based on a read from before the history changed is refused.
    let seen = a.dcs.load(a.deadline()).await?.config.ok_or("it is there")?;
    a.dcs.set_history(&json!([[1, 3, "y"]]), a.deadline()).await?;
    assert_eq!(a.dcs.set_config(&config, Some(&seen.revision), a.deadline()).await?, Write::Refused);
    // A revision of another object does not match either.
    let Write::Applied(of_sync) = a.dcs.set_sync(&dcs_core::model::SyncRecord::default(), None, a.deadline()).await? else {
        return Err("it was free".into());
    };
    assert_eq!(a.dcs.set_config(&config, Some(&of_sync), a.deadline()).await?, Write::Refused);
    Ok(())
}

pub(super) async fn clusters_in_one_namespace_are_isolated(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_endpoints(Arc::clone(&servers)).await?;
    let config = || as_admin(&servers, &fixture.section());
    let (short, long) = (fixture.of("demo", None, "a", config()?), fixture.of("demo2", None, "b", config()?));
    fixture.api.make_pod(&fixture.namespace, "a", &labels("demo"), "10.0.0.1").await?;
    fixture.api.make_pod(&fixture.namespace, "b", &labels("demo2"), "10.0.0.2").await?;
    for member in [&short, &long] {
        member.dcs.load(member.deadline()).await?;
        member.acquire().await?;
        member.touch("running", "primary").await?;
        member.dcs.set_config(&Map::new(), None, member.deadline()).await?;
    }
    let view = short.dcs.load(short.deadline()).await?;
    assert_eq!(view.members.iter().map(|member| member.name.as_str()).collect::<Vec<_>>(), ["a"]);
    short.dcs.delete_cluster(short.deadline()).await?;
    assert_eq!(long.leader().await?.as_deref(), Some("b"));
    let view = short.dcs.load(short.deadline()).await?;
    assert!(view.is_unlocked() && view.config.is_none());
    assert_eq!(view.members.len(), 1, "pods stay");
    Ok(())
}

pub(super) async fn citus_groups_use_separate_objects(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_config_maps(Arc::clone(&servers)).await?;
    let config = || as_admin(&servers, &fixture.section());
    let (zero, one) = (fixture.of("demo", Some(0), "a", config()?), fixture.of("demo", Some(1), "b", config()?));
    for (member, group) in [(&zero, "0"), (&one, "1")] {
        let mut labels = labels("demo");
        labels["citus-group"] = group.into();
        fixture.api.make_pod(&fixture.namespace, &member.name, &labels, "10.0.0.1").await?;
        member.dcs.load(member.deadline()).await?;
        member.acquire().await?;
        let object = fixture.object(&fixture.object_path(&format!("demo-{group}-leader"))).await?;
        assert_eq!(object["metadata"]["labels"], labels);
        assert_eq!(annotation(&object, "leader"), Some(member.name.as_str()));
    }
    Ok(())
}

pub(super) async fn service_for_config_endpoints_is_created_once(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_endpoints(Arc::clone(&servers)).await?;
    let proxy = FaultProxy::start(&servers).await?;
    let a = fixture.member_behind("a", &proxy).await?;
    for _ in 0..3 {
        a.touch("running", "replica").await?;
    }
    assert_eq!(proxy.count(Request::CreateService), 1);
    let service = fixture.object(&format!("/api/v1/namespaces/{}/services/demo-config", fixture.namespace)).await?;
    assert_eq!((&service["spec"]["clusterIP"], &service["spec"]["selector"]), (&json!("None"), &json!(null)));
    assert_eq!(service["metadata"]["labels"], labels("demo"));
    // Creating the config Endpoints requests the Service again, which already exists.
    a.dcs.set_config(&Map::new(), None, a.deadline()).await?;
    a.touch("running", "primary").await?;
    assert_eq!(proxy.count(Request::CreateService), 2);
    assert_eq!(proxy.requests_with_status(409), [Request::CreateService]);
    Ok(())
}

/// A failover request with one field must remove the other two fields of the request that it replaces.
pub(super) async fn failover_request_fully_replaces_unseen_request(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_config_maps(Arc::clone(&servers)).await?;
    let a = fixture.member("a", "10.0.0.1").await?;
    let config = as_admin(&servers, &fixture.section())?;
    // The control tool has no watches, so it knows only the state of its last load.
    let tool = Kubernetes::new(config, SCOPE, None, "ctl".into(), crate::TIMING, Arc::new(BootClock), Who::ControlTool);
    let scheduled = FailoverRequest {
        leader: Some("a".into()),
        candidate: Some("b".into()),
        scheduled_at: Some(ScheduledTime::new("2030-01-01T00:00:00Z".parse()?, jiff::tz::Offset::UTC)),
    };
    let immediate = |name: &str| FailoverRequest { candidate: Some(name.into()), ..FailoverRequest::default() };
    let path = fixture.object_path("demo-failover");
    let stored = async || -> Result<[Option<String>; 3], dcs_core::BoxError> {
        let object = fixture.object(&path).await?;
        Ok(["leader", "member", "scheduled_at"].map(|name| annotation(&object, name).map(str::to_owned)))
    };
    // The object did not exist at the tool's last load.
    tool.load(a.deadline()).await?;
    assert!(a.dcs.set_failover(&scheduled, None, a.deadline()).await?.is_applied());
    assert!(stored().await?.iter().all(Option::is_some));
    assert!(tool.set_failover(&immediate("c"), None, a.deadline()).await?.is_applied());
    assert_eq!(stored().await?, [None, Some("c".to_owned()), None]);
    // The object had fewer annotations at the tool's last load.
    tool.load(a.deadline()).await?;
    assert!(a.dcs.set_failover(&scheduled, None, a.deadline()).await?.is_applied());
    assert!(tool.set_failover(&immediate("d"), None, a.deadline()).await?.is_applied());
    assert_eq!(stored().await?, [None, Some("d".to_owned()), None]);
    // The object was deleted after the tool's last load.
    tool.load(a.deadline()).await?;
    a.dcs.delete_cluster(a.deadline()).await?;
    assert!(tool.set_failover(&immediate("e"), None, a.deadline()).await?.is_applied());
    assert_eq!(stored().await?, [None, Some("e".to_owned()), None]);
    Ok(())
}
