//! Warns about security settings that have no effect because another setting is missing or wrong.
//!
//! Patroni starts with all of these configurations, so the agent does too.

use ha_engine::settings::values;
use serde_json::{Map, Value};

use super::tree::{Places, join};

/// Returns one warning for each ineffective security setting or placeholder secret. Each begins with the setting's location.
pub(super) fn ineffective_settings(tree: &Map<String, Value>, places: &Places) -> Vec<String> {
    let mut audit = Audit { tree, places, warnings: Vec::new() };
    audit.rest_server();
    audit.rest_client();
    audit.stores();
    [audit.warnings, placeholders(tree, places)].concat()
}

/// Returns one message for each password or token that still has a placeholder value from a sample configuration.
pub(super) fn placeholders(tree: &Map<String, Value>, places: &Places) -> Vec<String> {
    let line = |path: String| {
        let place = places.nearest(&path).map(|place| format!("{place}: ")).unwrap_or_default();
        format!("{place}`{path}` is a placeholder; set a random value, such as the output of `openssl rand -hex 24`")
    };
    placeholders_in("", tree).into_iter().map(line).collect()
}

fn placeholders_in(section: &str, tree: &Map<String, Value>) -> Vec<String> {
    let is_placeholder = |text: &str| {
        let letters: String = text.chars().filter(|letter| letter.is_alphanumeric()).collect();
        ["changeme", "changemetoo", "replaceme", "fixme"].iter().any(|word| letters.eq_ignore_ascii_case(word))
    };
    let found = tree.iter().flat_map(|(key, value)| {
        let secret = match value {
            Value::Object(inner) => return placeholders_in(&join(section, key), inner),
            Value::String(text) if key == "auth" => text.split_once(':').map(|(_, password)| password),
            _ => value.as_str().filter(|_| key.ends_with("password") || key == "token"),
        };
        Vec::from_iter(secret.is_some_and(is_placeholder).then(|| join(section, key)))
    });
    found.collect()
}

struct Audit<'a> {
    tree: &'a Map<String, Value>,
    places: &'a Places,
    warnings: Vec<String>,
}

impl Audit<'_> {
    fn value(&self, path: &str) -> Option<&Value> {
        let (section, key) = path.split_once('.')?;
        self.tree.get(section)?.get(key).filter(|value| values::is_set(value))
    }

    fn has(&self, path: &str) -> bool {
        self.value(path).is_some()
    }

    fn text(&self, path: &str) -> String {
        self.value(path).map(values::text).unwrap_or_default().to_lowercase()
    }

    /// Warns about `path` if it is set.
    fn warn(&mut self, path: &str, problem: &str) {
        if self.has(path) {
            let place = self.places.nearest(path).map(|place| format!("{place}: ")).unwrap_or_default();
            self.warnings.push(format!("{place}`{path}` {problem}"));
        }
    }

    fn rest_server(&mut self) {
        let has_tls = self.has("restapi.certfile");
        let no_tls = "has no effect without `restapi.certfile`: the REST API uses plain HTTP and requires no client certificate";
        if !has_tls {
            self.warn("restapi.keyfile", no_tls);
        }
        match self.text("restapi.verify_client").as_str() {
            "none" => {}
            "optional" | "required" if !has_tls => self.warn("restapi.verify_client", no_tls),
            "optional" | "required" => {
                if !self.has("restapi.cafile") {
                    let problem = "accepts client certificates of every CA that the operating system trusts; set `restapi.cafile`";
                    self.warn("restapi.verify_client", problem);
                }
                if !self.has("ctl.certfile") {
                    let problem = "makes other members reject this node's failsafe requests, and changes by `quoratectl`; \
                                   set `ctl.certfile` and `ctl.keyfile`";
                    self.warn("restapi.verify_client", problem);
                }
            }
            _ => {
                self.warn("restapi.verify_client", "must be `none`, `optional` or `required`: the REST API requires no client certificate")
            }
        }
        if !self.has("restapi.authentication") && self.text("restapi.auth").split_once(':').is_some_and(|(_, password)| password.is_empty())
        {
            self.warn("restapi.auth", "has an empty password; write `USER:PASSWORD`");
        }
    }

    fn rest_client(&mut self) {
        if self.value("ctl.insecure").is_some_and(|value| values::bool_word(value).is_none()) {
            self.warn("ctl.insecure", "is not a boolean and counts as true: certificates are not verified; write `true` or `false`");
        }
        if !self.has("ctl.certfile") {
            self.warn("ctl.keyfile", "has no effect without `ctl.certfile`: no client certificate is presented");
        }
        let has_credentials =
            ["ctl.authentication", "ctl.auth", "restapi.authentication", "restapi.auth"].iter().any(|path| self.has(path));
        let is_verification_configured =
            self.has("ctl.cacert") || self.has("restapi.cafile") || self.value("ctl.insecure").is_some_and(values::switch);
        if has_credentials && !is_verification_configured {
            let problem =
                "is set without a CA: this agent sends the REST API password to members that it does not verify; set `ctl.cacert`";
            self.warn("restapi.certfile", problem);
        }
    }

    fn stores(&mut self) {
        for (store, tls_setting) in [
            ("etcd", "protocol: https"),
            ("etcd3", "protocol: https"),
            ("consul", "scheme: https"),
            ("zookeeper", "use_ssl: true"),
            ("exhibitor", "use_ssl: true"),
        ] {
            let path = |key: &str| format!("{store}.{key}");
            let uses_tls = ["protocol", "scheme"].iter().any(|key| self.text(&path(key)) == "https")
                || ["url", "proxy", "host", "hosts"].iter().any(|key| self.text(&path(key)).contains("https://"))
                || self.value(&path("use_ssl")).is_some_and(values::switch)
                // With SRV records, DNS selects the protocol, and the store client warns if it is HTTP.
                || ["srv", "discovery_srv", "srv_domain"].iter().any(|key| self.has(&path(key)));
            if let Some(file) = ["cacert", "cert"].map(path).into_iter().find(|path| !uses_tls && self.has(path)) {
                self.warn(&file, &format!("has no effect: the connection to the store is not encrypted; set `{tls_setting}`"));
            }
        }
    }
}

#[cfg(test)]
mod tests;
