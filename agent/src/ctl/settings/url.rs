//! Parses the store URL of `-d [SCHEME://][HOST][:PORT][/NAMESPACE]`.

use dcs_core::registry::{OpenError, Registry, StoreConfig, StoreUrl};

use crate::console::failure::Failure;

/// The scheme that each port implies if the URL has none. Any other port implies `etcd`, as in Patroni.
const SCHEMES: [(&str, u16); 3] = [("zookeeper", 2181), ("exhibitor", 8181), ("consul", 8500)];

/// Parses `url`. Unlike a [`StoreUrl`] it may lack the scheme, and credentials before the host are ignored.
///
/// # Errors
///
/// The scheme is not that of a store, or the port is not a number.
pub(super) fn parse(registry: &Registry, url: &str) -> Result<StoreConfig, Failure> {
    let failure = |error: OpenError| Failure::error(error.message);
    let (scheme, rest) = url.split_once("//").filter(|(scheme, _)| !scheme.contains(['?', '@'])).unwrap_or(("", url));
    let address = rest.split('?').next().unwrap_or_default();
    let host_start = address.rfind('@').filter(|at| !address[..*at].contains('/')).map_or(0, |at| at + 1);
    let rest = &rest[host_start..];
    let scheme = match scheme.strip_suffix(':').unwrap_or(scheme) {
        "" => {
            let port = StoreUrl::parse(&format!("etcd://{rest}")).map_err(failure)?.hosts.first().and_then(|(_, port)| *port);
            SCHEMES.iter().find(|(_, default_port)| port == Some(*default_port)).map_or("etcd", |(scheme, _)| scheme)
        }
        scheme => scheme,
    };
    if registry.factory(&scheme.to_ascii_lowercase()).is_err() {
        return Err(Failure::error(format!("Unknown dcs scheme: {scheme}")));
    }
    registry.read_url(&format!("{scheme}://{rest}")).map_err(failure)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::StoreConfig;
    use crate::config::LocalConfig;
    use crate::console::failure::Failure;

    fn parse(url: &str) -> Result<StoreConfig, Failure> {
        super::parse(&crate::builtin_stores(), url)
    }

    fn tree(url: &str) -> Value {
        LocalConfig::empty().with_store(parse(url).expect("a store")).tree().clone().into()
    }

    /// Must hold: T1-2
    #[test]
    fn missing_url_parts_get_defaults() {
        for (url, expected) in [
            ("", json!({"etcd": {"host": "localhost:2379"}})),
            ("etcd://:2399", json!({"etcd": {"host": "localhost:2399"}})),
            ("etcd3://h:2379/ns", json!({"etcd3": {"host": "h:2379"}, "namespace": "/ns"})),
            ("etcd3://h/", json!({"etcd3": {"host": "h:2379"}})),
            ("localhost:8500", json!({"consul": {"host": "localhost:8500"}})),
            ("localhost:2181", json!({"zookeeper": {"hosts": ["localhost:2181"]}})),
            ("//h:8181", json!({"exhibitor": {"hosts": ["h"], "port": 8181}})),
            ("h:2379", json!({"etcd": {"host": "h:2379"}})),
            ("ETCD3://user:secret@h", json!({"etcd3": {"host": "h:2379"}})),
            ("etcd3://a,b:1?username=u&password=p%26@", json!({"etcd3": {"hosts": ["a:2379", "b:1"], "username": "u", "password": "p&@"}})),
            ("raft://a,b", json!({"raft": {"partner_addrs": ["a:2222", "b:2222"]}})),
            ("h:1?password=a//b", json!({"etcd": {"host": "h:1", "password": "a//b"}})),
            ("etcd3://[::1]:2380", json!({"etcd3": {"host": "[::1]:2380"}})),
        ] {
            assert_eq!(tree(url), expected, "{url}");
        }
    }

    #[test]
    fn url_replaces_all_configured_stores() {
        let file = json!({"kubernetes": {}, "etcd3": {"host": "x"}, "raft": {}, "namespace": "a", "scope": "s"});
        let config = LocalConfig::empty().changed(|tree| tree.clone_from(file.as_object().expect("an object")));
        let tree = Value::from(config.with_store(parse("etcd3://y").expect("a store")).tree().clone());
        assert_eq!(tree, json!({"namespace": "a", "scope": "s", "etcd3": {"host": "y:2379"}}));
    }

    #[test]
    fn invalid_store_url_is_rejected() {
        let message = |url| parse(url).map(|_| ()).map_err(|failure| failure.to_string());
        assert_eq!(message("redis://h"), Err("Unknown dcs scheme: redis".to_owned()));
        assert_eq!(message("etcd3://h:x"), Err("The port `x` in `etcd3://h:x` is not a port".to_owned()));
        for url in ["etcd3://u:ge/heim@h", "etcd3://u:12/heim@h", "etcd3://u:g@e/heim@h"] {
            assert!(message(url).is_err_and(|text| text.contains("credentials as parameters") && !text.contains("heim")), "{url}");
        }
        assert!(message("etcd3://h?protocl=https").is_err_and(|text| text.contains("did you mean `protocol`?")));
    }
}
