//! Kubernetes-specific tests: conflicts, subsets, labels, expired watches, tokens, permissions, and every kind of error response to every
//! kind of request.
//!
//! The tests share one API server, which is slow to start. Nextest runs each test in its own process, so there they are combined into one
//! test. To run a single test: `cargo test -p dcs-kubernetes --test specific -- NAME`.

mod support;

#[path = "specific/access.rs"]
mod access;
#[path = "specific/faults.rs"]
mod faults;
#[path = "specific/host_client.rs"]
mod host_client;
#[path = "specific/lock.rs"]
mod lock;
#[path = "specific/pods.rs"]
mod pods;
#[path = "specific/rights.rs"]
mod rights;
#[path = "specific/values.rs"]
mod values;
#[path = "specific/watching.rs"]
mod watching;

use std::pin::Pin;
use std::sync::Arc;

use dcs_core::model::{Leader, MemberRecord};
use dcs_core::{Acquisition, BootClock, BoxError, Dcs, Deadline, Error, LeaderLease, Renewal};
use dcs_kubernetes::{Config, Kubernetes, Who};
use libtest_mimic::{Arguments, Trial};
use serde_json::{Map, Value, json};
use store_servers::apiserver::{ADMIN, Api, Options, missing};
use store_servers::{Servers, eventually, report_not_run};
use support::fault_proxy::FaultProxy;
use support::{TIMING, WAIT_TIMEOUT, admin, as_admin, labels, plural, section, with_kubeconfig};

const SCOPE: &str = "demo";

macro_rules! tests {
    ($($module:ident: { $($name:ident,)+ })+) => {
        vec![$($((stringify!($name), (|servers| Box::pin($module::$name(servers))) as Test),)+)+]
    };
}

type Outcome = Result<(), BoxError>;
type Test = fn(Arc<Servers>) -> Pin<Box<dyn Future<Output = Outcome>>>;

fn all() -> Vec<(&'static str, Test)> {
    tests! {
        lock: {
            leader_and_address_change_in_one_request,
            transitions_and_acquire_time_change_only_with_leader,
            new_member_waits_full_ttl_for_unrenewed_lock,
            renewal_succeeds_despite_lost_response,
            acquisition_succeeds_despite_lost_response,
            renewal_rereads_and_retries_after_concurrent_write,
            holder_recreates_deleted_leader_object,
            leader_cycle_sends_at_most_three_requests,
            election_transfers_the_lock_without_pods,
        }
        pods: {
            pod_is_patched_atomically_and_only_on_change,
            missing_pod_is_reported_as_misconfiguration,
        }
        values: {
            config_history_and_initialize_writes_preserve_each_other,
            clusters_in_one_namespace_are_isolated,
            citus_groups_use_separate_objects,
            service_for_config_endpoints_is_created_once,
            failover_request_fully_replaces_unseen_request,
        }
        watching: {
            expired_watch_relists_without_missing_changes,
            closed_watch_resumes_without_relisting,
            list_retry_delay_is_capped_at_one_cycle,
            stalled_watch_is_detected_and_recovers,
            silent_watches_are_replaced_and_view_stays_current,
            list_errors_fail_follower_loads_but_not_leader_loads,
            leader_reads_by_name_when_lists_and_watches_fail,
            loads_use_cache_only_while_renewals_arrive,
        }
        host_client: {
            host_client_serves_elections_tools_and_the_cluster_list,
        }
        access: {
            rotated_token_is_reread_after_first_rejection,
            kubeconfig_authenticates_by_token_certificate_or_plugin,
            untrusted_ca_fails_with_certificate_error,
            pod_authenticates_with_service_account_files,
            server_warning_is_logged_once,
            errors_never_contain_secrets,
            hung_credential_plugin_is_started_only_once,
        }
        rights: {
            manifests_apply_and_grant_sufficient_permissions,
            missing_permission_is_reported_without_losing_the_lock,
            forbidden_server_discovery_falls_back_to_api_service,
        }
        faults: {
            error_responses_never_count_as_lost_lock,
            proxy_404_and_409_do_not_lose_the_lock,
            client_honors_retry_after_header,
            configured_status_codes_are_retried,
            real_server_reasons_match_the_error_table,
        }
    }
}

fn main() {
    let arguments = Arguments::from_args();
    if let Some(lacking) = missing() {
        // Report from inside a trial, so that only a run that selects this suite reports the missing server.
        let report = move || {
            report_not_run("what only Kubernetes can do or get wrong", &lacking);
            Ok(())
        };
        libtest_mimic::run(&arguments, vec![Trial::test("on_one_api_server", report)]).exit();
    }
    // The servers stop when the thread that started them exits, so start them on the main thread.
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let start = || Arc::new(runtime.block_on(Options::default().start()).expect("the API server starts"));
    // Listing the test names needs no server.
    let servers = (!arguments.list).then(start);
    let trials = |servers: &Option<Arc<Servers>>| {
        let trial = |(name, test): (&'static str, Test)| {
            let servers = servers.clone();
            Trial::test(name, move || {
                let servers = servers.ok_or("nothing runs while names are listed")?;
                let runtime = tokio::runtime::Runtime::new()?;
                Ok(runtime.block_on(test(servers)).map_err(|error| error.to_string())?)
            })
        };
        all().into_iter().map(trial).collect::<Vec<_>>()
    };
    let trials = if std::env::var_os("NEXTEST").is_some() {
        let servers = servers.clone();
        let whole = move || {
            let conclusion = libtest_mimic::run(&Arguments { test_threads: Some(8), ..Arguments::default() }, trials(&servers));
            if conclusion.num_failed == 0 { Ok(()) } else { Err("some failed; they are named above".into()) }
        };
        vec![Trial::test("on_one_api_server", whole)]
    } else {
        trials(&servers)
    };
    let conclusion = libtest_mimic::run(&arguments, trials);
    // Drop the servers first: exiting the process would leave their data directories behind.
    drop(servers);
    conclusion.exit()
}

/// A separate namespace for one test, with an administrator's API client.
struct Fixture {
    servers: Arc<Servers>,
    api: Api,
    namespace: String,
    use_endpoints: bool,
}

impl Fixture {
    async fn with_endpoints(servers: Arc<Servers>) -> Result<Self, BoxError> {
        Self::new(servers, true).await
    }

    async fn with_config_maps(servers: Arc<Servers>) -> Result<Self, BoxError> {
        Self::new(servers, false).await
    }

    async fn new(servers: Arc<Servers>, use_endpoints: bool) -> Result<Self, BoxError> {
        let namespace = format!("test-{:016x}", fastrand::u64(..));
        let api = admin(&servers)?;
        api.make_namespace(&namespace).await?;
        Ok(Self { servers, api, namespace, use_endpoints })
    }

    fn section(&self) -> Map<String, Value> {
        section(&self.namespace, self.use_endpoints)
    }

    /// Creates a member and its pod, and loads once so that the member's watches are running.
    async fn member(&self, name: &str, ip: &str) -> Result<Member, BoxError> {
        self.member_with(name, ip, as_admin(&self.servers, &self.section())?).await
    }

    /// Creates a member that connects through `proxy`.
    async fn member_behind(&self, name: &str, proxy: &FaultProxy) -> Result<Member, BoxError> {
        self.member_with(name, "10.0.0.9", self.config_through(proxy, &json!({"token": ADMIN}), &self.section())?).await
    }

    fn config_through(&self, proxy: &FaultProxy, user: &Value, section: &Map<String, Value>) -> Result<Config, BoxError> {
        let config = support::kubeconfig_by_http(&self.servers, proxy.address(), user)?;
        Ok(Config::from_section(section)?.with_kubeconfig(config))
    }

    async fn member_with(&self, name: &str, ip: &str, config: Config) -> Result<Member, BoxError> {
        self.api.make_pod(&self.namespace, name, &labels(SCOPE), ip).await?;
        let member = self.without_pod(name, config);
        member.dcs.load(member.deadline()).await?;
        Ok(member)
    }

    fn without_pod(&self, name: &str, config: Config) -> Member {
        self.of(SCOPE, None, name, config)
    }

    fn of(&self, scope: &str, group: Option<u32>, name: &str, config: Config) -> Member {
        let dcs = Kubernetes::new(config, scope, group, name.into(), TIMING, Arc::new(BootClock), Who::Agent);
        Member { dcs: Arc::new(dcs), name: name.to_owned() }
    }

    fn object_path(&self, name: &str) -> String {
        format!("/api/v1/namespaces/{}/{}/{name}", self.namespace, plural(self.use_endpoints))
    }

    fn leader_path(&self) -> String {
        self.object_path(if self.use_endpoints { SCOPE } else { "demo-leader" })
    }

    async fn object(&self, path: &str) -> Result<Value, BoxError> {
        Ok(self.api.get(path).await?.ok_or_else(|| format!("there is no {path}"))?)
    }

    async fn pod(&self, name: &str) -> Result<Value, BoxError> {
        self.object(&format!("/api/v1/namespaces/{}/pods/{name}", self.namespace)).await
    }
}

#[derive(Clone)]
struct Member {
    dcs: Arc<Kubernetes>,
    name: String,
}

impl Member {
    fn deadline(&self) -> Deadline {
        Deadline::after(TIMING.retry_timeout)
    }

    async fn acquire(&self) -> Result<LeaderLease, BoxError> {
        match self.dcs.attempt_to_acquire_leader(self.deadline()).await? {
            Acquisition::Won(lease) => Ok(lease),
            Acquisition::Lost(holder) => Err(format!("{} lost the lock to {holder:?}", self.name).into()),
        }
    }

    /// Acquires the lock as soon as it is free.
    async fn eventually_acquire(&self) {
        eventually("the lock is free", WAIT_TIMEOUT, || async { self.acquire().await.map(drop).map_err(|error| error.to_string()) }).await;
    }

    fn seen(&self) -> Leader {
        Leader { name: self.name.as_str().into(), revision: 0_u64.into(), handle: None }
    }

    async fn try_renew(&self) -> Result<Renewal, Error> {
        self.dcs.renew_leader(&self.seen(), self.deadline()).await
    }

    async fn renew(&self) -> Outcome {
        match self.try_renew().await? {
            Renewal::Renewed(_) => Ok(()),
            Renewal::Lost => Err(format!("{} lost the lock", self.name).into()),
        }
    }

    async fn leader(&self) -> Result<Option<String>, BoxError> {
        Ok(self.dcs.load(self.deadline()).await?.leader.map(|leader| leader.name.to_string()))
    }

    fn record(&self, state: &str, role: &str) -> MemberRecord {
        MemberRecord { state: Some(state.to_owned()), role: Some(role.to_owned()), ..MemberRecord::default() }
    }

    async fn touch(&self, state: &str, role: &str) -> Result<dcs_core::Touched, Error> {
        self.dcs.touch_member(&self.record(state, role), self.deadline()).await
    }
}

/// Returns the value of the annotation `name`.
fn annotation<'a>(object: &'a Value, name: &str) -> Option<&'a str> {
    object["metadata"]["annotations"][name].as_str()
}
