//! Runs the conformance suite on real API servers. Endpoints and ConfigMaps are each tested on one server, and on three servers that the
//! client discovers itself.

mod support;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::conformance::{Feature, Need, Outside, Profile, Who as Member};
use dcs_core::model::{
    Announcement, ClusterView, FailoverRequest, Leader, Lsn, MemberName, MemberRecord, OperationKey, Revision, Sites, Status, SyncRecord,
};
use dcs_core::{
    Acquisition, BoxError, Clock, Dcs, Deadline, Entry, Error, InitializeWrite, Interest, Renewal, Timing, Touched, Wake, Write,
};
use dcs_kubernetes::{Kubernetes, Who};
use serde_json::{Map, Value, json};
use store_servers::apiserver::{ADMIN, Api, Options, missing};
use store_servers::conformance::{Client, Subject, Tier};
use store_servers::{Servers, eventually};
use support::{TIMING, WAIT_TIMEOUT, as_admin, labels, plural, section, with_kubeconfig};

fn main() {
    let (one, three) = (Options::default(), Options { servers: 3, listed: true });
    store_servers::conformance::main([
        (Tier::Ci, Box::new(On { name: "Endpoints", use_endpoints: true, options: one })),
        (Tier::Extended, Box::new(On { name: "ConfigMaps", use_endpoints: false, options: one })),
        (Tier::Extended, Box::new(On { name: "three Endpoints", use_endpoints: true, options: three })),
        (Tier::Extended, Box::new(On { name: "three ConfigMaps", use_endpoints: false, options: three })),
    ])
}

struct On {
    name: &'static str,
    use_endpoints: bool,
    options: Options,
}

/// Returns the trial's namespace. Each trial needs its own, because all trials use the same member names and thus the same pod names.
fn namespace(scope: &str) -> String {
    format!("ns-{scope}")
}

#[async_trait]
impl Subject for On {
    fn name(&self) -> &'static str {
        self.name
    }

    fn missing(&self) -> Option<String> {
        missing()
    }

    fn timing(&self) -> Timing {
        TIMING
    }

    fn profile(&self) -> Profile {
        Profile {
            // The annotations of one object are limited to 256 KiB in total.
            largest_config: 200 << 10,
            too_large: Some(300 << 10),
            recreates_lock: false,
            expires_members: false,
            revisions_are_unique: false,
            ..Profile::default()
        }
    }

    fn servers(&self) -> usize {
        self.options.servers.into()
    }

    fn lacks(&self, need: Need) -> Option<String> {
        match need {
            Need::Revoke => Some("nothing is bound to a handle on Kubernetes".to_owned()),
            Need::RequestCount => Some("tests/specific counts the requests".to_owned()),
            _ => None,
        }
    }

    fn lacks_feature(&self, feature: Feature) -> Option<String> {
        (feature == Feature::KeyValueAccess).then(|| "Kubernetes is not a key-value store".to_owned())
    }

    /// Each trial starts its API servers twice.
    fn lacks_rollback(&self) -> Option<String> {
        (self.options.servers > 1 || self.use_endpoints).then(|| "the suite on ConfigMaps covers rollbacks".to_owned())
    }

    /// An API server needs 300 MB.
    fn own_servers(&self) -> usize {
        1
    }

    async fn start(&self) -> Result<Servers, BoxError> {
        Ok(self.options.start().await?)
    }

    async fn serves(&self, servers: &Servers, index: usize) {
        Api::of(servers, index, ADMIN).expect("it has a certificate").serves().await;
    }

    async fn client(
        &self,
        servers: &Servers,
        through: Option<&[SocketAddr]>,
        who: &Member,
        clock: Arc<dyn Clock>,
    ) -> Result<Client, BoxError> {
        let namespace = namespace(&who.scope);
        let api = self.first_ready_server(servers).await?;
        api.make_namespace(&namespace).await?;
        let mut section = section(&namespace, self.use_endpoints);
        let config = match through {
            Some(proxies) => with_kubeconfig(servers, &section, proxies[0], &json!({"token": ADMIN}))?,
            None => {
                section.insert("bypass_api_service".to_owned(), self.options.listed.into());
                as_admin(servers, &section)?
            }
        };
        let new =
            |config, clock, who_uses| Kubernetes::new(config, &who.scope, None, who.name.as_str().into(), who.timing, clock, who_uses);
        let agent = Arc::new(new(config, Arc::clone(&clock), Who::Agent));
        let reader = Arc::new(new(as_admin(servers, &section)?, clock, Who::ControlTool));
        let seen = Arc::clone(&agent);
        // Load once, because an agent measures lock expiry from the time it starts observing the lock.
        agent.load(Deadline::after(TIMING.retry_timeout)).await?;
        let (scope, name) = (who.scope.clone(), who.name.clone());
        let dcs =
            AgentWithPod { agent, reader, api, namespace, scope, name, has_a_pod: AtomicBool::new(false), rollbacks: AtomicU64::new(0) };
        Ok(Client { dcs: Arc::new(dcs), server_in_use: Box::new(move || seen.server()) })
    }

    async fn outside(&self, servers: &Servers, scope: &str, _: Arc<dyn Clock>) -> Result<Arc<dyn Outside>, BoxError> {
        let api = self.first_ready_server(servers).await?;
        let namespace = namespace(scope);
        api.make_namespace(&namespace).await?;
        Ok(Arc::new(ExternalClient { api, namespace, scope: scope.to_owned(), use_endpoints: self.use_endpoints }))
    }
}

impl On {
    async fn first_ready_server(&self, servers: &Servers) -> Result<Api, BoxError> {
        let all = (0..self.servers()).map(|index| Api::of(servers, index, ADMIN)).collect::<Result<Vec<_>, _>>()?;
        // A frozen server never responds and a busy server is slow, so use a short timeout and retry.
        let first = eventually("an API server that answers", WAIT_TIMEOUT, || async {
            for api in &all {
                if let Ok(Ok((200, _))) = tokio::time::timeout(Duration::from_secs(1), api.ask("GET", "/readyz", "", None)).await {
                    return Ok(api.clone());
                }
            }
            Err("none of them does within a second".to_owned())
        });
        Ok(first.await)
    }
}

/// An agent, plus the pod management that Kubernetes would do: the pod is created for the member and deleted with the cluster.
///
/// An agent reads from its watch cache, which can briefly lag behind another client's acknowledged write. The trials expect to see such a
/// write immediately, so a load is repeated until it includes everything that a preceding consistent read returned.
#[derive(Debug)]
struct AgentWithPod {
    agent: Arc<Kubernetes>,
    reader: Arc<Kubernetes>,
    api: Api,
    namespace: String,
    scope: String,
    name: String,
    has_a_pod: AtomicBool,
    /// The agent's rollback count when its pod was last checked. A rollback may remove the pod.
    rollbacks: AtomicU64,
}

impl AgentWithPod {
    /// Creates the member's pod if necessary. In production, the pod exists before its agent publishes anything.
    async fn ensure_pod(&self) {
        let rollbacks = self.agent.rollbacks();
        if self.rollbacks.swap(rollbacks, Ordering::Relaxed) != rollbacks || !self.has_a_pod.load(Ordering::Relaxed) {
            let labels = labels(&self.scope);
            let made = self.api.make_pod(&self.namespace, &self.name, &labels, "10.1.2.3");
            made.await.expect("a pod can be made");
            // Set the flag only after the pod exists, because a trial may cancel this future.
            self.has_a_pod.store(true, Ordering::Relaxed);
        }
    }
}

/// Returns whether every value in `view` is at least as new as in `strong`.
fn has_all(view: &ClusterView, strong: &ClusterView) -> bool {
    let newer = |seen: Option<&Revision>, wanted: Option<&Revision>| {
        let number = |revision: &Revision| revision.as_str().parse::<u64>().expect("versions are numbers");
        match (seen, wanted) {
            (Some(seen), Some(wanted)) => number(seen) >= number(wanted),
            (seen, wanted) => seen.is_some() == wanted.is_some(),
        }
    };
    // A view without a leader comes from a direct read, and the agent may have seen the lock expire.
    let leader = view.leader.as_ref().is_none_or(|leader| newer(Some(&leader.revision), strong.leader.as_ref().map(|key| &key.revision)));
    let members = |view: &ClusterView| view.members.iter().map(|member| member.name.clone()).collect::<Vec<_>>();
    leader
        && newer(view.config.as_ref().map(|config| &config.revision), strong.config.as_ref().map(|config| &config.revision))
        && newer(view.failover.as_ref().map(|key| &key.revision), strong.failover.as_ref().map(|key| &key.revision))
        && newer(view.sync.revision.as_ref(), strong.sync.revision.as_ref())
        && members(view) == members(strong)
        && view.members.iter().zip(&strong.members).all(|(seen, wanted)| newer(Some(&seen.revision), Some(&wanted.revision)))
}

#[async_trait]
impl Dcs for AgentWithPod {
    fn store_name(&self) -> &'static str {
        self.agent.store_name()
    }

    async fn load(&self, deadline: Deadline) -> Result<ClusterView, Error> {
        loop {
            let strong = self.reader.load(deadline.at_most(Duration::from_secs(1))).await;
            let view = self.agent.load(deadline).await?;
            match strong {
                Ok(strong) if !has_all(&view, &strong) && !deadline.has_passed() => {}
                _ => return Ok(view),
            }
        }
    }

    async fn load_with_operation(&self, deadline: Deadline) -> Result<(ClusterView, OperationKey), Error> {
        self.load(deadline).await?;
        self.agent.load_with_operation(deadline).await
    }

    async fn attempt_to_acquire_leader(&self, deadline: Deadline) -> Result<Acquisition, Error> {
        self.agent.attempt_to_acquire_leader(deadline).await
    }

    async fn renew_leader(&self, seen: &Leader, deadline: Deadline) -> Result<Renewal, Error> {
        self.agent.renew_leader(seen, deadline).await
    }

    async fn take_leader(&self, deadline: Deadline) -> Result<Acquisition, Error> {
        self.agent.take_leader(deadline).await
    }

    async fn release_leader(&self, last_lsn: Option<Lsn>, deadline: Deadline) -> Result<bool, Error> {
        self.agent.release_leader(last_lsn, deadline).await
    }

    fn rollbacks(&self) -> u64 {
        self.agent.rollbacks()
    }

    async fn evict_leader(&self, seen: &Leader, deadline: Deadline) -> Result<bool, Error> {
        self.agent.evict_leader(seen, deadline).await
    }

    async fn touch_member(&self, record: &MemberRecord, deadline: Deadline) -> Result<Touched, Error> {
        self.ensure_pod().await;
        self.agent.touch_member(record, deadline).await
    }

    async fn initialize(&self, how: InitializeWrite, system_id: &str, deadline: Deadline) -> Result<Write, Error> {
        self.agent.initialize(how, system_id, deadline).await
    }

    async fn cancel_initialization(&self, deadline: Deadline) -> Result<(), Error> {
        self.agent.cancel_initialization(deadline).await
    }

    async fn set_failover(&self, request: &FailoverRequest, expected: Option<&Revision>, deadline: Deadline) -> Result<Write, Error> {
        self.agent.set_failover(request, expected, deadline).await
    }

    async fn set_config(&self, config: &Map<String, Value>, expected: Option<&Revision>, deadline: Deadline) -> Result<Write, Error> {
        self.agent.set_config(config, expected, deadline).await
    }

    async fn set_operation(&self, text: &str, expected: Option<&Revision>, deadline: Deadline) -> Result<Write, Error> {
        self.agent.set_operation(text, expected, deadline).await
    }

    async fn set_sync(&self, sync: &SyncRecord, expected: Option<&Revision>, deadline: Deadline) -> Result<Write, Error> {
        self.agent.set_sync(sync, expected, deadline).await
    }

    async fn delete_sync(&self, expected: Option<&Revision>, deadline: Deadline) -> Result<bool, Error> {
        self.agent.delete_sync(expected, deadline).await
    }

    fn announcement(&self) -> Option<Announcement> {
        self.agent.announcement()
    }

    async fn announce(&self, announcement: &Announcement, deadline: Deadline) -> Result<bool, Error> {
        self.agent.announce(announcement, deadline).await
    }

    async fn set_history(&self, history: &Value, deadline: Deadline) -> Result<(), Error> {
        self.agent.set_history(history, deadline).await
    }

    async fn write_status(&self, status: &Status, legacy_optime: bool, deadline: Deadline) -> Result<bool, Error> {
        self.agent.write_status(status, legacy_optime, deadline).await
    }

    async fn write_failsafe(&self, members: &Map<String, Value>, deadline: Deadline) -> Result<bool, Error> {
        self.agent.write_failsafe(members, deadline).await
    }

    async fn groups(&self, deadline: Deadline) -> Result<BTreeSet<u32>, Error> {
        self.agent.groups(deadline).await
    }

    /// Deletes the pods first, as an operator does before removing a cluster.
    async fn delete_cluster(&self, deadline: Deadline) -> Result<(), Error> {
        let pods = format!("/api/v1/namespaces/{}/pods", self.namespace);
        self.api.delete(&pods).await.expect("pods can be deleted");
        self.has_a_pod.store(false, Ordering::Relaxed);
        self.agent.delete_cluster(deadline).await
    }

    async fn wait(&self, interest: Interest, timeout: Duration) -> Wake {
        self.agent.wait(interest, timeout).await
    }

    fn wake(&self) {
        self.agent.wake();
    }

    fn set_timing(&self, timing: Timing) {
        self.agent.set_timing(timing);
    }

    fn timing(&self) -> Option<Timing> {
        self.agent.timing()
    }

    fn member_name(&self) -> Option<&MemberName> {
        self.agent.member_name()
    }

    fn has_scope(&self, scope: &str) -> bool {
        self.agent.has_scope(scope)
    }

    async fn update_announcement(&self, announcement: &Announcement, deadline: Deadline) -> Result<bool, Error> {
        self.agent.update_announcement(announcement, deadline).await
    }

    fn set_site(&self, site: &str) {
        self.agent.set_site(site);
    }

    fn sites(&self) -> Sites {
        self.agent.sites()
    }

    async fn set_failover_to_site(&self, request: &FailoverRequest, site: &str, deadline: Deadline) -> Result<Write, Error> {
        self.agent.set_failover_to_site(request, site, deadline).await
    }
}

/// Gives the trials direct access to the stored state, by mapping the keys of other stores to annotations.
struct ExternalClient {
    api: Api,
    namespace: String,
    scope: String,
    use_endpoints: bool,
}

/// Where a key is stored in Kubernetes.
enum Location {
    /// One annotation of an object.
    Annotation(String, &'static str),
    /// Several annotations of one object, which other stores keep as one JSON object.
    Several(String, &'static [&'static str]),
    Pod(String),
}

impl ExternalClient {
    fn location(&self, key: &str) -> Location {
        let scope = &self.scope;
        let leader = if self.use_endpoints { scope.clone() } else { format!("{scope}-leader") };
        let config = format!("{scope}-config");
        match key {
            "leader" => Location::Annotation(leader, "leader"),
            "status" => Location::Several(leader, &["optime", "slots", "retain_slots"]),
            "failsafe" => Location::Annotation(leader, "failsafe"),
            "config" => Location::Annotation(config, "config"),
            "history" => Location::Annotation(config, "history"),
            "initialize" => Location::Annotation(config, "initialize"),
            "failover" => Location::Several(format!("{scope}-failover"), &["leader", "member", "scheduled_at"]),
            "sync" => Location::Several(format!("{scope}-sync"), &["leader", "sync_standby", "quorum"]),
            _ => match key.strip_prefix("members/").filter(|name| !name.contains('/')) {
                Some(name) => Location::Pod(name.to_owned()),
                // Any other key becomes an object with the cluster's labels and a name that the store ignores.
                None => Location::Annotation(format!("{scope}-{}", key.replace('/', ".")), "value"),
            },
        }
    }

    fn objects(&self) -> String {
        format!("/api/v1/namespaces/{}/{}", self.namespace, plural(self.use_endpoints))
    }

    fn pod(&self, name: &str) -> String {
        format!("/api/v1/namespaces/{}/pods/{name}", self.namespace)
    }

    async fn annotate(&self, name: &str, annotations: Value) -> Result<(), BoxError> {
        let bare = json!({"metadata": {"name": name, "labels": labels(&self.scope)}});
        self.api.create(&self.objects(), &bare).await?;
        self.api.patch(&format!("{}/{name}", self.objects()), &json!({"metadata": {"annotations": annotations}})).await?;
        Ok(())
    }
}

#[async_trait]
impl Outside for ExternalClient {
    async fn put(&self, key: &str, value: &[u8]) -> Result<(), BoxError> {
        // Annotations must be text, whereas other stores accept arbitrary bytes.
        let text = String::from_utf8_lossy(value).into_owned();
        match self.location(key) {
            Location::Annotation(object, name) => self.annotate(&object, json!({name: text})).await,
            Location::Several(object, _) => {
                let parts: Map<String, Value> = serde_json::from_str(&text)?;
                let plain = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                let parts: Map<_, _> = parts.iter().map(|(name, value)| (name.clone(), plain(value).into())).collect();
                self.annotate(&object, Value::Object(parts)).await
            }
            Location::Pod(name) => {
                self.api.make_pod(&self.namespace, &name, &labels(&self.scope), "10.1.2.4").await?;
                self.api.patch(&self.pod(&name), &json!({"metadata": {"annotations": {"status": text}}})).await?;
                Ok(())
            }
        }
    }

    async fn get(&self, key: &str) -> Result<Option<Entry>, BoxError> {
        let (path, names) = match self.location(key) {
            Location::Annotation(object, name) => (format!("{}/{object}", self.objects()), vec![name]),
            Location::Several(object, names) => (format!("{}/{object}", self.objects()), names.to_vec()),
            Location::Pod(name) => (self.pod(&name), vec!["status"]),
        };
        let Some(object) = self.api.get(&path).await? else { return Ok(None) };
        let annotations = &object["metadata"]["annotations"];
        let present: Vec<_> = names.iter().filter_map(|name| Some((*name, annotations[*name].as_str()?))).collect();
        let value = match present.as_slice() {
            [] => return Ok(None),
            [(_, only)] if names.len() == 1 => (*only).to_owned(),
            several => format!("{several:?}"),
        };
        let revision = Revision::new(object["metadata"]["resourceVersion"].as_str().unwrap_or_default());
        Ok(Some(Entry { key: key.to_owned(), value: value.into_bytes(), revision, handle: None }))
    }

    async fn delete(&self, key: &str) -> Result<(), BoxError> {
        match self.location(key) {
            Location::Annotation(object, name) => self.annotate(&object, json!({name: null})).await,
            Location::Several(object, names) => {
                let nothing: Map<_, _> = names.iter().map(|name| ((*name).to_owned(), Value::Null)).collect();
                self.annotate(&object, Value::Object(nothing)).await
            }
            Location::Pod(name) => Ok(self.api.delete(&self.pod(&name)).await?),
        }
    }
}
