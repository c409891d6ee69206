//! The directory of a cluster, as `quorate deploy` reads it.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail, ensure};
use ha_engine::settings::values;
use serde_json::{Map, Value, json};

use super::step::Step;
use crate::install::apply::session::TargetMember;
use crate::install::bundle::edits::changed_keys;
use crate::install::bundle::syntax::Syntax;
use crate::install::bundle::{Bundle, Layer, to_json};
use crate::install::cluster::pending::Pending;
use crate::install::cluster::{CA_CERT, Cluster, DEFAULT_TTL, Kind, Member, SETTINGS};
use crate::install::directory::{Directory, absolute};
use crate::install::init::change::{FORMER_SUFFIX, generated_password_files};
use crate::install::init::publish::{Certificates, publish};
use crate::install::init::render::REPLICATION_LIMITS;
use crate::install::init::{self, DEFAULT_DAYS, RECORD};

pub(super) struct Description {
    /// The cluster's directory. It stays locked, so that `quorate init` cannot change it during the deployment.
    pub(super) directory: Directory,
    pub(super) cluster: Cluster,
    bundles: BTreeMap<String, Bundle>,
    pub(super) remarks: Vec<String>,
}

/// Returns the working directory if it describes a cluster, or else its only subdirectory that does.
pub(super) fn find() -> Result<String> {
    let below = std::fs::read_dir(".")?.flatten().map(|entry| entry.path());
    let candidates = Vec::from_iter(below.filter(|path| path.join(init::CTL_CONFIG).exists() && path.join(RECORD).exists()));
    match &candidates[..] {
        _ if std::path::Path::new(RECORD).exists() => absolute("."),
        [only] => absolute(&only.to_string_lossy()),
        _ => bail!("found {} directories of clusters here\n\nhint: name one, as in `quorate deploy main`", candidates.len()),
    }
}

impl Description {
    /// Updates the members' files with the current custom settings, and then reads the directory.
    pub(super) fn open(path: &str) -> Result<Self> {
        let mut directory = Directory::open(path)?;
        ensure!(
            directory.has(RECORD) && !directory.has(crate::install::bundle::MANIFEST),
            "{path} does not describe a cluster\n\n\
             hint: pass the directory that `quorate init` wrote; if it is lost, see \"Lost directory\" in the manual"
        );
        let cluster = init::read(&mut directory)?;
        let mut description = Self { directory, cluster, bundles: BTreeMap::new(), remarks: Vec::new() };
        description.save()?;
        Ok(description)
    }

    /// Records that the pending change is deployed.
    pub(super) fn finish(&mut self) -> Result<()> {
        for file in generated_password_files(&self.cluster) {
            self.directory.remove(&format!("{file}{FORMER_SUFFIX}"));
        }
        self.cluster.pending = Pending::default();
        self.save()
    }

    /// Updates the applications' connection settings for the `ttl` in the dynamic `config`. Returns whether `ttl` has changed.
    pub(super) fn follow_ttl(&mut self, config: &Value) -> Result<bool> {
        let ttl = values::int(&config["ttl"], None).and_then(|ttl| u16::try_from(ttl).ok()).unwrap_or(DEFAULT_TTL);
        // An empty configuration does not mean that the default `ttl` is in effect.
        let is_empty = config.as_object().is_none_or(Map::is_empty);
        if is_empty || ttl == self.cluster.current_ttl() {
            return Ok(false);
        }
        self.cluster.observed_ttl = Some(ttl).filter(|ttl| *ttl != self.cluster.ttl.unwrap_or(DEFAULT_TTL));
        self.save()?;
        Ok(true)
    }

    /// Records which leaving members these `steps` stop or remove from Raft. Their removal can then no longer be cancelled.
    pub(super) fn begin_removal<'a>(&mut self, steps: impl IntoIterator<Item = &'a Step>) -> Result<()> {
        for step in steps {
            if let Step::Stop(member) | Step::RemoveVoter(member) = step {
                self.cluster.pending.may_have_left.insert(member.name.clone());
            }
        }
        self.directory.write(RECORD, to_json(&self.cluster)?);
        self.directory.commit().map(drop)
    }

    fn save(&mut self) -> Result<()> {
        self.remarks = publish(&mut self.cluster, &mut self.directory, Certificates { must_renew: false, days: DEFAULT_DAYS })?;
        self.directory.commit()?;
        let read = |member: &Member| Ok((member.name.clone(), Bundle::read(&self.directory.path_of(&member.name))?));
        self.bundles = self.cluster.members.iter().map(read).collect::<Result<_>>()?;
        Ok(())
    }

    pub(super) fn bundle(&self, member: &Member) -> &Bundle {
        self.bundles.get(&member.name).expect("every member has a directory")
    }

    pub(super) fn target_member(&self, member: &Member) -> Result<TargetMember> {
        Ok(TargetMember { member: member.identity(), ca: self.directory.read(CA_CERT)? })
    }

    /// Returns the password in `file` or, if `is_former` is set, the one from before a pending rotation.
    pub(super) fn password(&self, file: &str, is_former: bool) -> Result<String> {
        let name = if is_former { format!("{file}{FORMER_SUFFIX}") } else { file.to_owned() };
        Ok(self.directory.read(&name)?.trim_start_matches('\u{feff}').trim_matches(['\r', '\n']).to_owned())
    }

    /// Returns the PostgreSQL parameters for which `deploy` restarts the servers. For all others, the user chooses when to restart.
    pub(super) fn parameters(&self) -> BTreeSet<String> {
        let mut names = BTreeSet::from(["listen_addresses".to_owned()]);
        for settings in self.bundles.values().filter_map(|bundle| bundle.settings().ok()) {
            names.extend(settings["postgresql"]["parameters"].as_object().into_iter().flat_map(|parameters| parameters.keys().cloned()));
        }
        names.extend(self.cluster.backups.iter().map(|_| "archive_mode".to_owned()));
        if !self.cluster.pending.joining.is_empty() {
            names.extend(REPLICATION_LIMITS.map(str::to_owned));
        }
        names
    }

    /// Returns the PostgreSQL parameters in the custom settings for all nodes, except those that name a file or command on the host.
    pub(super) fn shared_parameters(&self) -> Result<Map<String, Value>> {
        let name = format!("{SETTINGS}/{}", Kind::Node.configuration());
        let settings = Syntax::Yaml.parse(&self.directory.read_if_present(&name)?.unwrap_or_default(), &name)?;
        let mut parameters = settings["postgresql"]["parameters"].as_object().cloned().unwrap_or_default();
        parameters.retain(|name, value| !name.ends_with("_file") && !name.ends_with("_command") && !value.is_null());
        Ok(parameters)
    }

    /// Whether the description's custom settings for this `file` of `member` contain `key`.
    pub(super) fn has_custom_setting(&self, member: &Member, file: &str, key: &str) -> bool {
        let layers = [Layer::All, Layer::Member].map(|layer| self.bundle(member).files.get(&layer.of(file)));
        let mut settings = layers.into_iter().flatten().filter_map(|text| Syntax::of(file)?.parse(text, file).ok());
        settings.any(|layer| changed_keys(&json!({}), &layer).iter().any(|known| known == key))
    }
}
