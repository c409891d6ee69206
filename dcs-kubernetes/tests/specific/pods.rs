//! The labels and the status that members publish on their pods.

use std::sync::Arc;

use dcs_core::{Dcs, ErrorKind, Fate, Touched};
use dcs_kubernetes::Config;
use serde_json::json;
use store_servers::Servers;

use crate::support::as_admin;
use crate::support::fault_proxy::{FaultProxy, Request};
use crate::{ADMIN, Fixture, Outcome, annotation};

pub(super) async fn pod_is_patched_atomically_and_only_on_change(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_endpoints(Arc::clone(&servers)).await?;
    let proxy = FaultProxy::start(&servers).await?;
    let mut section = fixture.section();
    section.insert("leader_label_value".to_owned(), "master".into());
    section.insert("tmp_role_label".to_owned(), "tmp_role".into());
    section.insert("bootstrap_labels".to_owned(), json!({"boots": "yes"}));
    let config = fixture.config_through(&proxy, &json!({"token": ADMIN}), &section)?;
    let a = fixture.member_with("a", "10.0.0.1", config).await?;
    // A reload does not change label names.
    section.insert("role_label".to_owned(), "another".into());
    a.dcs.set_access(&fixture.config_through(&proxy, &json!({"token": ADMIN}), &section)?).await?;
    let steps = [
        ("initializing new cluster", "uninitialized", false, None, None, Some("yes")),
        ("running", "replica", false, Some("replica"), Some("replica"), None),
        ("running", "replica", true, Some("master"), Some("primary"), None),
        ("running", "primary", true, Some("master"), Some("primary"), None),
        ("running", "primary", false, None, None, None),
        ("stopped", "demoted", false, None, None, None),
    ];
    let mut leads = false;
    for (state, role, leading, label, tmp, boots) in steps {
        if leading && !leads {
            a.acquire().await?;
        } else if leads && !leading {
            assert!(a.dcs.release_leader(None, a.deadline()).await?);
        }
        leads = leading;
        let before = proxy.count(Request::PatchPod);
        let touched = a.touch(state, role).await?;
        assert_eq!(a.touch(state, role).await?, Touched::Unchanged, "{state} {role}");
        let patches = proxy.count(Request::PatchPod) - before;
        assert_eq!(patches, usize::from(touched == Touched::Written), "{state} {role}");
        let pod = fixture.pod("a").await?;
        let labels = &pod["metadata"]["labels"];
        assert_eq!((labels["role"].as_str(), labels["tmp_role"].as_str(), labels["boots"].as_str()), (label, tmp, boots), "{state} {role}");
        assert_eq!(annotation(&pod, "status"), Some(format!(r#"{{"state":"{state}","role":"{role}"}}"#).as_str()));
        assert_eq!(labels["cluster-name"], crate::SCOPE, "what others put there stays");
    }
    // A label that another client overwrote is restored.
    assert_eq!(a.touch("running", "replica").await?, Touched::Written);
    let path = format!("/api/v1/namespaces/{}/pods/a", fixture.namespace);
    fixture.api.patch(&path, &json!({"metadata": {"labels": {"role": "something"}}})).await?;
    store_servers::eventually("the label is put right", crate::WAIT_TIMEOUT, || async {
        match a.touch("running", "replica").await {
            Ok(Touched::Written) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    assert_eq!(fixture.pod("a").await?["metadata"]["labels"]["role"], "replica");
    Ok(())
}

pub(super) async fn missing_pod_is_reported_as_misconfiguration(servers: Arc<Servers>) -> Outcome {
    let fixture = Fixture::with_config_maps(Arc::clone(&servers)).await?;
    let config: Config = as_admin(&servers, &fixture.section())?;
    let a = fixture.without_pod("a", config);
    a.dcs.load(a.deadline()).await?;
    let error = a.touch("running", "replica").await.err().ok_or("there is no pod")?;
    assert_eq!((error.kind, error.fate), (ErrorKind::Misconfigured, Fate::NotApplied));
    assert!(error.chain().contains("404 NotFound"), "{}", error.chain());
    // The member can still lead, because the lock is not stored on the pod. Its address is unknown, so no subsets are written.
    a.acquire().await?;
    a.renew().await
}
