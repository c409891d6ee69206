//! A node's pgBackRest files, and the migration from the scripts of earlier versions. No I/O.
//!
//! The agent generates [`CONFIGURATION`] from `quorate.backup`, which includes [`KEYS`] and the user's layers. Earlier versions installed
//! that file, together with four scripts.

use anyhow::{Result, bail, ensure};
use ha_engine::settings::Repository;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::edits::{CustomLayer, Replacement, changed_keys};
use super::syntax::{Syntax, patch};
use super::{Files, Layer, baseline};

pub(in crate::install) const CONFIGURATION: &str = "pgbackrest.conf";
/// The file with the S3 keys.
pub(in crate::install) const KEYS: &str = "pgbackrest.keys.conf";
pub(in crate::install) const ENCRYPTION_KEY: &str = "backup.key";

/// The scripts of earlier versions, and the digests of their unedited content.
pub(in crate::install) const SCRIPTS: [(&str, &str); 4] = [
    ("archive.sh", "03672cc151c686ca7051889fd098970ff44b58472ad1dfe375b7cdde13422e1a"),
    ("backup.sh", "d01950ab9646e974164c142f117c360b928deb2fc3ed23b5221846303809a61a"),
    ("probe.sh", "7dd3750ae2525d41f93f2ddb04278a09ee76d098bbf71588efc08148a172fc3f"),
    ("unused.sh", "a8cef646066a3f0ceaac4263864e913a66e698c40cbf9046809272dd013c2968"),
];

/// The backup retention in a configuration that an earlier version installed. Ordered from shortest to longest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub(in crate::install) enum Retention {
    Days(u32),
    Forever,
    /// Retention by number of backups, which cannot be converted to days.
    Count,
}

/// Whether `text` is a configuration that an earlier version installed, and that no agent has replaced yet.
pub(in crate::install) fn is_legacy_configuration(text: &str) -> bool {
    !text.trim().is_empty() && !Repository::is_generated(text)
}

/// Returns the longest retention in any section of `text`, which is the installed configuration at `path`.
pub(in crate::install) fn retention_in(text: &str, path: &str) -> Result<Retention> {
    let settings = Syntax::Ini.parse(text, path)?;
    let values = |name: &'static str| {
        let sections = settings.as_object().into_iter().flat_map(|sections| sections.values());
        sections.filter_map(move |options| options[format!("repo1-{name}")][0].as_str().or(options[name][0].as_str()))
    };
    let Some(longest) = values("retention-full").map(|days| days.parse().map_or(Retention::Forever, Retention::Days)).max() else {
        return Ok(Retention::Forever);
    };
    let is_time = values("retention-full-type").next().is_some() && values("retention-full-type").all(|kind| kind == "time");
    Ok(if is_time { longest } else { Retention::Count })
}

/// Returns the new content of the last layer in `own`, if the installed configuration at `path` has edits that the layers lack.
pub(in crate::install) fn edits_in(present: &str, path: &str, baselines: &[String], layers: &[CustomLayer]) -> Result<Option<String>> {
    // Without a baseline, every option counts as an edit by the user.
    let generated = baselines.first().map_or("", String::as_str);
    let replacement = Replacement { path, syntax: Syntax::Ini, baselines, present: Some(present), generated, layers, known_partners: &[] };
    Ok(replacement.decide()?.moved_edits)
}

/// Returns the scripts in `files` that the node's `settings` do not use. Fails if one was edited, because the edit would be silently lost.
pub(in crate::install) fn unused_scripts(files: &Files, settings: &Value, directory: &str) -> Result<Vec<&'static str>> {
    let commands = settings.to_string();
    let mut unused = Vec::new();
    for (name, digest) in SCRIPTS.into_iter().filter(|(name, _)| !commands.contains(name)) {
        let Some(text) = files.get(name) else { continue };
        ensure!(
            baseline(name, &text.replace("\r\n", "\n")) == digest,
            "{directory}/{name} has been edited, and the agent no longer runs it\n\n\
             hint: put its pgBackRest options into settings/{CONFIGURATION} and restore the file, or name it in a command of your own, \
             such as `quorate.backup_command` in settings/patroni.yml"
        );
        unused.push(name);
    }
    Ok(unused)
}

/// Merges the options of the files with these `names`. Later files take precedence.
fn merged(files: &Files, names: impl IntoIterator<Item = String>) -> Result<Value> {
    let mut options = json!({});
    for name in names {
        patch(&mut options, &Syntax::Ini.parse(files.get(&name).map_or("", String::as_str), &name)?);
    }
    Ok(options)
}

pub(in crate::install) fn layers() -> [String; 3] {
    [Layer::All, Layer::Member, Layer::Local].map(|layer| layer.of(CONFIGURATION))
}

/// Returns the dotted keys of the options that differ between a node's `old` and `new` files.
pub(in crate::install) fn changed_options(old: &Files, new: &Files) -> Result<Vec<String>> {
    let options = |files| merged(files, [KEYS.to_owned()].into_iter().chain(layers()));
    // Errors in the old files are ignored, so that an invalid file can be repaired.
    Ok(changed_keys(&options(old).unwrap_or(json!({})), &options(new)?))
}

/// Fails if custom options in the `new` files would silently override new S3 keys or a new repository location.
pub(in crate::install) fn ensure_no_conflict(old: &Files, new: &Files, has_moved: bool) -> Result<()> {
    const LOCATION: [&str; 4] = ["repo1-type", "repo1-path", "repo1-s3-bucket", "repo1-s3-endpoint"];
    const CREDENTIALS: [&str; 3] = ["repo1-s3-key", "repo1-s3-key-secret", "repo1-s3-token"];
    let has_new_keys = old.get(KEYS).is_some_and(|keys| Some(keys) != new.get(KEYS));
    for layer in layers() {
        for key in changed_keys(&json!({}), &merged(new, [layer.clone()])?) {
            let option = key.rsplit('.').next().unwrap_or_default();
            if (has_moved && LOCATION.contains(&option)) || (has_new_keys && CREDENTIALS.contains(&option)) {
                bail!("{layer} has your own value for `{key}`, which this change sets too\n\nhint: remove your value there");
            }
        }
    }
    Ok(())
}

/// Fails if `new` would replace a different encryption key at `path`, which may be the only copy of that key.
pub(in crate::install) fn ensure_key_unchanged(path: &str, present: Option<&str>, new: &str) -> Result<()> {
    ensure!(
        present.is_none_or(|present| present.trim() == new.trim()),
        "{path} holds another encryption key, and no command replaces one\n\nhint: if no backup needs that key, move the file away"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_retention_of_all_sections_is_used() {
        for (options, expected) in [
            ("repo1-retention-full-type=time\nrepo1-retention-full=7", Retention::Days(7)),
            ("repo1-retention-full-type=time\nrepo1-retention-full=7\n[main]\nretention-full=30", Retention::Days(30)),
            ("repo1-retention-full-type=time", Retention::Forever),
            ("repo1-retention-full=7", Retention::Count),
            ("repo1-retention-full-type=time\nrepo1-retention-full=7\n[main:backup]\nrepo1-retention-full-type=count", Retention::Count),
        ] {
            assert_eq!(retention_in(&format!("[global]\n{options}"), "").unwrap(), expected, "{options}");
        }
    }

    #[test]
    fn custom_options_conflict_only_with_changed_settings() {
        let files = |key: &str| {
            let custom = "[global]\nrepo1-s3-key=own\nrepo1-path=/own\n".to_owned();
            Files::from([(KEYS.to_owned(), format!("[global]\nrepo1-s3-key={key}\n")), (Layer::Local.of(CONFIGURATION), custom)])
        };
        assert!(ensure_no_conflict(&files("a"), &files("a"), false).is_ok());
        assert!(ensure_no_conflict(&files("a"), &files("b"), false).unwrap_err().to_string().contains("`global.repo1-s3-key`"));
        assert!(ensure_no_conflict(&files("a"), &files("a"), true).unwrap_err().to_string().contains("`global.repo1-path`"));
    }
}
