//! Typed builders for the common settings of a node and of a store. [`LocalConfig::with_setting`](super::LocalConfig::with_setting) sets
//! any other key.

mod node;
mod stores;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use serde_json::Value;

pub use self::node::{NodeBuilder, Replication};
pub use self::stores::{Consul, Etcd, Kubernetes, Raft, ZooKeeper};

/// The PEM files of one side of a TLS connection. The default trusts the system's CAs and has no certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[must_use]
pub struct Tls {
    ca: Option<PathBuf>,
    identity: Option<(PathBuf, PathBuf)>,
}

impl Tls {
    /// Trusts the CA in `file`.
    pub fn trusting(file: impl Into<PathBuf>) -> Self {
        Self { ca: Some(file.into()), identity: None }
    }

    /// Presents this certificate.
    pub fn identity(self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        Self { identity: Some((cert.into(), key.into())), ..self }
    }

    /// Returns the files that are set, each with its name from `keys`: those of the CA, the certificate and the private key.
    pub(crate) fn keys(&self, keys: [&'static str; 3]) -> impl Iterator<Item = (&'static str, Value)> {
        let (cert, key) = self.identity.clone().unzip();
        keys.into_iter().zip([self.ca.clone(), cert, key]).filter_map(|(name, file)| Some((name, path(&file?))))
    }
}

/// Converts `path` to a string value. A path that is not UTF-8 becomes a list, so that validation rejects it and names its key.
fn path(path: &Path) -> Value {
    path.to_str().map_or_else(|| Value::Array(vec![path.to_string_lossy().into()]), Value::from)
}

fn texts(items: impl IntoIterator<Item = impl ToString>) -> Value {
    items.into_iter().map(|item| item.to_string()).collect()
}
