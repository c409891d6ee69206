//! The file `quorate.store` in the data directory, in which the engine notes what it has seen in the store.

use crate::postgres::config::files;
use crate::postgres::{LocalPostgres, blocking};
use crate::types::server::OperationFailed;

const FILE: &str = "quorate.store";

impl LocalPostgres {
    pub(crate) async fn load_store_marker(&self) -> Option<String> {
        let path = self.data_dir().join(FILE);
        blocking(move || std::fs::read(path).ok()).await.map(|content| String::from_utf8_lossy(&content).into_owned())
    }

    pub(crate) async fn save_store_marker(&self, text: String) -> Result<(), OperationFailed> {
        let (paths, modes, path) = (self.paths(), self.modes, self.data_dir().join(FILE));
        blocking(move || {
            let written = files::write(&paths, modes, &path, text.as_bytes());
            written.map_err(|error| OperationFailed(format!("cannot write {}: {error}", path.display())))
        })
        .await
    }
}
