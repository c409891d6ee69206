//! Handles repeated keys in a mapping. The last value wins, as in PyYAML, so that every existing file keeps its meaning.
//!
//! The exception is a second `quorate` section appended to a file from `quorate init`. The first section supplies the REST API's password,
//! and no version accepts the file without it. Merging the two sections therefore changes no working configuration.

use crate::config::tree::{Content, Entry, Mapping};

const WRITTEN_TWICE: &str = "is written twice";

/// The sections whose `authentication` is invalid without a password.
const PASSWORD_SECTIONS: [&str; 2] = ["restapi", "ctl"];

pub(in crate::config) fn is_about_repeated_key(warning: &str) -> bool {
    warning.contains(WRITTEN_TWICE)
}

/// Adds `entry`, whose dotted path is `path`. Returns a warning if that discards an earlier value.
pub(super) fn insert(mapping: &mut Mapping, entry: Entry, path: &str) -> Option<String> {
    if path == "quorate" && would_lose_password(mapping, &entry) {
        let mut appended = Mapping::default();
        appended.insert(entry);
        mapping.patch(appended);
        return None;
    }
    let place = entry.place.clone();
    let earlier = mapping.insert(entry)?;
    Some(format!("{place}: `{path}` {WRITTEN_TWICE} (first at {}); the last value counts", earlier.place))
}

/// Whether replacing the `quorate` section of `root` by `later` would leave a user name without its password.
fn would_lose_password(root: &Mapping, later: &Entry) -> bool {
    let Content::Mapping(later) = &later.node.content else { return false };
    let has_file_for = |secret_files: Option<&Entry>, key: &str| match secret_files.map(|entry| &entry.node.content) {
        Some(Content::Mapping(files)) => files.get(key).is_some(),
        _ => false,
    };
    PASSWORD_SECTIONS.into_iter().any(|section| {
        let password = format!("{section}.authentication.password");
        let needs_file = root.find(&format!("{section}.authentication.username")).is_some() && root.find(&password).is_none();
        needs_file && has_file_for(root.find("quorate.secret_files"), &password) && !has_file_for(later.get("secret_files"), &password)
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use crate::config::tree::Source;
    use crate::config::yaml::{Document, parse};

    const GENERATED: &str = "restapi: {authentication: {username: admin}}
quorate: {relative_paths: true, secret_files: {restapi.authentication.password: rest}}
";

    fn document(text: &str) -> Document {
        parse(text, &Arc::new(Source::File("q.yml".into()))).unwrap()
    }

    #[test]
    fn sections_appended_to_generated_file_are_merged() {
        let merged = document(&format!("{GENERATED}quorate: {{lease_guard: 'off'}}\nquorate: {{secret_files: {{raft.password: raft}}}}\n"));
        let files = json!({"restapi.authentication.password": "rest", "raft.password": "raft"});
        assert_eq!(merged.root.to_value()["quorate"], json!({"relative_paths": true, "secret_files": files, "lease_guard": "off"}));
        assert_eq!(merged.warnings, [""; 0]);
    }

    #[test]
    fn last_quorate_section_wins_if_no_password_is_lost() {
        for (first, last) in [
            ("quorate: {lease_guard: 'off'}\n", json!({"restore_method": "cp"})),
            (GENERATED, json!({"secret_files": {"restapi.authentication.password": "other"}})),
            (GENERATED.replace("admin", "admin, password: inline").as_str(), json!({"restore_method": "cp"})),
        ] {
            let parsed = document(&format!("{first}quorate: {last}\n"));
            assert_eq!(parsed.root.to_value()["quorate"], last);
            assert!(matches!(&parsed.warnings[..], [one] if one.contains("`quorate` is written twice")), "{:?}", parsed.warnings);
        }
    }

    #[test]
    fn overriding_merged_key_causes_no_warning() {
        let parsed = document("base: &base {a: 1, b: 2}\nother:\n  <<: *base\n  a: 3\n");
        assert_eq!(parsed.root.to_value()["other"], json!({"a": 3, "b": 2}));
        assert_eq!(parsed.warnings, [""; 0]);
    }
}
