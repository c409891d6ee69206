//! The list of known servers, in the order in which the client tries them.
//!
//! ```text
//!   configured, or found by SRV ─┐
//!                                ├─► names ─► addresses ─► targets ─► the rotation
//!   etcd's member list ──────────┘
//! ```
//!
//! Configured servers stay first, so that a member that advertises a wrong address cannot disconnect the client.

use dcs_core::Deadline;
use futures::future::join_all;

use crate::config::{Config, Srv};
use crate::dns::{self, Freshness, Lookup};
use crate::endpoint::Endpoint;
use crate::failure::Failure;
use crate::target::Target;

/// The known servers and the current position in the rotation.
#[derive(Clone, Debug)]
pub(crate) struct Servers {
    /// The server addresses in rotation order. Empty until the first lookup.
    targets: Vec<Target>,
    /// The index of the target to connect to next.
    next: usize,
    /// The estimated number of servers. One server may appear in `targets` under several names or addresses.
    count: usize,
    /// The endpoints from etcd's member list.
    members: Vec<Endpoint>,
    /// The endpoints from DNS SRV records.
    found: Lookup<Vec<Endpoint>>,
}

/// The reason for a server lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Trigger {
    /// No server address is known yet.
    First,
    /// etcd returned its member list.
    Members(Vec<Endpoint>),
    /// Every known server has failed.
    AllFailed,
}

impl Servers {
    /// Creates an empty list. Resolves no names.
    pub(crate) fn new(config: &Config) -> Self {
        Self { targets: Vec::new(), next: 0, count: config.endpoints.len(), members: Vec::new(), found: Lookup::default() }
    }

    /// Returns the estimated number of servers.
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// Returns the number of addresses, which is the number of attempts before a backoff.
    pub(crate) fn targets(&self) -> usize {
        self.targets.len()
    }

    /// Returns the target to connect to next.
    pub(crate) fn next(&self) -> Option<&Target> {
        self.targets.get(self.next).or(self.targets.first())
    }

    /// Advances the rotation past `target`, if that is the current target.
    pub(crate) fn skip(&mut self, target: &Target) {
        if self.targets.get(self.next) == Some(target) {
            self.next = (self.next + 1) % self.targets.len();
        }
    }

    /// Resolves the servers and returns the updated list. Call this on a clone, without a lock; install it with [`Servers::replace`].
    pub(crate) async fn look_up(mut self, config: &Config, trigger: Trigger, deadline: Deadline) -> (Self, Result<(), Failure>) {
        let freshness = if trigger == Trigger::AllFailed { Freshness::Refresh } else { Freshness::Cached };
        if let Trigger::Members(members) = trigger {
            self.members = members;
        }
        let mut problems: Vec<String> = Vec::new();
        let seeds = self.seeds(config, freshness, deadline, &mut problems).await;
        self.count = seeds.len().max(self.members.len()).max(1);

        let mut endpoints: Vec<Endpoint> = Vec::new();
        for endpoint in seeds.iter().chain(&self.members) {
            if !endpoints.contains(endpoint) {
                endpoints.push(endpoint.clone());
            }
        }
        let resolved = join_all(endpoints.iter().map(|endpoint| dns::resolve(endpoint, deadline))).await;

        let before = self.next().cloned();
        self.targets.clear();
        for (endpoint, addresses) in endpoints.into_iter().zip(resolved) {
            let addresses = addresses.unwrap_or_else(|problem| {
                problems.push(problem);
                Vec::new()
            });
            for address in addresses {
                let known = |t: &Target| t.address == address && t.endpoint.scheme == endpoint.scheme;
                if !self.targets.iter().any(known) {
                    self.targets.push(Target { endpoint: endpoint.clone(), address });
                }
            }
        }
        self.move_to(before.as_ref());
        let outcome = if self.targets.is_empty() { Err(Failure::unreachable(problems.join("; "))) } else { Ok(()) };
        (self, outcome)
    }

    /// Installs the result of a lookup and preserves the position in the rotation. `in_use` is the server of the current connection,
    /// if any.
    pub(crate) fn replace(&mut self, new: Self, in_use: Option<&Target>) {
        let at = in_use.cloned().or(self.next().cloned());
        *self = new;
        self.move_to(at.as_ref());
    }

    fn move_to(&mut self, target: Option<&Target>) {
        self.next = target.and_then(|target| self.targets.iter().position(|known| known == target)).unwrap_or_default();
    }

    /// Returns the endpoints from SRV records if `srv` is set and a lookup has ever succeeded, and otherwise the configured endpoints.
    async fn seeds(&mut self, config: &Config, freshness: Freshness, deadline: Deadline, problems: &mut Vec<String>) -> Vec<Endpoint> {
        if let Some(srv) = &config.srv {
            if self.found.is_due(freshness) {
                let found = by_srv(srv, config, deadline).await;
                if let Err(problem) = &found {
                    tracing::warn!(domain = srv.domain, problem, "no etcd servers were found in DNS");
                }
                self.found.record(found);
            }
            problems.extend(self.found.problem().map(str::to_owned));
            if let Some(found) = self.found.value() {
                return found.clone();
            }
        }
        config.endpoints.clone()
    }
}

#[cfg(feature = "srv")]
async fn by_srv(srv: &Srv, config: &Config, deadline: Deadline) -> Result<Vec<Endpoint>, String> {
    crate::srv::find(srv, &config.access.tls, deadline).await
}

/// Never called: without the `srv` feature, configuration parsing rejects the option.
#[cfg(not(feature = "srv"))]
async fn by_srv(_: &Srv, _: &Config, _: Deadline) -> Result<Vec<Endpoint>, String> {
    Err("this program was built without DNS SRV support".to_owned())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::endpoint::Scheme;

    fn endpoint(text: &str) -> Endpoint {
        Endpoint::parse(text, Scheme::Http, 2379).unwrap()
    }

    fn config(hosts: &str) -> Config {
        Config::from_section(serde_json::json!({ "hosts": hosts }).as_object().unwrap()).unwrap()
    }

    async fn looked_up(servers: Servers, config: &Config, trigger: Trigger) -> Servers {
        let (servers, outcome) = servers.look_up(config, trigger, Deadline::after(Duration::from_secs(5))).await;
        outcome.unwrap();
        servers
    }

    fn order(servers: &Servers) -> Vec<String> {
        servers.targets.iter().map(|target| target.endpoint.to_string()).collect()
    }

    #[tokio::test]
    async fn discovered_members_are_appended_and_later_removed() {
        let config = config("10.0.0.1,10.0.0.2");
        let mut servers = looked_up(Servers::new(&config), &config, Trigger::First).await;
        assert_eq!((order(&servers), servers.count()), (vec!["10.0.0.1:2379".to_owned(), "10.0.0.2:2379".to_owned()], 2));
        let members = ["10.0.0.2", "10.0.0.3", "10.0.0.4"].map(endpoint).to_vec();
        servers = looked_up(servers, &config, Trigger::Members(members)).await;
        assert_eq!(order(&servers), ["10.0.0.1:2379", "10.0.0.2:2379", "10.0.0.3:2379", "10.0.0.4:2379"]);
        assert_eq!(servers.count(), 3);
        // No server is dropped when all have failed.
        servers = looked_up(servers, &config, Trigger::AllFailed).await;
        assert_eq!(servers.targets(), 4);
        servers = looked_up(servers, &config, Trigger::Members(vec![endpoint("10.0.0.2")])).await;
        assert_eq!(servers.targets(), 2);
    }

    #[tokio::test]
    async fn lookup_preserves_the_rotation_position() {
        let config = config("10.0.0.1,10.0.0.2,10.0.0.3");
        let mut servers = looked_up(Servers::new(&config), &config, Trigger::First).await;
        let first = servers.next().unwrap().clone();
        servers.skip(&first);
        servers.skip(&first);
        assert_eq!(servers.next().unwrap().endpoint, endpoint("10.0.0.2"), "only who has the turn can lose it");
        let new = looked_up(servers.clone(), &config, Trigger::Members(vec![endpoint("10.0.0.9")])).await;
        servers.replace(new.clone(), None);
        assert_eq!(servers.next().unwrap().endpoint, endpoint("10.0.0.2"));
        servers.replace(new, Some(&first));
        assert_eq!(servers.next().unwrap(), &first);
    }

    #[tokio::test]
    async fn lookup_error_names_the_unresolvable_host() {
        let config = config("nowhere.invalid");
        let (servers, outcome) = Servers::new(&config).look_up(&config, Trigger::First, Deadline::after(Duration::from_secs(5))).await;
        assert_eq!(servers.targets(), 0);
        assert!(outcome.unwrap_err().cause.to_string().contains("`nowhere.invalid`"));
    }
}
