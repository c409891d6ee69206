//! Builds the subsets of the leader's Endpoints, which determine where the leader Service routes clients.

use crate::config::Port;
use crate::object::{Address, Object, Subset, TargetRef};

/// The address and ports that the leader publishes.
#[derive(Clone, Debug)]
pub(crate) struct Wanted<'a> {
    /// The configured `pod_ip`. Defaults to the pod's own address.
    pub(crate) ip: Option<&'a str>,
    pub(crate) ports: &'a [Port],
    pub(crate) pod: Option<&'a Object>,
    pub(crate) namespace: &'a str,
    pub(crate) name: &'a str,
}

/// Returns subsets that point to this member, or `None` if the current subsets already do or the member's address is unknown.
pub(crate) fn pointing_to_us(current: Option<&Object>, wanted: &Wanted<'_>) -> Option<Vec<Subset>> {
    let current = current.and_then(|object| object.subsets.as_deref()).unwrap_or_default();
    let ip = wanted.ip.or_else(|| wanted.pod?.status.pod_ip.as_deref()).filter(|ip| !ip.is_empty())?;
    if are_up_to_date(current, ip, wanted.ports) {
        return None;
    }
    let mut address = Address { ip: ip.to_owned(), ..Address::default() };
    if let Some(pod) = wanted.pod {
        address.hostname = pod.spec.hostname.clone();
        address.node_name = pod.spec.node_name.clone();
        address.target_ref = Some(target(current, ip, pod, wanted));
    }
    Some(vec![Subset { addresses: Some(vec![address]), ports: Some(wanted.ports.to_vec()) }])
}

/// Returns an empty list of subsets, or `None` if the object already has no subsets.
pub(crate) fn cleared(current: &Object) -> Option<Vec<Subset>> {
    current.subsets.as_ref().is_some_and(|subsets| !subsets.is_empty()).then(Vec::new)
}

fn are_up_to_date(current: &[Subset], ip: &str, ports: &[Port]) -> bool {
    let [Subset { addresses: Some(addresses), ports: Some(current_ports) }] = current else { return false };
    let [address] = addresses.as_slice() else { return false };
    let same = |a: &Port, b: &Port| {
        let protocol = |port: &Port| port.protocol.as_deref().unwrap_or("TCP").to_owned();
        a.name == b.name && a.port == b.port && protocol(a) == protocol(b)
    };
    address.ip == ip && current_ports.len() == ports.len() && ports.iter().all(|port| current_ports.iter().any(|other| same(port, other)))
}

/// Returns the reference to this member's pod. An existing reference is kept, so that it does not change with every pod version.
fn target(current: &[Subset], ip: &str, pod: &Object, wanted: &Wanted<'_>) -> TargetRef {
    let addresses = current.iter().flat_map(|subset| subset.addresses.iter().flatten());
    let kept = addresses.filter(|address| address.ip == ip).find_map(|address| address.target_ref.clone());
    kept.filter(|target| target.name.as_deref() == Some(wanted.name)).unwrap_or_else(|| TargetRef {
        kind: Some("Pod".to_owned()),
        namespace: Some(wanted.namespace.to_owned()),
        name: Some(wanted.name.to_owned()),
        uid: pod.metadata.uid.clone(),
        resource_version: Some(pod.metadata.resource_version.clone()),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn endpoints(subsets: Value) -> Object {
        serde_json::from_value(json!({"subsets": subsets})).unwrap()
    }

    fn pod() -> Object {
        serde_json::from_value(json!({
            "metadata": {"name": "a", "uid": "u", "resourceVersion": "9"},
            "spec": {"hostname": "a", "nodeName": "node1"}, "status": {"podIP": "10.0.0.1"},
        }))
        .unwrap()
    }

    fn ports() -> Vec<Port> {
        vec![
            Port { name: Some("postgresql".to_owned()), port: 5432, protocol: None },
            Port { name: Some("x".to_owned()), port: 1, protocol: None },
        ]
    }

    fn write(current: Value, ip: Option<&str>, pod: Option<&Object>) -> Option<Value> {
        let ports = ports();
        let wanted = Wanted { ip, ports: &ports, pod, namespace: "default", name: "a" };
        pointing_to_us(Some(&endpoints(current)), &wanted).map(|subsets| serde_json::to_value(subsets).unwrap())
    }

    #[test]
    fn subset_has_one_address_with_pod_details() {
        let expected = json!([{
            "addresses": [{"ip": "10.0.0.1", "hostname": "a", "nodeName": "node1", "targetRef": {
                "kind": "Pod", "namespace": "default", "name": "a", "uid": "u", "resourceVersion": "9"}}],
            "ports": [{"name": "postgresql", "port": 5432}, {"name": "x", "port": 1}],
        }]);
        assert_eq!(write(json!(null), None, Some(&pod())), Some(expected));
        let bare = json!([{"addresses": [{"ip": "10.0.0.7"}], "ports": [{"name": "postgresql", "port": 5432}, {"name": "x", "port": 1}]}]);
        assert_eq!(write(json!([]), Some("10.0.0.7"), None), Some(bare));
    }

    #[test]
    fn matching_subsets_are_kept_regardless_of_port_order() {
        let right = json!([{"addresses": [{"ip": "10.0.0.1"}], "ports": [{"name": "x", "port": 1, "protocol": "TCP"}, {"name": "postgresql", "port": 5432}]}]);
        assert_eq!(write(right.clone(), None, Some(&pod())), None);
        assert!(write(right, Some("10.0.0.2"), Some(&pod())).is_some());
        let wrong = [
            json!([{"addresses": [{"ip": "10.0.0.1"}, {"ip": "10.0.0.2"}], "ports": [{"name": "x", "port": 1}, {"name": "postgresql", "port": 5432}]}]),
            json!([{"addresses": [{"ip": "10.0.0.1"}], "ports": [{"name": "x", "port": 2}, {"name": "postgresql", "port": 5432}]}]),
            json!([{"addresses": [{"ip": "10.0.0.1"}], "ports": [{"name": "x", "port": 1, "protocol": "UDP"}, {"name": "postgresql", "port": 5432}]}]),
            json!([{"addresses": [{"ip": "10.0.0.1"}], "ports": [{"name": "x", "port": 1}]}]),
            json!([{"notReadyAddresses": [{"ip": "10.0.0.1"}], "ports": [{"name": "x", "port": 1}, {"name": "postgresql", "port": 5432}]}]),
        ];
        for current in wrong {
            assert!(write(current.clone(), None, Some(&pod())).is_some(), "{current}");
        }
    }

    #[test]
    fn existing_reference_to_own_pod_is_kept() {
        let target = json!({"kind": "Pod", "namespace": "default", "name": "a", "uid": "u", "resourceVersion": "3"});
        let current = json!([{"addresses": [{"ip": "10.0.0.1", "targetRef": target}], "ports": [{"port": 7}]}]);
        let written = write(current, None, Some(&pod())).unwrap();
        assert_eq!(written[0]["addresses"][0]["targetRef"]["resourceVersion"], "3");
    }

    #[test]
    fn subsets_are_unchanged_without_a_pod_address() {
        assert_eq!(write(json!([]), None, None), None);
        let pending: Object = serde_json::from_value(json!({"metadata": {"name": "a"}})).unwrap();
        assert_eq!(write(json!([]), None, Some(&pending)), None);
    }

    #[test]
    fn subsets_are_cleared_only_if_not_empty() {
        assert_eq!(cleared(&endpoints(json!([{"addresses": [{"ip": "10.0.0.1"}]}]))), Some(Vec::new()));
        assert_eq!(cleared(&endpoints(json!(null))), None);
        assert_eq!(cleared(&endpoints(json!([]))), None);
    }
}
