//! Trials for the features whose [`Dcs`](crate::Dcs) methods have a default.
//!
//! A wrapper that does not forward such a method still compiles, and loses the feature. These trials therefore fail on a default, unless
//! the harness [declares](super::Harness::lacks_feature) that the backend lacks the feature.

use super::scene::{Actor, eventually};
use super::{Feature, Scene};
use crate::Error;
use crate::model::{Announcement, FailoverRequest, Lsn, Status};

pub(super) fn remedy(feature: Feature, methods: &str) -> String {
    format!("implement or forward {methods}, or declare `Feature::{feature:?}` in `Harness::lacks_feature`")
}

fn expect_implemented<T>(outcome: Result<T, Error>, feature: Feature, method: &str) -> T {
    outcome.unwrap_or_else(|error| panic!("{}; {}", error.chain(), remedy(feature, method)))
}

/// Loads the cluster until `is_visible` holds.
async fn expect_visible(reader: &Actor, remedy: String, is_visible: impl Fn() -> bool) {
    eventually("the write becoming visible", reader.timing.retry_timeout, || async {
        reader.view().await;
        if is_visible() { Ok(()) } else { Err(format!("nothing; {remedy}")) }
    })
    .await;
}

pub(super) async fn p01_fencing_tokens_are_implemented(scene: Scene) {
    let (a, b) = (scene.member("a").await, scene.member("b").await);
    a.wins().await;
    let first = Announcement::new(1, a.name.clone(), "old");
    assert!(expect_implemented(a.dcs.announce(&first, a.soon()).await, Feature::FencingTokens, "`announce`"));
    let updated = Announcement::new(1, a.name.clone(), "new");
    assert!(expect_implemented(a.dcs.update_announcement(&updated, a.soon()).await, Feature::FencingTokens, "`update_announcement`"));
    expect_visible(&b, remedy(Feature::FencingTokens, "`announcement`"), || b.dcs.announcement().as_ref() == Some(&updated)).await;
}

pub(super) async fn p02_sites_are_implemented(scene: Scene) {
    let (a, b) = (scene.member("a").await, scene.member("b").await);
    let request = FailoverRequest { leader: Some(a.name.clone()), ..FailoverRequest::default() };
    let written = b.dcs.set_failover_to_site(&request, "west", b.soon()).await;
    assert!(expect_implemented(written, Feature::Sites, "`set_failover_to_site`").is_applied());
    expect_visible(&b, remedy(Feature::Sites, "`sites`"), || b.dcs.sites().requested.as_deref() == Some("west")).await;

    a.dcs.set_site("east");
    a.wins().await;
    a.must("write the status", a.dcs.write_status(&Status { last_lsn: Lsn(7), ..Status::default() }, false, a.soon()).await);
    expect_visible(&b, remedy(Feature::Sites, "`set_site`"), || b.dcs.sites().current.as_deref() == Some("east")).await;
}

pub(super) async fn p03_operations_are_implemented(scene: Scene) {
    let a = scene.member("a").await;
    a.must("write the configuration", a.dcs.set_config(&serde_json::Map::new(), None, a.soon()).await);
    let load = async || a.must("load", a.dcs.load_with_operation(a.soon()).await).1;
    let written = a.dcs.set_operation("record", load().await.revision.as_ref(), a.soon()).await;
    assert!(expect_implemented(written, Feature::Operations, "`set_operation`").is_applied());
    assert_eq!(load().await.text, "record", "{}", remedy(Feature::Operations, "`load_with_operation`"));
}

pub(super) async fn p04_identity_is_implemented(scene: Scene) {
    let a = scene.member("a").await;
    assert_eq!(a.dcs.member_name(), Some(&a.name), "{}", remedy(Feature::Identity, "`member_name`"));
    assert!(!a.dcs.has_scope("another-cluster"), "{}", remedy(Feature::Identity, "`has_scope`"));
    assert_eq!(a.dcs.timing(), Some(a.timing), "{}", remedy(Feature::Identity, "`timing`"));
}

pub(super) async fn p05_key_value_access_is_implemented(scene: Scene) {
    let a = scene.member("a").await;
    assert!(a.dcs.key_value_store().is_some(), "{}", remedy(Feature::KeyValueAccess, "`key_value_store`"));
}
