//! Finds the directories outside the data directory that a base backup writes to.

use std::path::{Path, PathBuf};

use dcs_core::Deadline;

use crate::postgres::client::connection::{CONNECT_TIMEOUT, SHORT_OPTIONS};
use crate::postgres::datadir::volumes::{self, Kind};
use crate::postgres::process::options::wal_directory;
use crate::postgres::{LocalPostgres, blocking, path_text};
use crate::types::observation::Upstream;

impl LocalPostgres {
    /// Returns the WAL directory and the tablespaces that a base backup with these `arguments` writes to. If the arguments have no
    /// `--waldir`, one is added that keeps the WAL on its current volume.
    ///
    /// Fails, before anything is deleted, if one of these directories holds files that are not this node's.
    pub(super) async fn plan_volumes(&self, node: Option<&Upstream>, arguments: &mut Vec<String>) -> Result<Vec<(Kind, PathBuf)>, String> {
        let path = self.data_dir();
        if wal_directory(arguments).is_none()
            && let Some(former) = blocking(move || volumes::wal_directory(&path)).await
        {
            arguments.push(format!("--waldir={}", path_text(&former)));
        }
        let locations = match node {
            Some(node) => self.tablespaces_of(node).await,
            None => None,
        };
        let (path, targets) = (self.data_dir(), targets(arguments, locations));
        blocking(move || match volumes::blocking_entry(&path, &targets) {
            Some(found) => {
                Err(format!("pg_basebackup needs empty directories, and {} is not known to be this node's: move it away", found.display()))
            }
            None => Ok(targets),
        })
        .await
    }

    /// Returns the locations of the source's tablespaces, if the source accepts an SQL connection.
    async fn tablespaces_of(&self, node: &Upstream) -> Option<Vec<PathBuf>> {
        let deadline = Deadline::after(CONNECT_TIMEOUT);
        let mut connection = self.connect_to_leader(node, SHORT_OPTIONS, deadline).await.ok()?;
        let rows = connection.query("SELECT pg_catalog.pg_tablespace_location(oid) FROM pg_catalog.pg_tablespace", deadline).await.ok()?;
        Some(rows.iter().filter_map(|row| row.value::<PathBuf>(0)).filter(|path| path.is_absolute()).collect())
    }
}

/// Returns the target directories of a base backup. Without the source's `locations`, only mapped tablespaces are known.
fn targets(arguments: &[String], locations: Option<Vec<PathBuf>>) -> Vec<(Kind, PathBuf)> {
    let mappings = arguments.iter().filter_map(|argument| argument.strip_prefix("--tablespace-mapping=")?.split_once('='));
    let mappings: Vec<(&Path, &Path)> = mappings.map(|(old, new)| (Path::new(old), Path::new(new))).collect();
    let locations = locations.unwrap_or_else(|| mappings.iter().map(|(old, _)| old.to_path_buf()).collect());
    let mapped =
        |location: PathBuf| mappings.iter().find(|(old, _)| *old == location).map_or(location.clone(), |(_, new)| new.to_path_buf());
    let wal = wal_directory(arguments).map(|path| (Kind::Wal, path));
    wal.into_iter().chain(locations.into_iter().map(|location| (Kind::Tablespace, mapped(location)))).collect()
}
