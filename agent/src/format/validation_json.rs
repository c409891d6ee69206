//! The response of `POST /validate`.

use serde::{Deserialize, Serialize};

/// What one member makes of a proposed dynamic configuration.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(crate) struct Validation {
    /// The values that its PostgreSQL rejects.
    pub(crate) rejected: Vec<String>,
    /// The programs that it lacks, and the settings that its local configuration overrides.
    pub(crate) warnings: Vec<String>,
    pub(crate) unchecked: Vec<String>,
    /// The parameters that its PostgreSQL accepts, and Quorate's table lacks.
    pub(crate) uncatalogued: Vec<String>,
}
