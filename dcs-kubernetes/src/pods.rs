//! Publishes this member on its pod: labels for Service selectors, and an annotation for the other members.

pub(crate) mod lifecycle;

use std::collections::BTreeMap;

use dcs_core::codec;
use dcs_core::model::{MemberRecord, Role, ServerState};
use serde_json::{Value, json};

use crate::config::PodLabels;
use crate::object::{Object, annotation};

/// The desired labels of a pod. `None` means that the label must be absent.
pub(crate) type Labels = BTreeMap<String, Option<String>>;

/// Computes the pod labels for `record`. `leads` is whether this member is known to hold the lock.
pub(crate) fn labels(config: &PodLabels, record: &MemberRecord, leads: bool) -> Labels {
    let is = |state: ServerState| record.state.as_deref() == Some(state.as_str());
    let reported_role = record.role.as_deref();
    let (role, plain) = if leads {
        let standby = reported_role == Some(Role::StandbyLeader.as_str());
        (Some(if standby { config.standby_leader.as_str() } else { config.leader.as_str() }), Some(Role::Primary.as_str()))
    } else if is(ServerState::Running) && reported_role != Some(Role::Primary.as_str()) {
        // A Service must not select a primary that lacks the lock.
        let replica = reported_role == Some(Role::Replica.as_str());
        (if replica { Some(config.follower.as_str()) } else { reported_role }, reported_role)
    } else {
        (None, None)
    };
    let mut labels = Labels::from([(config.role.clone(), role.map(str::to_owned))]);
    if let Some(name) = &config.tmp_role {
        labels.insert(name.clone(), plain.map(str::to_owned));
    }
    let bootstraps = [
        ServerState::InitializingNewCluster,
        ServerState::RunningCustomBootstrap,
        ServerState::StartingAfterCustomBootstrap,
        ServerState::CreatingReplica,
    ];
    let bootstraps = bootstraps.into_iter().any(is);
    labels.extend(config.bootstrap.iter().map(|(name, value)| (name.clone(), bootstraps.then(|| value.clone()))));
    labels
}

/// Returns whether the pod already has these labels and an equivalent status annotation.
pub(crate) fn is_up_to_date(pod: &Object, labels: &Labels, status: &str) -> bool {
    let parse = |text: &str| serde_json::from_str::<Value>(text).ok();
    let same = match (pod.annotation(annotation::STATUS).and_then(parse), parse(status)) {
        (Some(stored), Some(new)) => codec::same_value(&stored, &new),
        _ => false,
    };
    same && labels.iter().all(|(name, value)| pod.label(name) == value.as_deref())
}

/// Builds a patch that updates the labels and the status atomically. The patch removes only labels that exist.
pub(crate) fn patch(pod: Option<&Object>, labels: &Labels, status: &str) -> Value {
    let exists = |name: &str| pod.is_some_and(|pod| pod.label(name).is_some());
    let changes: Labels =
        labels.iter().filter(|(name, value)| value.is_some() || exists(name)).map(|(n, v)| (n.clone(), v.clone())).collect();
    json!({"metadata": {"labels": changes, "annotations": {annotation::STATUS: status}}})
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config() -> PodLabels {
        PodLabels {
            role: "role".to_owned(),
            leader: "master".to_owned(),
            standby_leader: "standby".to_owned(),
            follower: "follower".to_owned(),
            tmp_role: Some("tmp".to_owned()),
            bootstrap: [("boots".to_owned(), "yes".to_owned())].into(),
        }
    }

    fn shown(state: &str, role: &str, leads: bool) -> [Option<String>; 3] {
        let record = MemberRecord { state: Some(state.to_owned()), role: Some(role.to_owned()), ..MemberRecord::default() };
        let labels = labels(&config(), &record, leads);
        ["role", "tmp", "boots"].map(|name| labels[name].clone())
    }

    #[test]
    fn role_labels_depend_on_state_role_and_lock() {
        let cases = [
            ("running", "standby_leader", true, Some("standby"), Some("primary")),
            ("running", "primary", true, Some("master"), Some("primary")),
            ("running", "promoted", true, Some("master"), Some("primary")),
            ("stopped", "primary", true, Some("master"), Some("primary")),
            ("running", "replica", false, Some("follower"), Some("replica")),
            ("running", "standby_leader", false, Some("standby_leader"), Some("standby_leader")),
            ("running", "demoted", false, Some("demoted"), Some("demoted")),
            ("running", "primary", false, None, None),
            ("starting", "replica", false, None, None),
            ("stopped", "replica", false, None, None),
        ];
        for (state, role, leads, label, tmp) in cases {
            let [shown_role, shown_tmp, boots] = shown(state, role, leads);
            assert_eq!((shown_role.as_deref(), shown_tmp.as_deref(), boots), (label, tmp, None), "{state} {role} {leads}");
        }
    }

    #[test]
    fn bootstrap_labels_are_set_only_during_bootstrap() {
        for state in ["initializing new cluster", "running custom bootstrap script", "starting after custom bootstrap", "creating replica"]
        {
            assert_eq!(shown(state, "uninitialized", false)[2].as_deref(), Some("yes"), "{state}");
        }
        for state in ["running", "starting", "initdb failed", "custom bootstrap failed"] {
            assert_eq!(shown(state, "replica", false)[2], None, "{state}");
        }
    }

    #[test]
    fn status_comparison_ignores_json_key_order() {
        let pod: Object = serde_json::from_value(json!({"metadata": {
            "labels": {"role": "replica", "other": "x"}, "annotations": {"status": r#"{"b": "1", "a": 2}"#}}}))
        .unwrap();
        let labels = Labels::from([("role".to_owned(), Some("replica".to_owned())), ("tmp".to_owned(), None)]);
        assert!(is_up_to_date(&pod, &labels, r#"{"a":2,"b":"1"}"#));
        assert!(!is_up_to_date(&pod, &labels, r#"{"a":3,"b":"1"}"#));
        assert!(!is_up_to_date(&pod, &Labels::from([("role".to_owned(), None)]), r#"{"a":2,"b":"1"}"#));
        assert!(!is_up_to_date(&Object::default(), &Labels::new(), "{}"));
    }
}
