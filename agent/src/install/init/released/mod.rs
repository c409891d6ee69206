//! Migrates a directory of format 1 or 2. Those versions kept no baselines, so this module derives them from `cluster.json`, with
//! frozen templates. Each format is described by its differences from the next.

mod format_2;
mod format_3;

use std::path::Path;

use anyhow::Result;
use serde_json::Value;

use super::backup::RepositoryUse;
use super::{CTL_CONFIG, Files, GENERATED, PROMETHEUS};
use crate::install::bundle::syntax::Syntax;
use crate::install::bundle::{Baselines, baseline, to_json};
use crate::install::cluster::{Cluster, FORMAT, Kind, Member};
use crate::install::directory::Directory;

/// The settings that format 1 or 2 did not have yet. Their absence does not count as an edit.
const NEWER_SETTINGS: [&str; 9] = [
    "/quorate/include",
    "/quorate/member_file",
    "/quorate/reserve_file",
    "/bootstrap/dcs/primary_start_timeout",
    "/bootstrap/dcs/quorate/restart_timeout",
    "/bootstrap/dcs/quorate/backup_retention_days",
    "/bootstrap/dcs/postgresql/parameters/max_wal_senders",
    "/bootstrap/dcs/postgresql/parameters/max_replication_slots",
    "/bootstrap/dcs/synchronous_node_count",
];
const NEWER_RULE: &str = "hostssl all all ::1/128 scram-sha-256\n";

/// Migrates `cluster` to the current format. Treats its members as deployed, and any recovery as finished.
pub(super) fn migrate(cluster: &mut Cluster, directory: &mut Directory) -> Result<()> {
    if cluster.format == FORMAT {
        return Ok(());
    }
    let mut baselines = Baselines::new();
    for position in 0..cluster.members.len() {
        let settings = present_settings(&cluster.members[position], directory)?;
        cluster.members[position].is_founder = settings["bootstrap"].is_object();
        let member = &cluster.members[position];
        for (file, content) in files_of(member, &settings, cluster, directory)? {
            baselines.insert(format!("{}/{file}", member.name), versions(&file, &content)?);
        }
    }
    baselines.insert(CTL_CONFIG.to_owned(), versions(CTL_CONFIG, &format_3::ctl_config(cluster))?);
    baselines.insert(PROMETHEUS.to_owned(), versions(PROMETHEUS, &format_3::prometheus(cluster))?);
    directory.write(GENERATED, to_json(&baselines)?);
    cluster.format = FORMAT;
    cluster.pending.has_new_revision = true;
    Ok(())
}

/// Returns the part of the directory's `baselines` that belongs to `member`.
pub(super) fn member_baselines(baselines: &Baselines, member: &Member) -> Baselines {
    let prefix = format!("{}/", member.name);
    baselines.iter().filter_map(|(name, versions)| Some((name.strip_prefix(&prefix)?.to_owned(), versions.clone()))).collect()
}

/// Reads the member's existing configuration. It may be missing, because the user may have moved the member's directory to its host.
fn present_settings(member: &Member, directory: &Directory) -> Result<Value> {
    let name = format!("{}/{}", member.name, member.kind.configuration());
    Syntax::Yaml.parse(&directory.read_if_present(&name)?.unwrap_or_default(), &directory.path_of(&name))
}

fn files_of(member: &Member, settings: &Value, cluster: &Cluster, directory: &Directory) -> Result<Files> {
    let kind = member.kind;
    let mut files = format_3::files(cluster, member, &directory.path_of(&member.name));
    if cluster.format == 1 {
        // Format 1 lacked this setting. In format 2, its absence is an edit.
        let configuration = kind.configuration();
        let mut released = Syntax::Yaml.parse(&files[&configuration], &configuration)?;
        remove(&mut released, "/bootstrap/dcs/postgresql/remove_data_directory_on_rewind_failure");
        files.insert(configuration, Syntax::Yaml.write(&released));
    }
    if let Some(repository) = cluster.backups.as_ref().filter(|_| kind == Kind::Node) {
        let configuration = kind.configuration();
        let mut released = Syntax::Yaml.parse(&files[&configuration], &configuration)?;
        format_2::use_scripts(&mut released, cluster, repository);
        files.insert(configuration, Syntax::Yaml.write(&released));

        let usage = RepositoryUse::Backup;
        let keys = if repository.directory().is_some() { String::new() } else { directory.read(usage.keys_file())? };
        let data_dir = data_dir_in(settings, cluster, member, &directory.path_of(&member.name));
        files.insert(usage.configuration().to_owned(), format_2::configuration(cluster, repository, member, &data_dir, &keys));
        if repository.has_own_ca() {
            files.insert(usage.ca_file().to_owned(), directory.read(usage.ca_file())?);
        }
    }
    for name in cluster.shared_files(kind) {
        files.insert(kind.copy_of(&name), directory.read(&name)?);
    }
    for name in [format!("{kind}.crt"), format!("{kind}.key")] {
        files.extend(directory.read_if_present(&format!("{}/{name}", member.name))?.map(|content| (name, content)));
    }
    Ok(files)
}

/// Returns the data directory in the `settings` of a node, whose directory is written to `path`.
fn data_dir_in(settings: &Value, cluster: &Cluster, node: &Member, path: &str) -> String {
    let Some(configured) = settings["postgresql"]["data_dir"].as_str() else { return cluster.data_dir_of(node, path) };
    Path::new(if cluster.is_local { path } else { format_3::INSTALL_DIR }).join(configured).to_string_lossy().into_owned()
}

/// Returns the baselines of a file that has `content` in format 3, including the variant of formats 1 and 2.
fn versions(file: &str, content: &str) -> Result<Vec<String>> {
    let mut versions = vec![baseline(file, content)];
    match Syntax::of(file) {
        Some(Syntax::Yaml) => {
            let mut settings = Syntax::Yaml.parse(content, file)?;
            NEWER_SETTINGS.iter().for_each(|pointer| remove(&mut settings, pointer));
            versions.push(Syntax::Yaml.write(&settings));
        }
        Some(Syntax::Whole) => versions.push(content.replace(NEWER_RULE, "")),
        Some(Syntax::Ini) => versions.push(content.replace(format_3::CLIENT_SETTINGS, "")),
        _ => {}
    }
    versions.dedup();
    Ok(versions)
}

/// Removes a setting, and the sections that become empty.
fn remove(settings: &mut Value, pointer: &str) {
    let Some((parent, key)) = pointer.rsplit_once('/') else { return };
    let Some(section) = settings.pointer_mut(parent).and_then(Value::as_object_mut) else { return };
    section.shift_remove(key);
    if section.is_empty() {
        remove(settings, parent);
    }
}
