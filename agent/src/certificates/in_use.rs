//! Tracks whether the certificates that an agent and its server use differ from those on disk.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use ha_engine::settings::ServerAddress;

use super::presented::{Presented, compare};
use super::{Certificate, Files};

/// The agent's record of the certificates in use.
#[derive(Debug, Default)]
pub(crate) struct InUse(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The validity of each file when the agent last loaded all of them.
    loaded: BTreeMap<PathBuf, Range<i64>>,
    /// The certificate file of PostgreSQL.
    server_file: Option<PathBuf>,
    /// That file as of the last handshake in which the server presented it. No further handshake is needed until the file changes.
    presented: Option<Certificate>,
}

impl InUse {
    /// Records that the agent has loaded `certificates`.
    pub(crate) fn set_loaded(&self, certificates: Vec<Certificate>) {
        self.state().loaded = certificates.into_iter().filter_map(|file| Some((file.path, file.validity.ok()?))).collect();
    }

    /// Records which certificate file PostgreSQL is configured with. Returns whether the path has changed.
    pub(crate) fn set_server_file(&self, path: Option<&Path>) -> bool {
        std::mem::replace(&mut self.state().server_file, path.map(Path::to_owned)).as_deref() != path
    }

    /// Reads `files` and PostgreSQL's certificate file, and marks those whose previous certificate is still in use.
    pub(crate) async fn read(&self, files: Files, server: &ServerAddress) -> Vec<Certificate> {
        let server_file = self.state().server_file.clone();
        let mut certificates = files.with_server(server_file.clone()).read().await;
        for file in &mut certificates {
            let is_of_server = server_file.as_ref() == Some(&file.path);
            let of_server = if is_of_server { self.outdated_on_server(file, server).await } else { None };
            let of_agent = self.state().loaded.get(&file.path).filter(|loaded| file.validity.as_ref() != Ok(*loaded)).cloned();
            file.in_use = of_server.into_iter().chain(of_agent).min_by_key(|validity| validity.end);
        }
        certificates
    }

    async fn outdated_on_server(&self, file: &Certificate, address: &ServerAddress) -> Option<Range<i64>> {
        if self.state().presented.as_ref() == Some(file) {
            return None;
        }
        match compare(address, &file.path).await? {
            Presented::File => {
                self.state().presented = Some(file.clone());
                None
            }
            Presented::Other(validity) => Some(validity),
        }
    }

    /// Locks the state. The guard is never held across an await.
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
