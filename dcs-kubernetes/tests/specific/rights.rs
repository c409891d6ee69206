//! The shipped manifests: the API server accepts them, their permissions are sufficient, and each permission is needed.

use std::sync::Arc;

use dcs_core::model::{FailoverRequest, Lsn, Status, SyncRecord};
use dcs_core::{Acquisition, BoxError, Dcs, ErrorKind, InitializeWrite, Renewal};
use serde_json::{Map, json};
use store_servers::{Servers, manifest};

use crate::support::fault_proxy::FaultProxy;
use crate::support::{labels, plural};
use crate::{Fixture, Member, Outcome, SCOPE};

/// Creates a member that authenticates as the manifest's service account.
async fn as_account(fixture: &Fixture, proxy: &FaultProxy, name: &str, bypass: bool) -> Result<Member, BoxError> {
    let token = fixture.api.account_token(&fixture.namespace, manifest::ACCOUNT).await?;
    let mut section = fixture.section();
    section.insert("bypass_api_service".to_owned(), bypass.into());
    let config = fixture.config_through(proxy, &json!({"token": token}), &section)?;
    fixture.api.make_pod(&fixture.namespace, name, &labels(SCOPE), "10.0.0.1").await?;
    Ok(fixture.without_pod(name, config))
}

/// Runs every store operation that a member performs.
async fn run_all_operations(a: &Member) -> Outcome {
    a.dcs.load(a.deadline()).await?;
    a.touch("initializing new cluster", "uninitialized").await?;
    a.dcs.initialize(InitializeWrite::CreateOnly, "", a.deadline()).await?;
    a.dcs.cancel_initialization(a.deadline()).await?;
    a.dcs.initialize(InitializeWrite::CreateOnly, "7123456789012345678", a.deadline()).await?;
    a.acquire().await?;
    a.renew().await?;
    a.dcs.set_config(&Map::from_iter([("ttl".to_owned(), 30.into())]), None, a.deadline()).await?;
    let status = Status { last_lsn: Lsn(1), retain_slots: vec!["b".to_owned()], ..Status::default() };
    a.dcs.write_status(&status, false, a.deadline()).await?;
    a.dcs.write_failsafe(&Map::from_iter([("a".to_owned(), "http://a".into())]), a.deadline()).await?;
    a.dcs.set_failover(&FailoverRequest { candidate: Some("b".into()), ..FailoverRequest::default() }, None, a.deadline()).await?;
    a.dcs.set_failover(&FailoverRequest::default(), None, a.deadline()).await?;
    a.dcs.set_sync(&SyncRecord { leader: Some("a".into()), ..SyncRecord::default() }, None, a.deadline()).await?;
    a.dcs.delete_sync(None, a.deadline()).await?;
    a.dcs.set_history(&json!([[1, 2, "x"]]), a.deadline()).await?;
    a.touch("running", "primary").await?;
    assert!(a.dcs.release_leader(Some(Lsn(42)), a.deadline()).await?);
    a.dcs.delete_cluster(a.deadline()).await?;
    Ok(())
}

pub(super) async fn manifests_apply_and_grant_sufficient_permissions(servers: Arc<Servers>) -> Outcome {
    for use_endpoints in [true, false] {
        let fixture = Fixture::new(Arc::clone(&servers), use_endpoints).await?;
        let name = manifest::name(use_endpoints);
        for object in manifest::objects(use_endpoints, &fixture.namespace)? {
            manifest::apply(&fixture.api, &fixture.namespace, &object).await.map_err(|error| format!("{name}: {error}"))?;
        }
        let proxy = FaultProxy::start(&servers).await?;
        let a = as_account(&fixture, &proxy, "demo-0", false).await?;
        run_all_operations(&a).await.map_err(|error| format!("{name}: {error}"))?;
        assert_eq!(proxy.requests_with_status(403), [], "{name}");
    }
    Ok(())
}

/// Applies the manifest's permissions for the cluster's namespace, except `verb` on `resource`.
async fn grant_all_except(fixture: &Fixture, resource: &str, verb: &str) -> Outcome {
    for mut object in manifest::rights(fixture.use_endpoints, &fixture.namespace)? {
        // Objects with an explicit namespace grant access to the list of API servers. Skip them.
        if !object["metadata"]["namespace"].is_null() {
            continue;
        }
        if object["kind"] == "Role"
            && let Some(rules) = object["rules"].as_array_mut()
        {
            for rule in rules.iter_mut().filter(|rule| rule["resources"] == json!([resource])) {
                rule["verbs"].as_array_mut().ok_or("a rule has verbs")?.retain(|other| other != verb);
            }
            rules.retain(|rule| rule["verbs"] != json!([]));
        }
        manifest::apply(&fixture.api, &fixture.namespace, &object).await?;
    }
    Ok(())
}

pub(super) async fn missing_permission_is_reported_without_losing_the_lock(servers: Arc<Servers>) -> Outcome {
    for use_endpoints in [true, false] {
        let state = plural(use_endpoints);
        let of_state = ["list", "watch", "get", "create", "patch", "deletecollection"].map(|verb| (state, verb));
        let of_pods = ["list", "watch", "patch"].map(|verb| ("pods", verb));
        let of_services = use_endpoints.then_some(("services", "create"));
        for (resource, verb) in of_state.into_iter().chain(of_pods).chain(of_services) {
            check_missing_permission(Fixture::new(Arc::clone(&servers), use_endpoints).await?, resource, verb).await?;
        }
    }
    Ok(())
}

async fn check_missing_permission(fixture: Fixture, resource: &str, verb: &str) -> Outcome {
    let state = plural(fixture.use_endpoints);
    grant_all_except(&fixture, resource, verb).await?;
    let proxy = FaultProxy::start(&fixture.servers).await?;
    let a = as_account(&fixture, &proxy, "demo-0", false).await?;
    let what = format!("{}, without {verb} on {resource}", manifest::name(fixture.use_endpoints));
    let denied =
        |error: dcs_core::Error| (error.kind == ErrorKind::Denied).then_some(()).ok_or_else(|| format!("{what}: {}", error.chain()));
    let load = a.dcs.load(a.deadline()).await;
    if verb == "list" {
        return Ok(denied(load.err().ok_or("it cannot be loaded")?)?);
    }
    load.map_err(|error| format!("{what}: {}", error.chain()))?;
    let won = a.dcs.attempt_to_acquire_leader(a.deadline()).await;
    if (resource, verb) == (state, "create") {
        denied(won.err().ok_or("it cannot be created")?)?;
        // Once the object exists, the `create` permission is no longer needed.
        let path = fixture.leader_path();
        let (collection, name) = path.rsplit_once('/').ok_or("a path")?;
        fixture.api.create(collection, &json!({"metadata": {"name": name, "labels": labels(SCOPE)}})).await?;
        a.dcs.load(a.deadline()).await?;
        a.acquire().await?;
    } else {
        assert!(matches!(won, Ok(Acquisition::Won(_))), "{what}: {won:?}");
    }
    // No missing permission may cause a held lock to be reported as lost.
    match a.try_renew().await {
        Ok(Renewal::Renewed(_)) => assert_ne!((resource, verb), (state, "patch")),
        Ok(Renewal::Lost) => return Err(format!("{what}: the lock was said to be lost").into()),
        Err(error) => {
            assert_eq!((resource, verb), (state, "patch"), "{}", error.chain());
            denied(error)?;
        }
    }
    match a.touch("running", "primary").await {
        Ok(_) => assert_ne!((resource, verb), ("pods", "patch")),
        Err(error) => {
            assert_eq!((resource, verb), ("pods", "patch"), "{}", error.chain());
            denied(error)?;
        }
    }
    // Other members still become visible, possibly with a delay.
    let b = fixture.member("demo-1", "10.0.0.2").await?;
    b.touch("running", "replica").await?;
    store_servers::eventually(&format!("{what}: another member is seen"), crate::WAIT_TIMEOUT, || async {
        let view = a.dcs.load(a.deadline()).await.map_err(|error| error.chain())?;
        let state = view.member(&"demo-1".into()).and_then(|member| member.record.state.clone());
        if state.as_deref() == Some("running") { Ok(()) } else { Err(format!("{state:?}")) }
    })
    .await;
    if verb != "patch" || resource != state {
        assert!(a.dcs.release_leader(None, a.deadline()).await.map_err(|error| format!("{what}: {}", error.chain()))?, "{what}");
    }
    let deleted = a.dcs.delete_cluster(a.deadline()).await;
    assert_eq!(deleted.is_err(), verb == "deletecollection", "{what}");
    assert!(!proxy.requests_with_status(403).is_empty(), "{what}: it was used");
    Ok(())
}

pub(super) async fn forbidden_server_discovery_falls_back_to_api_service(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_endpoints(Arc::clone(&servers)).await?;
    // Grant only the permissions in the cluster's own namespace.
    grant_all_except(&fixture, "nothing", "nothing").await?;
    let proxy = FaultProxy::start(&servers).await?;
    let a = as_account(&fixture, &proxy, "demo-0", true).await?;
    run_all_operations(&a).await?;
    assert_eq!(a.dcs.server(), Some(proxy.address().to_string()));
    assert_eq!(proxy.requests_with_status(403).len(), 1, "asked for once");
    Ok(())
}
