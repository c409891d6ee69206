//! Admits a further client network in the dynamic configuration. Pure.

use serde_json::Value;

use crate::cli::init::render::{client_rule, last_rule};

/// The access rules of `config` with one for `network`. `None` if they have it, or if the files are not managed there: a list with
/// only this rule would replace all of `pg_hba.conf`.
pub(super) fn with_rule_for(network: &str, config: &Value) -> Option<Vec<Value>> {
    let mut rules = config["postgresql"]["pg_hba"].as_array().filter(|rules| !rules.is_empty())?.clone();
    let new = client_rule(network);
    // PostgreSQL uses the first rule that matches.
    let position = rules.iter().position(refuses_every_password).unwrap_or(rules.len());
    if rules[..position].iter().any(|rule| fields(rule) == new) {
        return None;
    }
    rules.insert(position, new.into());
    Some(rules)
}

fn refuses_every_password(rule: &Value) -> bool {
    let rule = fields(rule);
    let rejects_all =
        matches!(Vec::from_iter(rule.split(' '))[..], ["host" | "hostssl", "all", "all", "all" | "0.0.0.0/0" | "::/0" | "::0/0", "reject"]);
    rejects_all || rule == last_rule()
}

/// A rule without its comment, and with one blank between fields.
fn fields(rule: &Value) -> String {
    let rule = rule.as_str().unwrap_or_default();
    Vec::from_iter(rule.split('#').next().unwrap_or(rule).split_whitespace()).join(" ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rule_precedes_only_those_that_refuse_all_clients() {
        let (new, last) = ("hostssl all all 10.1.0.0/16 scram-sha-256", "hostssl all all all scram-sha-256 clientcert=verify-ca");
        let (ban, ldap) = ("host all all 10.1.0.7/32 reject", "host all all 0.0.0.0/0 ldap");
        let spaced = "hostssl\tall all  10.1.0.0/16 scram-sha-256 # office";
        for (before, after) in [
            (json!([ban, last]), json!([ban, new, last])),
            (json!(["host all all 0.0.0.0/0 reject", last]), json!([new, "host all all 0.0.0.0/0 reject", last])),
            (json!([ldap, 7]), json!([ldap, 7, new])),
            (json!([last, new]), json!([new, last, new])),
            (json!([spaced, last]), Value::Null),
            (json!([]), Value::Null),
            (Value::Null, Value::Null),
        ] {
            assert_eq!(json!(with_rule_for("10.1.0.0/16", &json!({"postgresql": {"pg_hba": before}}))), after, "{before}");
        }
    }
}
