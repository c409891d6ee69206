//! Reads and changes the dynamic configuration, including maintenance mode.

use std::time::Duration;

use dcs_core::Write;
use dcs_core::codec::merge_patch;
use dcs_core::model::{ClusterView, Member, MemberName, Revision};
use ha_engine::admin::{Operation, Phase};
use http::Method;
use serde_json::{Map, Value, json};

use super::client::Client;
use super::error::{Error, ErrorKind};
use super::requests::{self, loop_wait};
use super::settle::OtherAgents;
use crate::config::review;
use crate::format::bounded;
use crate::format::status::config_of;

/// The dynamic configuration at one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Config {
    /// The document, as `quoratectl show-config` prints it.
    pub document: Map<String, Value>,
    /// The document's revision in the store.
    pub revision: Revision,
}

impl Client {
    /// Returns the dynamic configuration.
    pub async fn config(&self) -> Result<Config, Error> {
        let missing = || Error::new(ErrorKind::NoCluster, format!("The config key does not exist in the cluster {}", self.name));
        let stored = self.view().await?.config.ok_or_else(missing)?;
        Ok(Config { document: stored.data.unwrap_or_default(), revision: stored.revision })
    }

    /// Stores `document` if the configuration is still that of `base`.
    pub(crate) async fn replace_config(&self, base: &Config, document: Map<String, Value>) -> Result<Config, Error> {
        bounded::check_config(&document).map_err(|problem| Error::new(ErrorKind::Invalid, problem))?;
        let written = self.dcs.replace_config(&base.document, &base.revision, &document, self.deadline()).await;
        self.wake_engine();
        match written.map_err(|error| self.store_error(&error))? {
            Write::Applied(revision) => Ok(Config { document, revision }),
            Write::Refused => Err(Error::new(ErrorKind::Conflict, "Config modification aborted due to concurrent changes")),
        }
    }

    /// Merges `patch` into the dynamic configuration if that is still `base`; `null` removes a key. Returns when the running
    /// members have applied it.
    ///
    /// If the patch changes `postgresql`, each member's server validates it first, except under Patroni. The members then have 30 seconds
    /// plus twice `loop_wait` to apply it.
    ///
    /// # Errors
    ///
    /// Nothing is stored after [`ErrorKind::Conflict`] (the configuration has changed), [`ErrorKind::Invalid`] (the agents would not use a
    /// value as written), and [`ErrorKind::Unauthorized`] or [`ErrorKind::Unreachable`] (PostgreSQL could not validate the change). After
    /// [`ErrorKind::Unfinished`] the patch is stored, and a member is late, has rejected it, or defers it during an upgrade or restore.
    pub async fn patch_config(&self, base: &Config, patch: &Value) -> Result<Config, Error> {
        let patch = patch.as_object().ok_or_else(|| Error::new(ErrorKind::Invalid, "the patch must be a JSON object"))?;
        self.existing_view().await?;
        let mut document = base.document.clone();
        merge_patch(&mut document, patch);
        let with_servers = review::needs_server_review(&base.document, &document);
        let review = self.review(&document, with_servers).await?;
        if let Some(error) = review.trial_error {
            return Err(Error { message: format!("the patch was not applied: {}", error.message), ..error });
        }
        let found = review.mistakes;
        let existing = self.review(&base.document, with_servers && !found.is_empty()).await?.mistakes;
        let mut invalid = Vec::new();
        for mistake in found.into_iter().filter(|mistake| !existing.contains(mistake)) {
            if mistake.is_invalid {
                invalid.push(mistake.text);
            } else {
                tracing::warn!("{}", mistake.text);
            }
        }
        if !invalid.is_empty() {
            return Err(Error::new(ErrorKind::Invalid, format!("the patch was not applied: {}", invalid.join("; "))));
        }
        let stored = self.replace_config(base, document).await?;
        let applied = self.await_config(&[], OtherAgents::Await).await;
        applied.map_err(|error| Error::new(ErrorKind::Unfinished, format!("the patch is stored, but {error}")))?;
        Ok(stored)
    }

    /// Enters maintenance mode, and waits until the members have applied it.
    pub async fn pause(&self) -> Result<(), Error> {
        self.set_pause(&self.existing_view().await?, true, Some(&mut || ())).await
    }

    /// Leaves maintenance mode, and waits until the members have applied that.
    pub async fn resume(&self) -> Result<(), Error> {
        self.set_pause(&self.existing_view().await?, false, Some(&mut || ())).await
    }

    /// Turns maintenance mode on or off. With `on_wait`, calls that once the request is accepted, and waits for the members.
    pub(crate) async fn set_pause(&self, view: &ClusterView, pause: bool, on_wait: Option<&mut (dyn FnMut() + Send)>) -> Result<(), Error> {
        self.request_pause(view, pause).await?;
        let Some(on_wait) = on_wait else { return Ok(()) };
        on_wait();
        self.await_pause(view, pause).await
    }

    /// Asks the first reachable member to turn maintenance mode on or off.
    async fn request_pause(&self, view: &ClusterView, pause: bool) -> Result<(), Error> {
        if config_of(view).pause == pause {
            return Err(Error::new(ErrorKind::AlreadySet, format!("Cluster is {} paused", if pause { "already" } else { "not" })));
        }
        // Paused agents would not start the servers that a cutover stops.
        let cuts_over = |operation: &Operation| pause && (Phase::Confirmed..=Phase::Starting).contains(&operation.phase);
        if let Some(operation) = self.view_and_operation().await.ok().and_then(|(_, operation)| operation).filter(cuts_over) {
            return Err(Error::new(ErrorKind::Conflict, format!("the {} is in progress; wait for it, or abort it", operation.request)));
        }
        let body = json!({ "pause": pause.then_some(true) });
        for member in requests::leader_first(view) {
            match self.send(&member, Method::PATCH, "config", Some(&body)).await {
                Err(error) if error.kind == ErrorKind::Unreachable => {
                    tracing::warn!("{error}");
                    tracing::warn!("Member {} is not accessible", member.name);
                }
                outcome => return outcome.map(drop),
            }
        }
        Err(Error::new(ErrorKind::Unreachable, "Can not find accessible cluster member"))
    }

    /// Waits until every member of `before` publishes the mode. A member that does not refresh its key is considered dead.
    async fn await_pause(&self, before: &ClusterView, pause: bool) -> Result<(), Error> {
        let known = |name: &MemberName| before.member(name).filter(|member| member.record.api_url.is_some());
        let loop_wait = loop_wait(before);
        let wait = self.wait();
        loop {
            let view = self.view().await?;
            let is_late = wait.elapsed() >= Duration::from_secs(loop_wait.into());
            let is_missing = |member: &&Member| {
                member.record.pause != pause && known(&member.name).is_some_and(|known| !is_late || known.revision != member.revision)
            };
            let missing: Vec<_> = view.members.iter().filter(is_missing).map(|member| member.name.as_str()).collect();
            if missing.is_empty() {
                return Ok(());
            }
            if is_late {
                let problem = format!("{} members didn't recognized pause state after {loop_wait} seconds", missing.join(", "));
                return Err(Error::new(ErrorKind::Unfinished, problem));
            }
            wait.sleep_or_fail(format!("{} has not applied the mode", missing.join(", "))).await?;
        }
    }
}
