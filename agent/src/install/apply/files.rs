//! Decides which files in `/etc/quorate` change. No I/O.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use serde_json::Value;

use super::occupant::Occupant;
use crate::install::bundle::edits::{CustomLayer, Replacement, changed_keys, must_write};
use crate::install::bundle::pgbackrest::{self, CONFIGURATION, ENCRYPTION_KEY, Retention, SCRIPTS};
use crate::install::bundle::state::State;
use crate::install::bundle::syntax::Syntax;
use crate::install::bundle::{Baselines, Bundle, Files, Layer, RECOVERY, baseline, is_layer, settings_in};
use crate::install::init::adopt;
use crate::install::init::render::INSTALL_DIR;

/// The state of the files after a run.
pub(super) struct Outcome {
    /// All files that the run has read or will write.
    pub(super) files: Files,
    pub(super) baselines: Baselines,
    /// The baselines with which the existing files were compared.
    pub(super) former_baselines: Baselines,
    /// The member's configuration, with all layers merged.
    pub(super) settings: Value,
    /// One line for each file that changes. The lines contain keys, but no values.
    pub(super) changes: Vec<String>,
    /// The dotted keys of the settings whose effective value changes, in any file.
    pub(super) changed_keys: BTreeSet<String>,
}

/// Returns the names of the files that the installation of `bundle` reads or writes.
pub(super) fn names(bundle: &Bundle, state: Option<&State>) -> BTreeSet<String> {
    let mut names = BTreeSet::from([RECOVERY.to_owned()]);
    names.extend(bundle.kind().member_file());
    names.extend(state.iter().flat_map(|state| state.baselines.keys().cloned()));
    if bundle.manifest.repository.is_some() {
        names.extend([CONFIGURATION.to_owned(), Layer::Local.of(CONFIGURATION)]);
        names.extend(SCRIPTS.map(|(name, _)| name.to_owned()));
    }
    for name in bundle.files.keys() {
        names.insert(name.clone());
        names.extend(Syntax::of(name).map(|_| Layer::Local.of(name)));
    }
    names
}

pub(super) fn decide(bundle: &Bundle, state: Option<&State>, occupant: Occupant, present: &Files) -> Result<Outcome> {
    let is_member = occupant == Occupant::ThisMember;
    let former_baselines = match state {
        Some(state) if is_member => state.baselines.clone(),
        None if is_member => bundle.manifest.released.clone(),
        _ => Baselines::new(),
    };
    let mut outcome = Outcome {
        files: present.clone(),
        baselines: Baselines::new(),
        former_baselines,
        settings: Value::Null,
        changes: Vec::new(),
        changed_keys: BTreeSet::new(),
    };
    outcome.ensure_layers_unedited(bundle)?;
    if let Some(key) = bundle.files.get(ENCRYPTION_KEY) {
        pgbackrest::ensure_key_unchanged(&path_of(ENCRYPTION_KEY), present.get(ENCRYPTION_KEY).map(String::as_str), key)?;
    }
    for name in state.iter().flat_map(|state| state.baselines.keys()).filter(|name| is_layer(name) && !bundle.files.contains_key(*name)) {
        outcome.remove(name);
    }
    for (name, generated) in bundle.files.iter().filter(|(name, _)| ![RECOVERY, adopt::SCRIPT].contains(&name.as_str())) {
        match Syntax::of(name) {
            Some(syntax) => outcome.replace(bundle, name, syntax, is_member)?,
            None if is_renewal(bundle, name, &outcome) => outcome.renew(name, generated),
            None => outcome.replace_opaque(name, generated)?,
        }
    }

    let member_file = bundle.kind().member_file();
    let record = member_file.as_ref().and_then(|name| present.get(name));
    let has_joined = is_member && record.is_some_and(|record| !record.trim().is_empty());
    if let Some(name) = member_file.filter(|_| !is_member || record.is_none()) {
        outcome.files.insert(name, String::new());
    }
    // The recovery settings are installed only together with a new member.
    let is_recovering = !has_joined && (!is_member || present.contains_key(RECOVERY) || state.is_some_and(State::is_unstarted));
    match bundle.files.get(RECOVERY).filter(|_| is_recovering) {
        Some(recovery) => outcome.replace_opaque(RECOVERY, recovery)?,
        None => drop(outcome.files.remove(RECOVERY)),
    }

    outcome.settings = settings_in(&outcome.files, bundle.kind())?;
    if bundle.manifest.repository.is_some() {
        outcome.prepare_backups(bundle, present, is_member)?;
    }
    outcome.describe_changes(bundle, present, is_member)?;
    Ok(outcome)
}

/// Whether `name` is a new certificate for the host's existing key. It replaces any installed certificate, which may have expired.
fn is_renewal(bundle: &Bundle, name: &str, outcome: &Outcome) -> bool {
    let (certificate, key) = (format!("{}.crt", bundle.kind()), format!("{}.key", bundle.kind()));
    let is_known = |versions: &Vec<String>| versions.contains(&baseline(name, &bundle.files[name]));
    name == certificate && outcome.files.get(&key) == bundle.files.get(&key) && !outcome.former_baselines.get(name).is_some_and(is_known)
}

impl Outcome {
    /// Fails if the host's copy of one of the description's layers has been edited, because the next change would overwrite that edit.
    fn ensure_layers_unedited(&self, bundle: &Bundle) -> Result<()> {
        for (name, versions) in self.former_baselines.iter().filter(|(name, _)| is_layer(name)) {
            let Some(present) = self.files.get(name) else { continue };
            ensure!(
                versions.contains(&baseline(name, present)) || bundle.files.get(name) == Some(present),
                "{} is a copy from the directory's settings/, and has been edited\n\nhint: make that change there or in {}, and delete the copy",
                path_of(name),
                path_of(&name.replace(".all.", ".local.").replace(".member.", ".local."))
            );
        }
        Ok(())
    }

    fn renew(&mut self, name: &str, certificate: &str) {
        self.write(name, certificate.to_owned());
        self.baselines.insert(name.to_owned(), vec![baseline(name, certificate)]);
    }

    fn replace(&mut self, bundle: &Bundle, name: &str, syntax: Syntax, keeps_edits: bool) -> Result<()> {
        let local = Layer::Local.of(name);
        let custom_layer =
            |file: String, files: &Files, may_conflict| CustomLayer { path: path_of(&file), text: files.get(&file).cloned(), may_conflict };
        // For files other than YAML, `quorate init` has already merged the description's layers.
        let inherited = [Layer::All, Layer::Member].into_iter().filter(|_| syntax == Syntax::Yaml);
        let mut layers = Vec::from_iter(inherited.map(|layer| custom_layer(layer.of(name), &bundle.files, false)));
        layers.push(custom_layer(local.clone(), &self.files, true));
        let generated = &bundle.files[name];
        let replacement = Replacement {
            path: &path_of(name),
            syntax,
            baselines: self.former_baselines.get(name).map_or(&[], Vec::as_slice),
            present: self.files.get(name).map(String::as_str).filter(|_| keeps_edits),
            generated,
            layers: &layers,
            known_partners: &bundle.manifest.known_partners,
        };
        let replaced = replacement.decide()?;
        self.files.extend(replaced.moved_edits.map(|edits| (local, edits)));
        let mut versions = vec![generated.clone(), replaced.text.clone()];
        versions.dedup();
        self.baselines.insert(name.to_owned(), versions);
        self.write(name, replaced.text);
        Ok(())
    }

    fn replace_opaque(&mut self, name: &str, content: &str) -> Result<()> {
        let former = self.former_baselines.get(name).map_or(&[][..], Vec::as_slice);
        if must_write(name, &path_of(name), former, self.files.get(name).map(String::as_str), content)? {
            self.write(name, content.to_owned());
        }
        self.baselines.insert(name.to_owned(), vec![baseline(name, content)]);
        Ok(())
    }

    fn write(&mut self, name: &str, content: String) {
        if self.files.get(name) != Some(&content) {
            self.remove(name);
            self.files.insert(name.to_owned(), content);
        }
    }

    /// Removes a file. An edited settings file is saved as `NAME.former`, because it may contain the user's comments.
    fn remove(&mut self, name: &str) {
        let Some(content) = self.files.remove(name) else { return };
        let is_unedited = self.former_baselines.get(name).is_some_and(|versions| versions.contains(&baseline(name, &content)));
        if !is_unedited && (Syntax::of(name).is_some() || is_layer(name)) {
            self.files.insert(format!("{name}.former"), content);
        }
    }

    /// Prepares pgBackRest's configuration for the agent to write. Preserves the edits in a copy that an earlier version installed.
    fn prepare_backups(&mut self, bundle: &Bundle, present: &Files, is_member: bool) -> Result<()> {
        // The agent cannot create a file in this directory.
        self.files.entry(CONFIGURATION.to_owned()).or_default();
        if !is_member {
            return Ok(());
        }
        let before = settings_in(present, bundle.kind())?;
        let location = &before["quorate"]["backup"]["repository"];
        let has_moved = match location {
            Value::Null => before["quorate"]["backup_command"].is_string() && bundle.manifest.is_new_repository,
            location => *location != self.settings["quorate"]["backup"]["repository"],
        };

        let installed = present.get(CONFIGURATION).filter(|text| pgbackrest::is_legacy_configuration(text));
        if let Some((text, baselines)) = installed.zip(self.former_baselines.get(CONFIGURATION)) {
            let local = Layer::Local.of(CONFIGURATION);
            let own = pgbackrest::layers().map(|layer| CustomLayer {
                path: path_of(&layer),
                text: self.files.get(&layer).cloned(),
                may_conflict: false,
            });
            let edits = pgbackrest::edits_in(text, &path_of(CONFIGURATION), baselines, &own)?;
            self.baselines.insert(CONFIGURATION.to_owned(), baselines.clone());
            self.files.extend(edits.map(|edits| (local, edits)));
        }
        pgbackrest::ensure_no_conflict(present, &self.files, has_moved)?;
        let unused = pgbackrest::unused_scripts(present, &self.settings, INSTALL_DIR)?;
        // PostgreSQL runs the scripts until the agent has loaded the new settings.
        if installed.is_none() {
            self.files.retain(|name, _| !unused.contains(&name.as_str()));
        }
        Ok(())
    }

    fn describe_changes(&mut self, bundle: &Bundle, present: &Files, is_member: bool) -> Result<()> {
        let changed_settings = if is_member { changed_keys(&settings_in(present, bundle.kind())?, &self.settings) } else { Vec::new() };
        for name in BTreeSet::from_iter(present.keys().chain(self.files.keys())) {
            let (old, new) = (present.get(name), self.files.get(name));
            let keys = match (Syntax::of(name), new) {
                _ if old == new => continue,
                (Some(Syntax::Yaml), _) => changed_settings.clone(),
                (Some(syntax @ Syntax::Ini), Some(new)) => {
                    let old = syntax.parse(old.filter(|_| is_member).map_or("", String::as_str), &path_of(name))?;
                    changed_keys(&old, &syntax.parse(new, name)?)
                }
                _ => Vec::new(),
            };
            self.changes.push(match (old, new) {
                (None, _) => format!("create {name}"),
                (_, None) => format!("remove {name}"),
                _ if keys.is_empty() => format!("replace {name}"),
                _ => format!("replace {name}: {}", keys.join(", ")),
            });
            self.changed_keys.extend(keys);
        }
        self.changed_keys.extend(changed_settings);
        self.changed_keys.extend(pgbackrest::changed_options(present, &self.files)?);
        Ok(())
    }

    /// Returns the file and key of each setting that only this host has.
    pub(super) fn local_settings(&self) -> Result<Vec<(String, String)>> {
        let mut settings = Vec::new();
        let names = BTreeSet::from_iter(self.baselines.keys().map(String::as_str).chain([CONFIGURATION]));
        for (name, syntax) in names.into_iter().filter_map(|name| Some((name, Syntax::of(name)?))) {
            let Some(text) = self.files.get(&Layer::Local.of(name)) else { continue };
            let keys = changed_keys(&serde_json::json!({}), &syntax.parse(text, name)?);
            settings.extend(keys.into_iter().map(|key| (name.to_owned(), key)));
        }
        Ok(settings)
    }
}

/// Returns the retention configured in `files`, if they still include the pgBackRest configuration that an earlier version installed.
pub(super) fn retention_in(files: &Files) -> Result<Option<Retention>> {
    let installed = files.get(CONFIGURATION).filter(|text| pgbackrest::is_legacy_configuration(text));
    installed.map(|text| pgbackrest::retention_in(text, &path_of(CONFIGURATION))).transpose()
}

fn path_of(name: &str) -> String {
    format!("{INSTALL_DIR}/{name}")
}
