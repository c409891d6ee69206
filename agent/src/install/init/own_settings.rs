//! Finds custom settings in `settings/` that would silently have no effect.

use std::fs;

use anyhow::{Result, ensure};

use crate::config::unknown_keys_in;
use crate::install::bundle::syntax::Syntax;
use crate::install::cluster::{Cluster, SETTINGS};
use crate::install::directory::Directory;

const EXTENSIONS: [&str; 4] = [".yml", ".yaml", ".conf", ".ini"];

/// Fails on a misnamed file. Returns warnings about unknown keys, and about a directory that belongs to no member yet.
pub(super) fn review(cluster: &Cluster, directory: &Directory) -> Result<Vec<String>> {
    let mut warnings = review_files(SETTINGS, directory)?;
    for name in names_in(SETTINGS, directory) {
        let parent = format!("{SETTINGS}/{name}");
        if !fs::metadata(directory.path_of(&parent)).is_ok_and(|metadata| metadata.is_dir()) {
            continue;
        }
        warnings.extend(review_files(&parent, directory)?);
        if cluster.member(&name).is_none() && cluster.former_members.iter().all(|former| former.name != name) {
            warnings.push(format!("warning: {} has no effect, because the cluster has no member `{name}`", directory.path_of(&parent)));
        }
    }
    Ok(warnings)
}

fn review_files(parent: &str, directory: &Directory) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    for file in names_in(parent, directory).into_iter().filter(|file| EXTENSIONS.iter().any(|extension| file.ends_with(extension))) {
        let name = format!("{parent}/{file}");
        let path = directory.path_of(&name);
        let syntax = Syntax::of(&file);
        ensure!(syntax.is_some(), "no member reads {path}\n\nhint: name it like a generated file, such as patroni.yml or pgbackrest.conf");
        if syntax == Some(Syntax::Yaml) {
            warnings
                .extend(unknown_keys_in(&directory.read(&name)?, path.as_ref()).into_iter().map(|warning| format!("warning: {warning}")));
        }
    }
    Ok(warnings)
}

/// Returns the sorted names in `parent`. Skips hidden files, which editors and version control create.
fn names_in(parent: &str, directory: &Directory) -> Vec<String> {
    let entries = fs::read_dir(directory.path_of(parent)).into_iter().flatten().flatten();
    let mut names = Vec::from_iter(entries.filter_map(|entry| entry.file_name().into_string().ok()).filter(|name| !name.starts_with('.')));
    names.sort();
    names
}
