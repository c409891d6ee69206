//! The body of `GET /journal`.

use std::collections::BTreeMap;

use ha_engine::decide::journal::Rule;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::status::Health;

/// A node's decisions. Patroni responds to this route with its status, which has no `entries`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Journal {
    #[serde(default)]
    pub(crate) name: String,
    #[serde(default)]
    pub(crate) scope: String,
    /// The number of entries that no longer fit.
    #[serde(default)]
    pub(crate) forgotten: u64,
    pub(crate) entries: Vec<Entry>,
    #[serde(default)]
    pub(crate) health: Health,
    /// The REST address of each member that the node last saw.
    #[serde(default)]
    pub(crate) members: BTreeMap<String, String>,
}

/// One decision. A repeated one keeps its position, and updates `last_time` and `count`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Entry {
    pub(crate) number: u64,
    pub(crate) time: String,
    pub(crate) last_time: String,
    pub(crate) count: u64,
    pub(crate) rule: String,
    pub(crate) outcome: String,
    pub(crate) what: String,
    pub(crate) facts: Map<String, Value>,
    pub(crate) candidates: Vec<Candidate>,
}

/// The verdict on a member that a decision has considered.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Candidate {
    pub(crate) member: String,
    pub(crate) reason: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) position: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) timeline: Option<u32>,
}

impl Entry {
    pub(crate) fn has_rule(&self, rule: Rule) -> bool {
        self.rule == rule.name()
    }

    pub(crate) fn fact(&self, name: &str) -> Option<&str> {
        self.facts.get(name)?.as_str()
    }
}

impl From<&ha_engine::journal::Entry> for Entry {
    fn from(entry: &ha_engine::journal::Entry) -> Self {
        let record = &entry.record;
        let candidates = record.candidates.iter().map(|candidate| Candidate {
            member: candidate.member.to_string(),
            reason: candidate.reason.clone(),
            position: candidate.position.map(|position| position.to_string()),
            timeline: candidate.timeline.map(|timeline| timeline.0),
        });
        Self {
            number: entry.number,
            time: format!("{:.3}", entry.first),
            last_time: format!("{:.3}", entry.last),
            count: entry.count,
            rule: record.rule.name().to_owned(),
            outcome: record.rule.outcome().as_str().to_owned(),
            what: record.what.clone(),
            facts: record.facts.iter().map(|fact| (fact.name.to_owned(), fact.value.clone().into())).collect(),
            candidates: candidates.collect(),
        }
    }
}
