//! The file `quorate.store` in the data directory, in which the engine notes what it has seen in the store.

use super::{LocalPostgres, blocking, files};
use crate::ports::OperationFailed;

const FILE: &str = "quorate.store";

impl LocalPostgres {
    pub(super) async fn load_store_marker(&self) -> Option<String> {
        let path = self.data_dir().join(FILE);
        blocking(move || std::fs::read(path).ok()).await.map(|content| String::from_utf8_lossy(&content).into_owned())
    }

    pub(super) async fn save_store_marker(&self, text: String) -> Result<(), OperationFailed> {
        let (paths, modes, path) = (self.paths(), self.modes, self.data_dir().join(FILE));
        blocking(move || {
            let written = files::write(&paths, modes, &path, text.as_bytes());
            written.map_err(|error| OperationFailed(format!("cannot write {}: {error}", path.display())))
        })
        .await
    }
}
