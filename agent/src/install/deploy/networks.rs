//! Adds the access rule for a client network to the dynamic configuration, and checks a server's rules for that network. No I/O.

use anyhow::{Result, bail};
use ipnet::IpNet;
use serde::Deserialize;
use serde_json::Value;

use crate::install::init::render::{client_rule, last_rule};

/// The query for the rules of a server's `pg_hba.conf`, as one JSON array of [`Rule`].
pub(super) const RULES: &str = "SELECT coalesce(json_agg(r ORDER BY line_number), '[]') FROM pg_hba_file_rules r";

/// A row of `pg_hba_file_rules`. An invalid line has only its number and its error.
#[derive(Debug, Deserialize)]
pub(super) struct Rule {
    line_number: Option<u32>,
    r#type: Option<String>,
    database: Option<Vec<String>>,
    user_name: Option<Vec<String>>,
    address: Option<String>,
    netmask: Option<String>,
    auth_method: Option<String>,
    options: Option<Vec<String>>,
    error: Option<String>,
}

/// Returns the access rules of `config` with a rule for `network` added. Returns `None` if that rule exists, or if `config` has no
/// rules: a list with only the new rule would replace all of `pg_hba.conf`.
pub(super) fn with_rule_for(network: IpNet, config: &Value) -> Option<Vec<Value>> {
    let mut rules = config["postgresql"]["pg_hba"].as_array().filter(|rules| !rules.is_empty())?.clone();
    let new = client_rule(&network.to_string());
    // PostgreSQL uses the first rule that matches. The new one must not override any narrower restriction.
    let position = rules.iter().position(|rule| is_catch_all(&normalize(rule), network)).unwrap_or(rules.len());
    if rules[..position].iter().any(|rule| normalize(rule) == new) {
        return None;
    }
    rules.insert(position, new.into());
    Some(rules)
}

/// Whether `rule` rejects password-only logins from every address in the family of `network`.
fn is_catch_all(rule: &str, network: IpNet) -> bool {
    let ["host" | "hostssl", "all", "all", address, "reject"] = Vec::from_iter(rule.split(' '))[..] else { return rule == last_rule() };
    address == "all" || address.parse().is_ok_and(|range: IpNet| range.prefix_len() == 0 && range.contains(&network))
}

/// Returns a rule without its comment, and with single spaces between its fields.
fn normalize(rule: &Value) -> String {
    let rule = rule.as_str().unwrap_or_default();
    Vec::from_iter(rule.split('#').next().unwrap_or(rule).split_whitespace()).join(" ")
}

/// Fails with the reason unless `rules` let clients from `network` log in with TLS.
pub(super) fn ensure_admitted(network: IpNet, rules: &[Rule]) -> Result<()> {
    // PostgreSQL keeps its former rules if any line is invalid.
    if let Some((line, error)) = rules.iter().find_map(|rule| Some((rule.line_number.unwrap_or_default(), rule.error.as_ref()?))) {
        bail!("line {line} is invalid: {error}");
    }
    for rule in rules.iter().filter(|rule| rule.applies_to(network)) {
        let is_for_everyone = is_only(rule.database.as_deref(), "all") && is_only(rule.user_name.as_deref(), "all");
        let is_exact_rule = rule.range() == Some(network) && !is_only(rule.database.as_deref(), "replication");
        let rejects = rule.auth_method.as_deref() == Some("reject");
        let needs_certificate = rule.options.iter().flatten().any(|option| option.starts_with("clientcert"));
        if is_exact_rule && !rejects {
            return Ok(());
        }
        if is_for_everyone && (rejects || needs_certificate) {
            bail!("line {} refuses {network}, and no earlier one admits it", rule.line_number.unwrap_or_default());
        }
        if is_for_everyone {
            return Ok(());
        }
    }
    bail!("no line admits {network}")
}

impl Rule {
    /// Whether the rule matches TLS connections from all of `network`.
    fn applies_to(&self, network: IpNet) -> bool {
        let covers = self.address.as_deref() == Some("all") || self.range().is_some_and(|range| range.contains(&network));
        covers && matches!(self.r#type.as_deref(), Some("host" | "hostssl"))
    }

    fn range(&self) -> Option<IpNet> {
        IpNet::with_netmask(self.address.as_ref()?.parse().ok()?, self.netmask.as_ref()?.parse().ok()?).ok().map(|range| range.trunc())
    }
}

fn is_only(names: Option<&[String]>, name: &str) -> bool {
    names.is_some_and(|names| names == [name])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn network() -> IpNet {
        "10.1.0.0/16".parse().unwrap()
    }

    #[test]
    fn new_rule_is_inserted_before_first_catch_all() {
        let (new, last) = ("hostssl all all 10.1.0.0/16 scram-sha-256", "hostssl all all all scram-sha-256 clientcert=verify-ca");
        let (ban, ldap) = ("host all all 10.1.0.7/32 reject", "host all all 0.0.0.0/0 ldap");
        let (no_ipv4, no_ipv6) = ("host all all 0.0.0.0/0 reject", "host all all ::/0 reject");
        let spaced = "hostssl\tall all  10.1.0.0/16 scram-sha-256 # office";
        for (before, after) in [
            (json!([ban, last]), json!([ban, new, last])),
            (json!([no_ipv6, ban, no_ipv4, last]), json!([no_ipv6, ban, new, no_ipv4, last])),
            (json!([ldap, 7]), json!([ldap, 7, new])),
            (json!([last, new]), json!([new, last, new])),
            (json!([spaced, last]), Value::Null),
            (json!([]), Value::Null),
            (Value::Null, Value::Null),
        ] {
            assert_eq!(json!(with_rule_for(network(), &json!({"postgresql": {"pg_hba": before}}))), after, "{before}");
        }
    }

    #[test]
    fn first_rule_covering_network_decides_access() {
        let rule = |kind: &str, database: &str, range: &str, method: &str| {
            let range: IpNet = range.parse().unwrap();
            json!({"line_number": 4, "type": kind, "database": [database], "user_name": ["all"], "address": range.addr(),
                   "netmask": range.netmask(), "auth_method": method})
        };
        let exact = rule("hostssl", "all", "10.1.0.0/16", "scram-sha-256");
        let last = json!({"line_number": 9, "type": "hostssl", "database": ["all"], "user_name": ["all"], "address": "all",
                          "auth_method": "scram-sha-256", "options": ["clientcert=verify-ca"]});
        for (rules, expected) in [
            (json!([rule("host", "all", "10.1.0.7/32", "reject"), rule("host", "all", "::/0", "reject"), exact, last]), ""),
            (json!([rule("hostnossl", "all", "0.0.0.0/0", "reject"), rule("host", "all", "10.0.0.0/8", "md5")]), ""),
            (json!([rule("host", "shop", "10.1.0.0/16", "md5"), last]), ""),
            (json!([rule("host", "all", "10.0.0.0/8", "reject"), exact]), "line 4 refuses"),
            (json!([last, exact]), "line 9 refuses"),
            (json!([rule("host", "replication", "10.1.0.0/16", "md5")]), "no line admits"),
            (json!([exact, {"line_number": 7, "error": "end-of-line"}]), "line 7 is invalid"),
        ] {
            let parsed: Vec<Rule> = serde_json::from_value(rules.clone()).unwrap();
            let reason = ensure_admitted(network(), &parsed).err().map(|error| error.to_string()).unwrap_or_default();
            assert!(reason.starts_with(expected) && reason.is_empty() == expected.is_empty(), "{rules}: {reason}");
        }
    }
}
