//! The traits that a backend implements so that it can be opened by name.

use std::any::Any;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;

use super::{OpenError, Participant, Purpose, StoreConfig, StoreUrl};
use crate::adapter::KeyValueDcs;
use crate::keys::ClusterPath;
use crate::tries::{Jitter, Tries};
use crate::{Clock, Consistency, Dcs, Deadline, Error, ErrorKind, Fate, KeyValueStore, Timing};

/// Opens one kind of store from its configuration section.
#[async_trait]
pub trait Factory: Send + Sync + 'static {
    /// The name of the section, and the scheme of its URLs. In lower case.
    fn section(&self) -> &'static str;

    /// The names of all options, so that the registry can report misspelled ones. The default, `None`, accepts every name.
    fn options(&self) -> Option<&'static [&'static str]> {
        None
    }

    /// Validates the options without opening anything. [`Options`](crate::options::Options) reads them with errors that name the option.
    ///
    /// # Errors
    ///
    /// An option is missing or unusable.
    fn check(&self, config: &StoreConfig) -> Result<(), OpenError>;

    /// Opens the store. It should not wait for external servers: an agent has to start while they are down.
    ///
    /// # Errors
    ///
    /// An option is unusable, or a local resource cannot be opened.
    async fn open(&self, config: &StoreConfig) -> Result<Box<dyn Backend>, OpenError>;

    /// Whether `now` still names the servers of `former`, so that [`Backend::reload`] may apply it. By default no option may change.
    ///
    /// # Errors
    ///
    /// An option is unusable.
    fn is_same_store(&self, former: &StoreConfig, now: &StoreConfig) -> Result<bool, OpenError> {
        Ok(former.options == now.options)
    }

    /// Converts `url` to a configuration. The registry adds the URL's parameters as options.
    ///
    /// # Errors
    ///
    /// The URL is invalid for this store. The default rejects every URL.
    fn read_url(&self, url: &StoreUrl) -> Result<StoreConfig, OpenError> {
        Err(OpenError::new(format!("`{0}` cannot be given as a URL; configure the section `{0}`", url.scheme)))
    }
}

/// An open store, as its [`Factory`] returns it. [`KeyValueBackend`] implements it for any [`KeyValueStore`].
#[async_trait]
pub trait Backend: Any + Send + Sync + fmt::Debug {
    /// Opens one cluster as `participant`. May be called any number of times, and sends no request.
    fn dcs(&self, participant: &Participant) -> Arc<dyn Dcs>;

    /// Applies a configuration that [names the same store](Factory::is_same_store).
    ///
    /// # Errors
    ///
    /// The configuration is unusable. The previous configuration must stay in force.
    async fn reload(&self, _config: &StoreConfig) -> Result<(), OpenError> {
        Ok(())
    }

    /// Probes the servers for a mismatch with `config` that looks like an outage, such as TLS on one side only. Returns the problem and
    /// its remedy. An election that has never reached the store calls this, with a time limit, and ends its campaign on a finding.
    async fn mismatch(&self, _config: &StoreConfig) -> Option<String> {
        None
    }

    /// The scopes of the PostgreSQL clusters in `namespace`, which is the one that the backend was opened with. The default reads the
    /// namespace through [`Dcs::key_value_store`].
    ///
    /// # Errors
    ///
    /// The store could not be read. The default fails with [`ErrorKind::Misconfigured`] if there is no key-value store.
    async fn clusters(&self, namespace: Option<&str>, deadline: Deadline) -> Result<BTreeSet<String>, Error> {
        const OPERATION: &str = "list the clusters";
        // Every scope has the same client.
        let dcs = self.dcs(&Participant::new("any", "", Timing::default()));
        let Some(client) = dcs.key_value_store() else {
            let error = Error::new(dcs.store_name(), OPERATION, ErrorKind::Misconfigured, Fate::NotApplied);
            return Err(error.because("this backend does not implement `Backend::clusters`"));
        };
        let root = ClusterPath::new(namespace, "");
        let jitter = Jitter::default();
        let mut tries = Tries::new(client.name(), OPERATION, deadline, &jitter);
        let snapshot = loop {
            match tries.run(client.read(root.prefix(), Consistency::Linearizable, deadline)).await {
                Ok(snapshot) => break snapshot,
                Err(error) => tries.after(error).await?,
            }
        };
        Ok(snapshot.entries.iter().filter_map(|entry| root.cluster_of(&entry.key)).map(str::to_owned).collect())
    }

    /// Releases resources that need a graceful shutdown, such as files.
    async fn close(&self) {}
}

/// A [`Backend`] that serves every participant from one key-value client.
#[derive(Debug)]
pub struct KeyValueBackend {
    client: Arc<dyn KeyValueStore>,
    namespace: Option<String>,
    consistency: Consistency,
    clock: Arc<dyn Clock>,
}

impl KeyValueBackend {
    /// Wraps `client` with the namespace, purpose and clock of `config`.
    pub fn new(client: Arc<dyn KeyValueStore>, config: &StoreConfig) -> Self {
        let consistency = if config.purpose == Purpose::Tool { Consistency::Linearizable } else { Consistency::Relaxed };
        Self { client, namespace: config.namespace.clone(), consistency, clock: Arc::clone(&config.clock) }
    }

    /// The adapter for `participant`, for backends that wrap it.
    pub fn adapter(&self, participant: &Participant) -> KeyValueDcs {
        let path = ClusterPath::new(self.namespace.as_deref(), &participant.scope);
        let path = participant.group.map_or_else(|| path.clone(), |group| path.group(group));
        let consistency = if participant.is_tool() { Consistency::Linearizable } else { self.consistency };
        KeyValueDcs::new(Arc::clone(&self.client), Arc::clone(&self.clock), path, participant.name.clone(), participant.timing)
            .with_consistency(consistency)
    }
}

impl Backend for KeyValueBackend {
    fn dcs(&self, participant: &Participant) -> Arc<dyn Dcs> {
        Arc::new(self.adapter(participant))
    }
}
