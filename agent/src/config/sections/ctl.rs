//! The `ctl` section: how `quoratectl` and the agent call other members.

use std::path::PathBuf;

use ha_engine::settings::Secret;

use super::rest_api::{BasicAuth, RestApiSettings, basic_auth};
use crate::config::error::KeyError;
use crate::config::section::Section;

/// The parsed `ctl` section.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CtlSettings {
    /// The credentials to send. The default is those of the REST API.
    pub authentication: Option<BasicAuth>,
    /// Whether to skip the verification of server certificates. Without a `cacert`, the agent always skips it.
    pub insecure: bool,
    /// The CA of server certificates; `restapi.cafile` by default.
    pub cacert: Option<PathBuf>,
    /// The client certificate.
    pub certfile: Option<PathBuf>,
    /// The private key of the client certificate, if it is not in `certfile`.
    pub keyfile: Option<PathBuf>,
    /// The key's passphrase.
    pub keyfile_password: Option<Secret>,
}

impl CtlSettings {
    /// Reads the section from the root of the local configuration.
    pub(crate) fn read(root: &Section<'_>) -> Result<Self, KeyError> {
        let mut settings = match root.section("ctl")? {
            None => Self::default(),
            Some(section) => Self {
                authentication: basic_auth(&section)?,
                insecure: section.switch("insecure"),
                cacert: section.path("cacert")?,
                certfile: section.path("certfile")?,
                keyfile: section.path("keyfile")?,
                keyfile_password: section.text("keyfile_password")?.map(Secret::new),
            },
        };
        if settings.authentication.is_none()
            && let Some(restapi) = root.section("restapi")?
        {
            settings.authentication = basic_auth(&restapi)?;
        }
        if settings.cacert.is_none() {
            settings.cacert = RestApiSettings::cafile(root)?;
        }
        Ok(settings)
    }
}
