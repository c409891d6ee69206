//! Replaces a generated file without losing the user's edits: each edit moves to a custom settings file, or causes an error. No I/O.
//!
//! Files are compared by their settings, so formatting does not matter. Messages contain keys but never values, which may be secret.

use std::collections::BTreeSet;

use anyhow::{Result, bail, ensure};
use ha_engine::settings::values;
use serde_json::{Value, json};

use super::baseline;
use super::syntax::{CONTENT, Syntax, patch};
use crate::config::deep_equal;

/// The description determines these two lists, so an edit of either cannot move to another file.
const PARTNERS_KEY: &str = "raft.partner_addrs";
const INCLUDE_KEY: &str = "quorate.include";
/// The recovery section, which earlier versions wrote into the node's file and asked the user to remove.
const RECOVERY_KEY: &str = "quorate.recovery";
/// The settings that conflict with a new repository. PostgreSQL refuses to archive with both a command and a library.
const ARCHIVE_SETTINGS: [[&str; 3]; 4] = [
    ["postgresql", "parameters", "archive_command"],
    ["postgresql", "parameters", "archive_library"],
    ["postgresql", "parameters", "archive_mode"],
    ["postgresql", "recovery_conf", "restore_command"],
];

/// The PgBouncer settings that are only defaults, so a new generated value never conflicts with the user's value.
const POOLER_DEFAULTS: [&str; 3] =
    ["pgbouncer.max_client_conn", "pgbouncer.ignore_startup_parameters", "pgbouncer.max_prepared_statements"];

/// A file with the user's custom settings.
#[derive(Clone, Debug)]
pub(in crate::install) struct CustomLayer {
    pub(in crate::install) path: String,
    /// The content, or `None` if the file does not exist.
    pub(in crate::install) text: Option<String>,
    /// Whether to fail if this file overrides a generated setting that is changing.
    pub(in crate::install) may_conflict: bool,
}

/// A generated file that is about to be written.
pub(in crate::install) struct Replacement<'a> {
    pub(in crate::install) path: &'a str,
    pub(in crate::install) syntax: Syntax,
    /// The unedited versions of the file. Empty for a new file.
    pub(in crate::install) baselines: &'a [String],
    pub(in crate::install) present: Option<&'a str>,
    pub(in crate::install) generated: &'a str,
    /// The layers of custom settings, in order. Edits move to the last layer, but only if its file does not exist yet.
    pub(in crate::install) layers: &'a [CustomLayer],
    pub(in crate::install) known_partners: &'a [String],
}

#[derive(Debug)]
pub(in crate::install) struct Replaced {
    /// The new content of the file.
    pub(in crate::install) text: String,
    /// The content of the last layer, if edits must move there.
    pub(in crate::install) moved_edits: Option<String>,
}

/// The key path and value of a setting. `Null` means that the setting is removed.
type Setting = (Vec<String>, Value);

impl Replacement<'_> {
    pub(in crate::install) fn decide(&self) -> Result<Replaced> {
        let generated = self.syntax.parse(self.generated, self.path)?;
        let baselines = self.baselines.iter().map(|text| self.syntax.parse(text, self.path)).collect::<Result<Vec<_>>>()?;
        let mut effective = generated.clone();
        for own in self.layers {
            let Some(text) = &own.text else { continue };
            let layer = self.syntax.parse(text, &own.path)?;
            if own.may_conflict {
                ensure_no_conflict(&leaves(&layer), &baselines, &generated, &own.path)?;
            }
            patch(&mut effective, &layer);
        }

        let edits = self.edits(&baselines, &generated, &effective)?;
        let mut moved_edits = None;
        if let Some(target) = self.layers.last().filter(|_| !edits.is_empty()) {
            if target.may_conflict {
                ensure_no_conflict(&edits, &baselines, &generated, self.path)?;
            }
            ensure!(
                target.text.is_none(),
                "{} is generated, and your edit of {} there would be lost\n\nhint: make that change in {} instead",
                self.path,
                format_keys(edits.iter().map(|(keys, _)| keys)),
                target.path
            );
            let layer = tree_of(&edits);
            patch(&mut effective, &layer);
            moved_edits = Some(self.syntax.write(&layer));
        }
        let is_composed = self.syntax != Syntax::Yaml && effective != generated;
        let text = if is_composed { self.syntax.write(&effective) } else { self.generated.to_owned() };
        Ok(Replaced { text, moved_edits })
    }

    /// Returns the edits in the existing file that the new files would lose.
    fn edits(&self, baselines: &[Value], generated: &Value, effective: &Value) -> Result<Vec<Setting>> {
        let Some(present) = self.present else { return Ok(Vec::new()) };
        let present = self.syntax.parse(present, self.path)?;
        let unedited = if baselines.is_empty() { vec![generated] } else { baselines.iter().collect() };
        let mut edits = Vec::new();
        for (keys, value) in differences(&present, &unedited) {
            let name = dotted(&keys);
            let was_generated =
                |partner: &Value| unedited.iter().filter_map(|file| value_at(file, &keys).as_array()).flatten().any(|it| it == partner);
            let is_known = |partner: &Value| was_generated(partner) || self.known_partners.iter().any(|known| partner == known);
            let lists_known_partners = name == PARTNERS_KEY && value.as_array().is_some_and(|partners| partners.iter().all(is_known));
            if is_same(&value, value_at(effective, &keys)) || name.starts_with(RECOVERY_KEY) || lists_known_partners {
                continue;
            }
            if name == PARTNERS_KEY || name == INCLUDE_KEY {
                bail!("`{name}` in {} has entries that the description lacks\n\nhint: remove them from that file", self.path);
            }
            edits.push((keys, value));
        }
        Ok(edits)
    }
}

/// Fails if the custom `settings` in the file at `path` would silently override a change to the generated settings.
fn ensure_no_conflict(settings: &[Setting], baselines: &[Value], generated: &Value, path: &str) -> Result<()> {
    if let [(keys, custom)] = settings
        && keys == &[CONTENT]
    {
        let Some(former) = baselines.first() else { return Ok(()) };
        return ensure_has_changed_lines(custom, &former[CONTENT], &generated[CONTENT], path);
    }
    let is_changing = |keys: &[String]| {
        let new = value_at(generated, keys);
        !new.is_null() && !baselines.is_empty() && baselines.iter().all(|baseline| !is_same(value_at(baseline, keys), new))
    };
    let has_backups = |file: &Value| !file["quorate"]["backup"].is_null() || !file["quorate"]["backup_command"].is_null();
    let begins_backups = has_backups(generated) && !baselines.is_empty() && !baselines.iter().any(has_backups);
    let is_conflict = |(keys, value): &&Setting| {
        // A running cluster ignores `bootstrap`.
        if keys.first().is_some_and(|section| section == "bootstrap") {
            return false;
        }
        if POOLER_DEFAULTS.contains(&dotted(keys).as_str()) {
            return false;
        }
        if begins_backups && ARCHIVE_SETTINGS.iter().any(|setting| keys == setting) {
            let is_compatible = keys[2] == "archive_mode" && values::switch(value);
            return !value.is_null() && !is_compatible;
        }
        is_changing(keys) && !is_same(value, value_at(generated, keys))
    };
    let conflicts = Vec::from_iter(settings.iter().filter(is_conflict).map(|(keys, _)| keys));
    ensure!(
        conflicts.is_empty(),
        "{path} has your own value for {}, which this change sets too\n\nhint: remove your value there; you can set it again afterwards",
        format_keys(conflicts)
    );
    Ok(())
}

/// Fails unless the `custom` file has the lines that the generated file adds, and lacks those that it removes. This is required
/// because `custom` replaces the whole file. The error may quote these lines, because they contain no secrets.
fn ensure_has_changed_lines(custom: &Value, former: &Value, generated: &Value, path: &str) -> Result<()> {
    let lines = |content: &Value| {
        let normalized = |line: &str| Vec::from_iter(line.split_whitespace()).join(" ");
        BTreeSet::from_iter(content.as_str().unwrap_or_default().lines().map(normalized))
    };
    let (custom, former, generated) = (lines(custom), lines(former), lines(generated));
    let missing = generated.difference(&former).filter(|line| !custom.contains(*line)).map(|line| format!("add `{line}`"));
    let withdrawn = former.difference(&generated).filter(|line| custom.contains(*line)).map(|line| format!("remove `{line}`"));
    let edits = Vec::from_iter(missing.chain(withdrawn));
    ensure!(edits.is_empty(), "{path} has your own rules, which would cancel this change\n\nhint: in that file, {}", edits.join(", and "));
    Ok(())
}

/// Whether the key, certificate or password at `path` must be written. A file that the user has replaced is kept, and it is an error
/// if the description changes that file too.
pub(in crate::install) fn must_write(name: &str, path: &str, baselines: &[String], present: Option<&str>, new: &str) -> Result<bool> {
    let Some(present) = present else { return Ok(true) };
    if present == new {
        return Ok(false);
    }
    if baselines.is_empty() || baselines.contains(&baseline(name, present)) {
        return Ok(true);
    }
    ensure!(
        baselines.contains(&baseline(name, new)),
        "{path} has been changed by hand, and the description has a new version too\n\nhint: move that file away to accept the new version"
    );
    Ok(false)
}

/// Returns the dotted keys of the settings in which two files differ.
pub(in crate::install) fn changed_keys(old: &Value, new: &Value) -> Vec<String> {
    differences(new, &[old]).iter().map(|(keys, _)| dotted(keys)).collect()
}

fn leaves(layer: &Value) -> Vec<Setting> {
    let Some(entries) = layer.as_object() else { return vec![(Vec::new(), layer.clone())] };
    entries.iter().flat_map(|(key, value)| with_prefix(key, leaves(value))).collect()
}

/// Returns the settings of `present` that differ from all of `others`.
fn differences(present: &Value, others: &[&Value]) -> Vec<Setting> {
    if others.iter().any(|other| is_same(present, other)) {
        return Vec::new();
    }
    if !present.is_object() {
        return vec![(Vec::new(), present.clone())];
    }
    let keys = BTreeSet::from_iter([present].iter().chain(others).filter_map(|value| value.as_object()).flat_map(|entries| entries.keys()));
    let differences_under =
        |key: &String| with_prefix(key, differences(&present[key], &Vec::from_iter(others.iter().map(|other| &other[key]))));
    keys.into_iter().flat_map(differences_under).collect()
}

fn with_prefix(key: &str, settings: Vec<Setting>) -> Vec<Setting> {
    settings.into_iter().map(|(keys, value)| ([vec![key.to_owned()], keys].concat(), value)).collect()
}

fn tree_of(settings: &[Setting]) -> Value {
    let mut tree = json!({});
    for (keys, value) in settings {
        *keys.iter().fold(&mut tree, |node, key| &mut node[key]) = value.clone();
    }
    tree
}

fn value_at<'a>(tree: &'a Value, keys: &[String]) -> &'a Value {
    keys.iter().fold(tree, |node, key| &node[key])
}

fn is_same(one: &Value, other: &Value) -> bool {
    one.is_null() == other.is_null() && deep_equal(one, other)
}

fn dotted(keys: &[String]) -> String {
    keys.join(".").trim_start_matches('.').to_owned()
}

fn format_keys<'a>(settings: impl IntoIterator<Item = &'a Vec<String>>) -> String {
    Vec::from_iter(settings.into_iter().map(|keys| format!("`{}`", dotted(keys)))).join(", ")
}
