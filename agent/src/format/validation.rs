//! The response of `POST /validate`.

use serde::{Deserialize, Serialize};

/// The result of one member's validation of a proposed dynamic configuration.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(crate) struct Validation {
    /// The values that the member's PostgreSQL rejects.
    pub(crate) rejected: Vec<String>,
    /// The programs that the member lacks, and the settings that its local configuration overrides.
    pub(crate) warnings: Vec<String>,
    pub(crate) unchecked: Vec<String>,
    /// The parameters that the member's PostgreSQL accepts although Quorate's parameter catalog lacks them.
    pub(crate) uncatalogued: Vec<String>,
}
