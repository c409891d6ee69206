//! Finds security settings that are present but have no value.
//!
//! An empty value counts as unset, as in Patroni, and switches the protection off. That is a warning. It is an error if the
//! operator supplied a value that was lost in parsing. Each source is checked before merging, because merging drops nulls.

use ha_engine::settings::values;
use serde_json::Value;

use super::error::{KeyError, KeyPlace};
use super::tree::{Entry, Mapping, Place};

const NO_REST_PASSWORD: &str = "the REST API requires no password";
const NO_SSLMODE: &str = "the PostgreSQL server's certificate is not verified";

/// The settings, and the effect of leaving each one unset.
const PROTECTIONS: [(&str, &str); 16] = [
    ("raft.password", "the Raft store requires no password"),
    ("raft.tls", "the Raft store requires no certificate"),
    ("restapi.auth", NO_REST_PASSWORD),
    ("restapi.authentication", NO_REST_PASSWORD),
    ("restapi.authentication.password", NO_REST_PASSWORD),
    ("restapi.certfile", "the REST API does not use TLS"),
    ("restapi.verify_client", "the REST API requires no client certificate"),
    ("restapi.allowlist", "it does not restrict who may use the REST API"),
    ("restapi.allowlist_include_members", "it does not restrict who may use the REST API"),
    ("zookeeper.set_acls", "new ZooKeeper nodes get no ACL"),
    ("zookeeper.use_ssl", "the connection to ZooKeeper does not use TLS"),
    ("exhibitor.set_acls", "new ZooKeeper nodes get no ACL"),
    ("exhibitor.use_ssl", "the connection to ZooKeeper does not use TLS"),
    ("postgresql.authentication.superuser.sslmode", NO_SSLMODE),
    ("postgresql.authentication.replication.sslmode", NO_SSLMODE),
    ("postgresql.authentication.rewind.sslmode", NO_SSLMODE),
];

/// The empty security settings of one or more sources.
#[derive(Clone, Debug, Default)]
pub(super) struct Blanks(Vec<Blank>);

#[derive(Clone, Debug)]
struct Blank {
    path: &'static str,
    effect: &'static str,
    place: Place,
    lost: Option<Lost>,
}

/// How a value that the operator supplied was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lost {
    /// YAML read it as a comment, an anchor or a tag.
    Unquoted,
    /// The variable cannot be decoded or parsed.
    Unreadable,
}

impl Blanks {
    /// Records that `path` has no value at `place`, if it is a security setting.
    pub(super) fn add(&mut self, path: &str, place: Place, lost: Option<Lost>) {
        if let Some(&(path, effect)) = PROTECTIONS.iter().find(|(known, _)| *known == path) {
            self.0.push(Blank { path, effect, place, lost });
        }
    }

    pub(super) fn extend(&mut self, other: &Self) {
        self.0.extend_from_slice(&other.0);
    }

    /// Records the empty security settings of `document`, which was parsed from `text`.
    pub(super) fn add_document(&mut self, document: &Mapping, text: &str) {
        for (path, _) in PROTECTIONS {
            let Some(entry) = document.find(path).filter(|entry| is_blank(path, &entry.node.to_value())) else { continue };
            let is_lost = matches!(path, "raft.password" | "restapi.auth") && has_unquoted_value(entry, text);
            self.add(path, entry.place.clone(), is_lost.then_some(Lost::Unquoted));
        }
    }

    /// Returns warnings about the empty settings that no other source sets in `merged`.
    ///
    /// # Errors
    ///
    /// Fails if a supplied value was lost in parsing.
    pub(super) fn check(&self, merged: &Mapping) -> Result<Vec<String>, KeyError> {
        let is_set = |path: &str| merged.find(path).is_some_and(|entry| !is_blank(path, &entry.node.to_value()));
        let is_protected = |blank: &Blank| PROTECTIONS.iter().any(|(path, effect)| is_set(path) && blank.is_covered_by(path, effect));
        let mut warnings = Vec::new();
        for Blank { path, effect, place, lost } in self.0.iter().filter(|blank| !is_protected(blank)) {
            let (problem, hint) = match lost {
                None => {
                    warnings.push(format!("{place}: `{path}` is empty, so {effect}; give it a value or remove it"));
                    continue;
                }
                Some(Lost::Unquoted) => {
                    ("is empty, because YAML does not read text that begins with `#`, `&` or `!` as a value", "put the value in quotes")
                }
                Some(Lost::Unreadable) => (
                    "cannot be read",
                    "correct the variable or unset it; it must be UTF-8, and list items with YAML punctuation need quotes",
                ),
            };
            return Err(KeyError {
                key: (*path).to_owned(),
                place: KeyPlace::Local(place.clone()),
                problem: format!("`{path}` {problem}; without it {effect}"),
                hint: Some(hint.to_owned()),
            });
        }
        Ok(warnings)
    }
}

impl Blank {
    /// Whether a value for `path` makes up for this empty setting. Several keys set the REST API password, and any one of them is enough.
    fn is_covered_by(&self, path: &str, effect: &str) -> bool {
        path == self.path || (effect == NO_REST_PASSWORD && self.effect == NO_REST_PASSWORD)
    }
}

fn is_blank(path: &str, value: &Value) -> bool {
    match value {
        Value::String(text) => text.trim().is_empty(),
        Value::Array(items) => items.iter().all(Value::is_null),
        // Where a mapping is expected, `false` and `0` count as unset. Elsewhere they are values.
        Value::Bool(_) | Value::Number(_) => path == "restapi.authentication" && !values::is_set(value),
        Value::Null | Value::Object(_) => !values::is_set(value),
    }
}

/// Whether the key is followed by text such as `#Secret`, `&Secret` or `!`. A `#` followed by a space is an intentional comment.
fn has_unquoted_value(entry: &Entry, text: &str) -> bool {
    let written = entry.place.position().and_then(|(line, column)| {
        let line = text.lines().nth(usize::try_from(line).ok()?.checked_sub(1)?)?;
        let from_key: String = line.chars().skip(usize::try_from(column).ok()?.saturating_sub(1)).collect();
        Some(from_key.split_once(':')?.1.split_whitespace().next()?.to_owned())
    });
    written.is_some_and(|word| word == "!" || (word.len() > 1 && word.starts_with(['#', '&'])))
}
