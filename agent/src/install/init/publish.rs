//! Generates the files from the description: each member's directory, and the administrator's files.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::backup::{self, RepositoryUse};
use super::credentials::{self, Authority};
use super::{CA_KEY, CTL_CONFIG, Files, GENERATED, PROMETHEUS, RECORD, adopt, connection, own_settings, released, render};
use crate::install::bundle::edits::{CustomLayer, Replacement, must_write};
use crate::install::bundle::pgbackrest::{self, CONFIGURATION, ENCRYPTION_KEY, SCRIPTS};
use crate::install::bundle::syntax::Syntax;
use crate::install::bundle::{self, Baselines, Layer, MANIFEST, Manifest, RECOVERY, baseline, is_layer, to_json};
use crate::install::cluster::pending::Pending;
use crate::install::cluster::{ADMIN, CA_CERT, Cluster, Kind, Member, SETTINGS, random_id};
use crate::install::directory::Directory;

/// The options for issuing certificates.
#[derive(Clone, Copy, Debug)]
pub(in crate::install) struct Certificates {
    /// Whether to renew all certificates. Otherwise only missing ones are issued.
    pub(in crate::install) must_renew: bool,
    pub(in crate::install) days: u16,
}

/// Fails if the directory of a new member already exists.
pub(super) fn ensure_free(member: &Member, directory: &Directory) -> Result<()> {
    ensure!(
        !directory.has(&member.name),
        "{} already exists, and nothing was changed\n\nhint: stop any member that runs there and move it away, or choose another --out",
        directory.path_of(&member.name)
    );
    Ok(())
}

/// Updates all files, and starts a new revision if any member's files change. Returns remarks for the user.
pub(in crate::install) fn publish(cluster: &mut Cluster, directory: &mut Directory, certificates: Certificates) -> Result<Vec<String>> {
    let mut publisher = Publisher {
        former: read_baselines(directory)?,
        cluster,
        directory,
        certificates,
        baselines: Baselines::new(),
        remarks: Vec::new(),
        has_changed_a_member: false,
    };
    let manifests = publisher.cluster.members.iter().map(|member| publisher.write_member(member)).collect::<Result<Vec<_>>>()?;
    let has_changed_a_member = publisher.has_changed_a_member;
    publisher.write_admin_files()?;
    let Publisher { baselines, mut remarks, .. } = publisher;
    remarks.extend(own_settings::review(cluster, directory)?);

    if has_changed_a_member || cluster.revisions.is_empty() {
        cluster.revisions.push(random_id());
        cluster.pending.has_new_revision = true;
    }
    for manifest in manifests {
        let name = format!("{}/{MANIFEST}", manifest.member.name);
        directory.write(&name, to_json(&Manifest { revisions: cluster.revisions.clone(), ..manifest })?);
    }
    directory.write(GENERATED, to_json(&baselines)?);
    directory.write_first(RECORD, to_json(cluster)?);
    Ok(remarks)
}

fn read_baselines(directory: &Directory) -> Result<Baselines> {
    let Some(text) = directory.read_if_present(GENERATED)? else { return Ok(Baselines::new()) };
    serde_json::from_str(&text).with_context(|| format!("cannot use {}; restore it from your backup", directory.path_of(GENERATED)))
}

/// Returns the files in `settings/` that apply to one of the member's files.
fn layers_of(member: &Member, file: &str) -> [(Layer, String); 2] {
    [(Layer::All, format!("{SETTINGS}/{file}")), (Layer::Member, format!("{SETTINGS}/{}/{file}", member.name))]
}

struct Publisher<'a> {
    cluster: &'a Cluster,
    directory: &'a mut Directory,
    certificates: Certificates,
    /// The baselines from before this run.
    former: Baselines,
    /// The baselines after this run.
    baselines: Baselines,
    remarks: Vec<String>,
    has_changed_a_member: bool,
}

impl Publisher<'_> {
    fn write_member(&mut self, member: &Member) -> Result<Manifest> {
        let (cluster, kind) = (self.cluster, member.kind);
        let earlier = self.earlier_manifest(member);
        let mut generated = render::files(cluster, member, &self.directory.path_of(&member.name));

        let mut files = Files::new();
        let configuration = kind.configuration();
        self.write_with_layers(member, &configuration, &generated.remove(&configuration).unwrap_or_default(), &mut files)?;
        if kind == Kind::Node {
            self.remove_legacy_scripts(member, &bundle::settings_in(&files, kind)?)?;
            generated.extend(self.files_of_node(member, &mut files)?);
        }
        for name in cluster.shared_files(kind) {
            generated.insert(kind.copy_of(&name), self.directory.read(&name)?);
        }
        for (name, content) in &generated {
            self.write_with_layers(member, name, content, &mut files)?;
        }
        self.write_certificate(Some(member))?;
        let names = Vec::from_iter(files.into_keys().chain([format!("{kind}.crt"), format!("{kind}.key")]));

        let is_legacy_file = |name: &String| name == CONFIGURATION || SCRIPTS.iter().any(|(script, _)| script == name);
        for name in earlier.iter().flat_map(|earlier| &earlier.files).filter(|name| !names.contains(name) && !is_legacy_file(name)) {
            self.directory.remove(&format!("{}/{name}", member.name));
            // Only a removed layer needs a new revision. `apply` removes the file of a finished recovery automatically.
            self.has_changed_a_member |= is_layer(name);
        }
        let member_file = kind.member_file().map(|name| format!("{}/{name}", member.name));
        if let Some(name) = member_file.filter(|name| !self.directory.has(name)) {
            self.directory.create(&name, String::new());
        }
        Ok(self.manifest(member, names, earlier))
    }

    /// Returns the member's existing manifest. A damaged one is ignored, and so gets rewritten.
    fn earlier_manifest(&self, member: &Member) -> Option<Manifest> {
        let text = self.directory.read(&format!("{}/{MANIFEST}", member.name)).ok()?;
        Manifest::parse(&text).ok()
    }

    fn manifest(&self, member: &Member, files: Vec<String>, earlier: Option<Manifest>) -> Manifest {
        let cluster = self.cluster;
        let is_node = member.kind == Kind::Node;
        // Find the node that is installed first. Joining nodes and an adopted server come later.
        let install_order = |node: &&Member| (cluster.pending.joining.contains(&node.name), cluster.adopted_by(node).is_some());
        let is_first_node = cluster.of_kind(Kind::Node).min_by_key(install_order) == Some(member);
        // Once a change is deployed, every host has a state file with its baselines.
        let released = match earlier {
            Some(earlier) if !cluster.pending.is_empty() => earlier.released,
            Some(_) => Baselines::new(),
            None if member.id.is_empty() => released::member_baselines(&self.former, member),
            None => Baselines::new(),
        };
        Manifest {
            format: bundle::FORMAT,
            cluster: cluster.name.clone(),
            member: member.identity(),
            home: cluster.home_of(member),
            revisions: Vec::new(),
            former_members: cluster.former_members.clone(),
            known_partners: cluster.all_partners(),
            files,
            released,
            repository: cluster.backups.clone().filter(|_| is_node),
            is_new_repository: cluster.pending.has_new_repository,
            creates_repository: is_first_node && cluster.pending.has_new_repository,
            adopted: cluster.adopted_by(member).cloned(),
        }
    }

    /// Moves the edits in the `pgbackrest.conf` of an earlier version to the custom settings, and removes that file and the scripts.
    fn remove_legacy_scripts(&mut self, node: &Member, settings: &Value) -> Result<()> {
        let node_file = |file: &str| format!("{}/{file}", node.name);
        let name = node_file(CONFIGURATION);
        let installed = self.directory.read_if_present(&name)?.filter(|text| pgbackrest::is_legacy_configuration(text));
        if let Some((present, baselines)) = installed.as_ref().zip(self.former.get(&name)) {
            let layers = [format!("{SETTINGS}/{CONFIGURATION}"), format!("{SETTINGS}/{name}")];
            let edits = pgbackrest::edits_in(present, &self.directory.path_of(&name), baselines, &self.read_layers(&layers, false)?)?;
            self.move_edits(&name, &layers, edits);
        }
        let mut scripts = Files::new();
        for (script, _) in SCRIPTS {
            scripts.extend(self.directory.read_if_present(&node_file(script))?.map(|text| (script.to_owned(), text)));
        }
        let unused = pgbackrest::unused_scripts(&scripts, settings, &self.directory.path_of(&node.name))?;
        // A loopback member uses these files directly, until its agent has replaced the configuration.
        if self.cluster.is_local && installed.is_some() {
            return Ok(());
        }
        for file in unused.into_iter().chain(installed.map(|_| CONFIGURATION)) {
            self.directory.remove(&node_file(file));
        }
        Ok(())
    }

    /// Returns a node's generated files other than its configuration. Writes the user's pgBackRest options, and adds them to `layers`.
    fn files_of_node(&mut self, node: &Member, layers: &mut Files) -> Result<Files> {
        let cluster = self.cluster;
        // A lost directory is rebuilt from this copy.
        let record = Cluster { revisions: Vec::new(), pending: Pending::default(), observed_ttl: None, ..cluster.clone() };
        let mut files = Files::from([(RECORD.to_owned(), to_json(&record)?)]);
        if let Some(repository) = &cluster.backups {
            files.extend(backup::node_files(RepositoryUse::Backup, repository, cluster.encrypts_backups(), self.directory)?);
            self.write_layers(node, RepositoryUse::Backup.configuration(), Syntax::Ini, layers)?;
        }
        if let Some(key) = files.get(ENCRYPTION_KEY) {
            let name = format!("{}/{ENCRYPTION_KEY}", node.name);
            pgbackrest::ensure_key_unchanged(&self.directory.path_of(&name), self.directory.read_if_present(&name)?.as_deref(), key)?;
        }
        if !node.is_founder || !cluster.pending.is_creation {
            return Ok(files);
        }
        if let Some(origin) = &cluster.origin {
            files.extend(backup::node_files(RepositoryUse::Recovery, &origin.repository, origin.is_encrypted, self.directory)?);
            self.write_layers(node, RepositoryUse::Recovery.configuration(), Syntax::Ini, layers)?;
            files.insert(RECOVERY.to_owned(), render::recovery(cluster, origin));
        }
        if cluster.adopted.is_some() {
            files.insert(adopt::SCRIPT.to_owned(), self.directory.read(adopt::SCRIPT)?);
        }
        Ok(files)
    }

    /// Writes one of the member's files and the description's layers for it, and adds them to `files`.
    fn write_with_layers(&mut self, member: &Member, file: &str, generated: &str, files: &mut Files) -> Result<()> {
        let name = format!("{}/{file}", member.name);
        let Some(syntax) = Syntax::of(file) else {
            files.insert(file.to_owned(), generated.to_owned());
            return self.write_opaque(&name, generated);
        };
        let sources = layers_of(member, file).map(|(_, source)| source);
        files.insert(file.to_owned(), self.replace(&name, syntax, generated, &sources, true)?);
        self.write_layers(member, file, syntax, files)
    }

    /// Copies the description's layers for one of the member's files, and adds them to `files`.
    fn write_layers(&mut self, member: &Member, file: &str, syntax: Syntax, files: &mut Files) -> Result<()> {
        for (layer, source) in layers_of(member, file) {
            let Some(text) = self.directory.read_if_present(&source)? else { continue };
            syntax.parse(&text, &self.directory.path_of(&source))?;
            self.write_opaque(&format!("{}/{}", member.name, layer.of(file)), &text)?;
            files.insert(layer.of(file), text);
        }
        Ok(())
    }

    fn read_layers(&self, layers: &[String], may_conflict: bool) -> Result<Vec<CustomLayer>> {
        let read_layer = |layer: &String| {
            Ok(CustomLayer { path: self.directory.path_of(layer), text: self.directory.read_if_present(layer)?, may_conflict })
        };
        layers.iter().map(read_layer).collect()
    }

    /// Writes the `edits` of the file `name` to the last of the `layers`.
    fn move_edits(&mut self, name: &str, layers: &[String], edits: Option<String>) {
        let Some((layer, edits)) = layers.last().zip(edits) else { return };
        self.directory.create(layer, edits);
        self.remarks.push(format!("Your edits in {} are now in {}", self.directory.path_of(name), self.directory.path_of(layer)));
    }

    /// Replaces a generated file, and moves the edits in it to the last of the `layers`. Returns its new content.
    fn replace(&mut self, name: &str, syntax: Syntax, generated: &str, layers: &[String], may_conflict: bool) -> Result<String> {
        let present = self.directory.read_if_present(name)?;
        let replacement = Replacement {
            path: &self.directory.path_of(name),
            syntax,
            baselines: self.former.get(name).map_or(&[], Vec::as_slice),
            present: present.as_deref(),
            generated,
            layers: &self.read_layers(layers, may_conflict)?,
            known_partners: &self.cluster.all_partners(),
        };
        let replaced = replacement.decide()?;
        self.move_edits(name, layers, replaced.moved_edits);
        let mut versions = vec![generated.to_owned(), replaced.text.clone()];
        versions.dedup();
        self.baselines.insert(name.to_owned(), versions);
        self.has_changed_a_member |= self.directory.write(name, replaced.text.clone());
        Ok(replaced.text)
    }

    fn write_opaque(&mut self, name: &str, content: &str) -> Result<()> {
        let (present, former) = (self.directory.read_if_present(name)?, self.former.get(name).map_or(&[][..], Vec::as_slice));
        if must_write(name, &self.directory.path_of(name), former, present.as_deref(), content)? {
            self.has_changed_a_member |= self.directory.write(name, content.to_owned());
        }
        self.baselines.insert(name.to_owned(), vec![baseline(name, content)]);
        Ok(())
    }

    /// Writes the certificate of a member or, with `None`, of the administrator. Keeps an existing key, so that only one file changes.
    fn write_certificate(&mut self, holder: Option<&Member>) -> Result<()> {
        let stem = holder.map_or_else(|| ADMIN.to_owned(), |member| format!("{}/{}", member.name, member.kind));
        let (certificate_file, key_file) = (format!("{stem}.crt"), format!("{stem}.key"));
        if !self.certificates.must_renew && self.directory.has(&certificate_file) && self.directory.has(&key_file) {
            return Ok(());
        }
        let authority = || Authority::load(&self.cluster.name, self.directory.read(CA_CERT)?, &self.directory.read(CA_KEY)?);
        let authority = authority()
            .with_context(|| format!("cannot use {}; restore the CA's two files from your backup", self.directory.path_of(CA_KEY)))?;
        let key = self.directory.read_if_present(&key_file)?.map_or_else(credentials::private_key, Ok)?;
        let certificate = authority.issue(holder, &self.cluster.cert_names, &key, self.certificates.days);
        let certificate =
            certificate.with_context(|| format!("cannot use {}; remove it to get a new key", self.directory.path_of(&key_file)))?;
        self.directory.write(&key_file, key);
        self.has_changed_a_member |= self.directory.write(&certificate_file, certificate);
        Ok(())
    }

    fn write_admin_files(&mut self) -> Result<()> {
        self.write_certificate(None)?;
        let layers = [Layer::Local.of(CTL_CONFIG)];
        self.replace(CTL_CONFIG, Syntax::Yaml, &render::ctl_config(self.cluster), &layers, false)?;
        let job = render::prometheus(self.cluster);
        if self.write_opaque(PROMETHEUS, &job).is_err() {
            self.baselines.insert(PROMETHEUS.to_owned(), vec![baseline(PROMETHEUS, &job)]);
            self.remarks.push(format!("You have edited {}, so update its targets yourself.", self.directory.path_of(PROMETHEUS)));
        }
        for (name, variables) in connection::files(self.cluster, self.former.contains_key(connection::WITHOUT_DATABASE)) {
            self.write_connection(&name, variables)?;
        }
        Ok(())
    }

    /// Writes a file of connection settings. A file that the user has written or edited is kept, and may become outdated.
    fn write_connection(&mut self, name: &str, variables: String) -> Result<()> {
        let generated = baseline(name, &variables);
        let is_generated = |present: &str| {
            let present = baseline(name, present);
            present == generated || self.former.get(name).is_some_and(|versions| versions.contains(&present))
        };
        if self.directory.read_if_present(name)?.as_deref().is_none_or(is_generated) {
            self.directory.write(name, variables);
        } else {
            let path = self.directory.path_of(name);
            self.remarks
                .push(format!("warning: {path} has your own content, and is not updated. Move it away to get the current settings."));
        }
        self.baselines.insert(name.to_owned(), vec![generated]);
        Ok(())
    }
}
