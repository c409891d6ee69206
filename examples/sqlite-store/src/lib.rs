//! A Quorate backend on one SQLite file. All its users must run on one machine, so it is an example and no basis for high availability.
//!
//! ```yaml
//! sqlite:
//!   path: /var/lib/quorate/store.db
//! ```

mod database;
mod store;

use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use dcs_core::options::Options;
use dcs_core::registry::{Backend, Factory, KeyValueBackend, OpenError, StoreConfig, StoreUrl};

pub use crate::store::Sqlite;

const SECTION: &str = "sqlite";

/// Opens the section `sqlite`, or `sqlite:///path/to/store.db`.
#[derive(Clone, Copy, Debug)]
pub struct SqliteFactory;

fn path(config: &StoreConfig) -> Result<PathBuf, OpenError> {
    let options = Options::new(SECTION, &config.options);
    let path = options.text("path")?.map(PathBuf::from).filter(|path| path.is_absolute());
    Ok(path.ok_or_else(|| options.error("path", "it must be the absolute path of the database file"))?)
}

#[async_trait]
impl Factory for SqliteFactory {
    fn section(&self) -> &'static str {
        SECTION
    }

    fn options(&self) -> Option<&'static [&'static str]> {
        Some(&["path"])
    }

    fn check(&self, config: &StoreConfig) -> Result<(), OpenError> {
        path(config).map(drop)
    }

    async fn open(&self, config: &StoreConfig) -> Result<Box<dyn Backend>, OpenError> {
        let client = Sqlite::new(path(config)?, config.timing, Arc::clone(&config.clock));
        Ok(Box::new(KeyValueBackend::new(Arc::new(client), config)))
    }

    fn read_url(&self, url: &StoreUrl) -> Result<StoreConfig, OpenError> {
        Ok(StoreConfig::new(SECTION, [("path".to_owned(), url.path.as_str().into())].into_iter().collect()))
    }
}
