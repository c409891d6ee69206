//! A member's directory: the files that `quorate init` writes for one member, and that `quorate apply` installs on its host.

pub(super) mod edits;
pub(super) mod pgbackrest;
pub(super) mod state;
pub(super) mod syntax;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use self::syntax::Syntax;
use crate::install::cluster::repository::Repository;
use crate::install::cluster::{Adopted, Identity, Kind, checked_name};
use crate::install::directory::{self, parse_versioned};

pub(super) const MANIFEST: &str = "member.json";
/// The format version of [`Manifest`].
pub(super) const FORMAT: u32 = 1;
/// The file with the settings for the first node's recovery from a backup.
pub(super) const RECOVERY: &str = "patroni.recovery.yml";

/// The contents of files, by name.
pub(super) type Files = BTreeMap<String, String>;

/// The unedited versions of each file, as its [`baseline`]. A file that differs from all of them has been edited.
pub(super) type Baselines = BTreeMap<String, Vec<String>>;

/// The metadata that a host needs about its member, in addition to the files.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Manifest {
    pub(super) format: u32,
    pub(super) cluster: String,
    pub(super) member: Identity,
    /// The parent of the directories that the member writes to.
    pub(super) home: Option<String>,
    /// The revisions of the description, oldest first.
    pub(super) revisions: Vec<String>,
    /// The removed and replaced members, whose hosts this member may take over.
    pub(super) former_members: Vec<Identity>,
    /// Every Raft address that a generated file may have listed.
    pub(super) known_partners: Vec<String>,
    pub(super) files: Vec<String>,
    /// The baselines of the files installed by an earlier version, which left no state file on the host.
    pub(super) released: Baselines,
    pub(super) repository: Option<Repository>,
    pub(super) is_new_repository: bool,
    /// Whether this node creates the directory of a new repository. The other nodes must find it.
    pub(super) creates_repository: bool,
    /// The running server that becomes this node.
    pub(super) adopted: Option<Adopted>,
}

/// A member's manifest and files. Does not implement `Debug`, because the files contain secrets.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct Bundle {
    pub(super) manifest: Manifest,
    pub(super) files: Files,
}

/// A layer of custom settings ("own settings" in the manual) for a generated file. A later layer overrides an earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layer {
    /// Settings from the description that apply to all members.
    All,
    /// Settings from the description that apply to one member.
    Member,
    /// Settings that exist only on the host.
    Local,
}

impl Layer {
    /// Returns the name of this layer's file for the generated `file`, such as `patroni.local.yml`.
    pub(super) fn of(self, file: &str) -> String {
        let infix = match self {
            Self::All => "all",
            Self::Member => "member",
            Self::Local => "local",
        };
        let (stem, extension) = file.rsplit_once('.').unwrap_or((file, ""));
        format!("{stem}.{infix}.{extension}")
    }
}

/// Whether `file` is a layer of custom settings from the description.
pub(super) fn is_layer(file: &str) -> bool {
    file.contains(".all.") || file.contains(".member.")
}

impl Bundle {
    pub(super) fn read(path: &str) -> Result<Self> {
        let file = format!("{path}/{MANIFEST}");
        let hint = "hint: pass one member's directory, such as main/n1; `quorate init` adds that file to a directory of an earlier version";
        let text = directory::read(&file).map_err(|error| anyhow::anyhow!("{error:#}\n\n{hint}"))?;
        let manifest = Manifest::parse(&text).with_context(|| format!("cannot use {file}"))?;
        let read = |name: &String| Ok((name.clone(), directory::read(&format!("{path}/{name}"))?));
        Ok(Self { files: manifest.files.iter().map(read).collect::<Result<_>>()?, manifest })
    }

    pub(super) fn kind(&self) -> Kind {
        self.manifest.member.kind
    }

    /// Returns the member's configuration, merged with the description's custom settings.
    pub(super) fn settings(&self) -> Result<Value> {
        settings_in(&self.files, self.kind())
    }
}

impl Manifest {
    pub(super) fn parse(text: &str) -> Result<Self> {
        let manifest: Self = parse_versioned(text, FORMAT)?;
        manifest.check()?;
        Ok(manifest)
    }

    /// Validates the manifest, in particular the names that are used in paths.
    pub(super) fn check(&self) -> Result<()> {
        for name in self.files.iter().chain([&self.cluster]) {
            checked_name(name).with_context(|| format!("the name {name:?} is invalid"))?;
        }
        ensure!(!self.revisions.is_empty(), "it has no revision");
        ensure!(self.files.contains(&self.member.kind.configuration()), "it lists no configuration file");
        self.repository.iter().try_for_each(Repository::check)
    }

    pub(super) fn revision(&self) -> &str {
        self.revisions.last().map_or("", String::as_str)
    }
}

/// Returns the merged configuration that a member of this `kind` reads from `files`.
pub(super) fn settings_in(files: &Files, kind: Kind) -> Result<Value> {
    let file = kind.configuration();
    let mut settings = Value::Null;
    for name in [file.clone(), Layer::All.of(&file), Layer::Member.of(&file), Layer::Local.of(&file)] {
        if let Some(text) = files.get(&name) {
            syntax::patch(&mut settings, &Syntax::Yaml.parse(text, &name)?);
        }
    }
    Ok(settings)
}

/// Returns the baseline with which later edits of a file are detected: the content of a settings file, or the digest of any other file.
pub(super) fn baseline(name: &str, content: &str) -> String {
    if Syntax::of(name).is_some() {
        return content.to_owned();
    }
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, content.as_bytes());
    digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

pub(super) fn to_json(value: &impl Serialize) -> Result<String> {
    Ok(serde_json::to_string_pretty(value)? + "\n")
}
