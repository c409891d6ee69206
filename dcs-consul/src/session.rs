//! Creates and renews the Consul session, and discards it when Consul reports it gone.
//!
//! Consul guarantees a session for one TTL and expires it after two. Like Patroni, this module relies on two and requests half of `ttl`.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dcs_core::model::HandleId;
use dcs_core::{Clock, Deadline, Error, Handle, LeaderLease};
use serde_json::Value;

use crate::api::{KeepaliveResult, NewSession};
use crate::client::Client;
use crate::error::{Class, Failure};

/// How long Consul blocks a key from being locked again after its session ends. Consul's default is 15 s.
const LOCK_DELAY: &str = "0.001s";

/// Consul's default minimum session TTL.
const DEFAULT_MIN_TTL: Duration = Duration::from_secs(10);

/// Consul's maximum session TTL, and so the highest minimum that is accepted.
const MAX_TTL: Duration = Duration::from_secs(24 * 3600);

/// Creates the session on demand and renews it.
#[derive(Debug)]
pub(crate) struct SessionManager {
    client: Client,
    clock: Arc<dyn Clock>,
    checks: Vec<String>,
    slot: Mutex<Slot>,
}

#[derive(Debug, Default)]
struct Slot {
    /// The session's name in Consul.
    name: String,
    held: Option<Held>,
    /// Consul's minimum session TTL, known after Consul has rejected a shorter one.
    minimum: Option<Duration>,
}

/// A session that was alive when it was last created or renewed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Held {
    pub(crate) id: String,
    /// The configured `ttl` when the session was created.
    configured_ttl: Duration,
    /// The session's lifetime after a renewal: twice the TTL requested from Consul.
    lifetime: Duration,
    /// The period during which the session is guaranteed to be alive.
    pub(crate) lease: LeaderLease,
}

impl Held {
    pub(crate) fn handle(&self) -> Handle {
        Handle { id: HandleId::new(self.id.clone()), lease: self.lease }
    }

    /// Whether a key's `handle` refers to this session.
    pub(crate) fn binds(&self, handle: Option<&HandleId>) -> bool {
        handle.is_some_and(|handle| handle.as_str() == self.id)
    }
}

impl SessionManager {
    pub(crate) fn new(client: Client, clock: Arc<dyn Clock>, checks: Vec<String>) -> Self {
        Self { client, clock, checks, slot: Mutex::new(Slot { name: "quorate".to_owned(), ..Slot::default() }) }
    }

    fn slot(&self) -> MutexGuard<'_, Slot> {
        self.slot.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the name of future sessions.
    pub(crate) fn set_name(&self, name: &str) {
        name.clone_into(&mut self.slot().name);
    }

    /// Returns the current session as of its last renewal.
    pub(crate) fn held(&self) -> Option<Held> {
        self.slot().held.clone()
    }

    /// Returns the TTL to request for a new session.
    pub(crate) fn session_ttl(&self) -> Duration {
        let half = self.client.timing().ttl / 2;
        half.max(self.slot().minimum.unwrap_or_default())
    }

    /// Discards session `id` after Consul has reported that it does not exist.
    pub(crate) fn forget(&self, id: &str) {
        let mut slot = self.slot();
        if slot.held.as_ref().is_some_and(|held| held.id == id) {
            slot.held = None;
        }
    }

    /// Returns a session that was renewed less than `loop_wait` ago, renewing or creating one if necessary.
    pub(crate) async fn ensure(&self, deadline: Deadline) -> Result<Held, Error> {
        let timing = self.client.timing();
        match self.held() {
            Some(held)
                if held.configured_ttl == timing.ttl && self.clock.now().saturating_since(held.lease.sent_at()) < timing.loop_wait =>
            {
                Ok(held)
            }
            _ => self.refresh(deadline).await,
        }
    }

    /// Renews the session. Creates a new one if there is none, if it has expired, or if `ttl` has changed.
    ///
    /// # Cancel safety
    ///
    /// A session created by a cancelled call is never used, and expires.
    pub(crate) async fn refresh(&self, deadline: Deadline) -> Result<Held, Error> {
        if let Some(held) = self.held()
            && held.configured_ttl == self.client.timing().ttl
        {
            const OPERATION: &str = "renew the session";
            let sent_at = self.clock.now();
            match self.client.renew_session(&held.id, deadline).await.map_err(|failure| failure.into_error(OPERATION))? {
                KeepaliveResult::Alive => return Ok(self.renewed(held, sent_at)),
                KeepaliveResult::Gone => {
                    tracing::info!(session = held.id, "the Consul session expired or was destroyed");
                    self.forget(&held.id);
                }
            }
        }
        self.establish(deadline).await
    }

    fn renewed(&self, held: Held, sent_at: dcs_core::Moment) -> Held {
        let renewed = Held { lease: LeaderLease::granted(sent_at, held.lifetime), ..held };
        let mut slot = self.slot();
        if let Some(current) = &mut slot.held
            && current.id == renewed.id
            && current.lease.sent_at() <= sent_at
        {
            *current = renewed.clone();
        }
        renewed
    }

    async fn establish(&self, deadline: Deadline) -> Result<Held, Error> {
        const OPERATION: &str = "create a session";
        let fail = |failure: Failure| failure.into_error(OPERATION);
        let configured_ttl = self.client.timing().ttl;
        let before = self.held();
        let first = self.session_ttl();
        let (id, sent_at, ttl) = match self.create(first, deadline).await {
            Ok((id, sent_at)) => (id, sent_at, first),
            Err(failure) if failure.class == Class::TtlRefused => {
                let minimum = self.minimum(&failure, deadline).await.map_err(fail)?;
                if minimum <= first {
                    // The TTL was not too short, so retrying with the minimum cannot help.
                    return Err(fail(failure));
                }
                tracing::warn!(
                    "Consul rejected a session TTL of {first:?}; using its minimum of {minimum:?}, so keys expire after {:?}",
                    minimum.saturating_mul(2)
                );
                self.slot().minimum = Some(minimum);
                let (id, sent_at) = self.create(minimum, deadline).await.map_err(fail)?;
                (id, sent_at, minimum)
            }
            Err(failure) => return Err(fail(failure)),
        };
        let lifetime = ttl.saturating_mul(2);
        let new = Held { id, configured_ttl, lifetime, lease: LeaderLease::granted(sent_at, lifetime) };
        let mut slot = self.slot();
        match &slot.held {
            // Another task created a session first. Keys must not use two sessions; ours expires unused.
            Some(other) if Some(other) != before.as_ref() && other.configured_ttl == configured_ttl => Ok(other.clone()),
            _ => {
                slot.held = Some(new.clone());
                drop(slot);
                tracing::debug!(session = new.id, ?ttl, "created a Consul session");
                Ok(new)
            }
        }
    }

    async fn create(&self, ttl: Duration, deadline: Deadline) -> Result<(String, dcs_core::Moment), Failure> {
        let name = self.slot().name.clone();
        let ttl = format!("{}s", ttl.as_secs_f64());
        let session = NewSession { name: &name, checks: &self.checks, lock_delay: LOCK_DELAY, behavior: "delete", ttl };
        let sent_at = self.clock.now();
        let id = self.client.create_session(&session, deadline).await?;
        Ok((id, sent_at))
    }

    /// Determines the minimum session TTL. Prefers the limit in the rejection message, because it is the server's and the local agent's
    /// may differ. Queries the agent if the message has no limit.
    async fn minimum(&self, refusal: &Failure, deadline: Deadline) -> Result<Duration, Failure> {
        if let Some(minimum) = minimum_from_error(&refusal.cause.to_string()) {
            return Ok(minimum);
        }
        Ok(minimum_from_agent(&self.client.min_session_ttl(deadline).await?).unwrap_or(DEFAULT_MIN_TTL))
    }
}

/// Parses the minimum session TTL from the Consul agent's configuration.
fn minimum_from_agent(setting: &Value) -> Option<Duration> {
    let least = match setting {
        Value::Number(nanoseconds) => Duration::from_nanos(nanoseconds.as_u64()?).min(MAX_TTL),
        Value::String(text) => parse_duration(text)?,
        _ => return None,
    };
    (!least.is_zero()).then_some(least)
}

/// Parses the lower bound in `... must be between [10s=24h0m0s]`.
fn minimum_from_error(text: &str) -> Option<Duration> {
    let (_, bounds) = text.rsplit_once('[')?;
    parse_duration(bounds.split_once('=')?.0).filter(|least| !least.is_zero())
}

/// Parses a Go duration such as `1h2m3.5s` or `300ms`. Caps it at [`MAX_TTL`], so that untrusted input cannot overflow later arithmetic.
fn parse_duration(text: &str) -> Option<Duration> {
    let mut seconds = 0.0;
    let mut rest = text;
    while !rest.is_empty() {
        let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let (number, suffix) = rest.split_at(end);
        let unit = &suffix[..suffix.find(|c: char| c.is_ascii_digit()).unwrap_or(suffix.len())];
        let factor = match unit {
            "h" => 3600.0,
            "m" => 60.0,
            "s" => 1.0,
            "ms" => 1e-3,
            _ => return None,
        };
        seconds += number.parse::<f64>().ok()? * factor;
        rest = &suffix[unit.len()..];
    }
    Duration::try_from_secs_f64(seconds.min(MAX_TTL.as_secs_f64())).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minimum_ttl_is_parsed_from_the_rejection() {
        let text = |bounds: &str| Failure::from_response(500, &format!("Invalid Session TTL '5000000000', must be between [{bounds}]"));
        let minimum = |bounds: &str| minimum_from_error(&text(bounds).cause.to_string());
        assert_eq!(minimum("10s=24h0m0s"), Some(Duration::from_secs(10)));
        assert_eq!(minimum("1m30s=24h0m0s"), Some(Duration::from_secs(90)));
        assert_eq!(minimum("1.5s=24h0m0s"), Some(Duration::from_millis(1500)));
        assert_eq!(minimum("500ms=24h0m0s"), Some(Duration::from_millis(500)));
        assert_eq!(minimum("0s=24h0m0s"), None);
        assert_eq!(minimum("soon=later"), None);
        assert_eq!(minimum_from_error("Invalid Session TTL"), None);
    }

    #[test]
    fn reported_minimum_ttl_is_capped_at_24_hours() {
        for text in ["10000000000000000000s", "24h0m0.001s", "9999999999999999999h", &format!("{}ms", "9".repeat(400))] {
            assert_eq!(minimum_from_error(&format!("[{text}=24h0m0s]")), Some(MAX_TTL), "{text}");
            assert_eq!(minimum_from_agent(&text.into()), Some(MAX_TTL), "{text}");
        }
        assert_eq!(minimum_from_agent(&u64::MAX.into()), Some(MAX_TTL));
        assert_eq!(minimum_from_agent(&10_000_000_000_u64.into()), Some(Duration::from_secs(10)));
        for invalid in [0_u64.into(), (-1).into(), "0s".into(), Value::Null] {
            assert_eq!(minimum_from_agent(&invalid), None, "{invalid}");
        }
    }
}
