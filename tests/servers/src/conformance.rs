//! A harness that runs the conformance suite against real servers.
//!
//! Each store implements [`Subject`] to start its servers and create clients. This module provides the rest: shared servers for trials that
//! do not disrupt them, dedicated servers for the other trials, and proxy-based links for network faults.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::conformance::proxy::Proxy;
use dcs_core::conformance::{self, Feature, Harness, Link, Need, Optimization, Outside, Profile, Stage, Who};
use dcs_core::{BootClock, BoxError, Clock, Dcs, Timing};
use libtest_mimic::{Arguments, Conclusion, Trial};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::silencer::{Silencer, Watch};
use crate::{Servers, report_not_run};

/// Short, but long enough for three servers on a busy machine to elect a leader within `retry_timeout`.
pub const TIMING: Timing = Timing { ttl: Duration::from_secs(6), loop_wait: Duration::from_secs(1), retry_timeout: Duration::from_secs(5) };

/// Maximum number of concurrent trials in one process. Most trials spend their time waiting.
const MAX_CONCURRENT_TRIALS: usize = 12;

/// Default maximum number of concurrent trials with dedicated servers, per subject.
const MAX_DEDICATED_TRIALS: usize = 2;

/// A store under test, with a given number of servers.
#[async_trait]
pub trait Subject: Send + Sync + 'static {
    /// Returns the subject's column title in the conformance matrix, e.g. `three etcd 3.4`.
    fn name(&self) -> &'static str;

    /// Returns the missing prerequisite for running this subject, with a hint, or `None` if it can run.
    fn missing(&self) -> Option<String>;

    /// Returns the timing settings for the trials.
    fn timing(&self) -> Timing {
        TIMING
    }

    /// Returns the profile that describes how this store differs from others.
    fn profile(&self) -> Profile;

    /// Returns the number of servers that clients can use. With one, trials that need three are skipped.
    fn servers(&self) -> usize;

    /// Returns a store-specific reason why `need` is unsupported, or `None` if it is supported.
    fn lacks(&self, _need: Need) -> Option<String> {
        None
    }

    /// Returns the reason why the servers cannot be restored or wiped, or `None` if they can.
    fn lacks_rollback(&self) -> Option<String> {
        None
    }

    /// Returns the reason why the backend omits `feature`, or `None` if it has it.
    fn lacks_feature(&self, _feature: Feature) -> Option<String> {
        None
    }

    /// Returns the pattern by which a proxy recognizes the client's watch.
    ///
    /// # Errors
    ///
    /// A proxy cannot recognize the watch. The error gives the reason.
    fn watch(&self) -> Result<Watch, &'static str> {
        Err("a proxy cannot recognize the watch")
    }

    /// Returns the maximum number of concurrent trials with dedicated servers.
    fn own_servers(&self) -> usize {
        MAX_DEDICATED_TRIALS
    }

    /// Returns the client's timeout for one request to one server.
    fn attempt(&self) -> Duration {
        self.timing().retry_timeout / 3
    }

    /// Starts the servers and waits until they are ready. Clients use the first [`Subject::servers`] of them.
    ///
    /// # Errors
    ///
    /// A server cannot be started.
    async fn start(&self) -> Result<Servers, BoxError>;

    /// Creates a member's client. If `through` is set, the client must connect only to those addresses, one per server, instead of to the
    /// servers directly.
    ///
    /// # Errors
    ///
    /// The client cannot be created.
    async fn client(&self, servers: &Servers, through: Option<&[SocketAddr]>, who: &Who, clock: Arc<dyn Clock>)
    -> Result<Client, BoxError>;

    /// Creates an external client that accesses the cluster `scope` without being a member.
    ///
    /// # Errors
    ///
    /// The client cannot be created.
    async fn outside(&self, servers: &Servers, scope: &str, clock: Arc<dyn Clock>) -> Result<Arc<dyn Outside>, BoxError>;

    /// Waits until a restarted server has rejoined the store.
    async fn serves(&self, servers: &Servers, index: usize);

    /// Restarts a killed server with its data. Override this if a restarted server needs information about its peers.
    fn restart(&self, servers: &Servers, index: usize) {
        servers.restart(index);
    }
}

/// Builds the runtime for clients. With several servers it is multi-threaded, as in the agent. With one server it is single-threaded, which
/// makes failures more reproducible.
///
/// # Errors
///
/// The operating system cannot provide the runtime's resources.
pub fn runtime(servers: usize) -> std::io::Result<tokio::runtime::Runtime> {
    let mut builder = match servers {
        1 => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    builder.worker_threads(2).enable_all().build()
}

type InUse = Box<dyn Fn() -> Option<String> + Send + Sync>;

/// A client, and a way to find out which server it is using.
pub struct Client {
    /// The client.
    pub dcs: Arc<dyn Dcs>,
    /// Returns the `host:port` of the server currently in use, if any.
    pub server_in_use: InUse,
}

/// The test runs that include a suite.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tier {
    /// `make test`, which is what CI runs.
    Ci,
    /// Only `make test-all`.
    Extended,
}

/// Entry point for a test binary with `harness = false`. Runs the suite on every subject and exits the process.
///
/// nextest runs each trial in a separate process, which would have to start its own servers, so under nextest each whole suite is one
/// trial. To run a single trial: `cargo test -p dcs-etcd --test conformance -- a31`.
pub fn main<const N: usize>(subjects: [(Tier, Box<dyn Subject>); N]) -> ! {
    main_with(subjects, [])
}

/// Like [`main`], with additional harnesses that need no servers.
pub fn main_with<const N: usize, const M: usize>(subjects: [(Tier, Box<dyn Subject>); N], others: [(Tier, Arc<dyn Harness>); M]) -> ! {
    let arguments = Arguments::from_args();
    let mut suites = Vec::new();
    let mut harnesses: Vec<(Tier, Arc<dyn Harness>)> = Vec::new();
    let mut unavailable = Vec::new();
    for (tier, subject) in subjects {
        match subject.missing() {
            // Registered as a trial, so that the skip is reported only by runs that select this suite.
            Some(reason) => unavailable.push(Trial::test(suite_name(subject.name(), tier), move || {
                report_not_run(&format!("the conformance suite on {}", subject.name()), &reason);
                Ok(())
            })),
            None => {
                let suite = Suite::of(subject);
                harnesses.push((tier, Arc::new(suite.clone())));
                suites.push(suite);
            }
        }
    }
    harnesses.extend(others);
    let mut trials: Vec<Trial> = if std::env::var_os("NEXTEST").is_some() {
        harnesses.into_iter().map(|(tier, harness)| suite_as_trial(harness, tier)).collect()
    } else {
        harnesses.into_iter().flat_map(|(_, harness)| conformance::trials(harness)).collect()
    };
    trials.extend(unavailable);
    let conclusion = libtest_mimic::run(&arguments, trials);
    clean_up_and_exit(&suites, &conclusion)
}

/// Drops the shared servers before exiting. Exiting directly would leave their data directories behind.
fn clean_up_and_exit(suites: &[Suite], conclusion: &Conclusion) -> ! {
    for suite in suites {
        suite.shared().take();
    }
    conclusion.exit()
}

/// `scripts/suites.sh` reads the tier from the end of the name.
fn suite_name(store: &str, tier: Tier) -> String {
    let tier = match tier {
        Tier::Ci => "ci",
        Tier::Extended => "extended",
    };
    format!("on_{}::{tier}", store.replace([' ', '.'], "_").replace(',', ""))
}

fn suite_as_trial(harness: Arc<dyn Harness>, tier: Tier) -> Trial {
    Trial::test(suite_name(harness.store_name(), tier), move || {
        let arguments = Arguments { test_threads: Some(MAX_CONCURRENT_TRIALS), ..Arguments::default() };
        let conclusion = libtest_mimic::run(&arguments, conformance::trials(harness));
        match conclusion.num_failed {
            0 => Ok(()),
            failed => Err(format!("{failed} trials failed; they are named above").into()),
        }
    })
}

/// One subject and its servers.
#[derive(Clone)]
struct Suite {
    subject: Arc<dyn Subject>,
    /// The servers shared by all trials that do not disrupt them.
    shared: Arc<Mutex<Option<Arc<Servers>>>>,
    /// Limits the number of concurrent trials with dedicated servers.
    dedicated: Arc<Semaphore>,
}

impl Suite {
    fn of(subject: Box<dyn Subject>) -> Self {
        let dedicated = Arc::new(Semaphore::new(subject.own_servers()));
        Self { subject: subject.into(), shared: Arc::default(), dedicated }
    }

    fn shared(&self) -> MutexGuard<'_, Option<Arc<Servers>>> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn start_shared(&self) -> Result<Arc<Servers>, BoxError> {
        let mut shared = self.shared();
        if let Some(servers) = &*shared {
            return Ok(Arc::clone(servers));
        }
        let (sender, receiver) = std::sync::mpsc::channel();
        let subject = Arc::clone(&self.subject);
        // Servers are killed when the thread that started them exits, so this thread parks forever.
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            let _ = sender.send(runtime.block_on(subject.start()));
            loop {
                std::thread::park();
            }
        });
        let servers = Arc::new(receiver.recv()??);
        *shared = Some(Arc::clone(&servers));
        Ok(servers)
    }
}

#[async_trait]
impl Harness for Suite {
    fn store_name(&self) -> &'static str {
        self.subject.name()
    }

    fn timing(&self) -> Timing {
        self.subject.timing()
    }

    fn profile(&self) -> Profile {
        self.subject.profile()
    }

    fn lacks(&self, need: Need) -> Option<String> {
        match need {
            Need::ThreeServers if self.subject.servers() < 3 => Some("there is only one server".to_owned()),
            need => self.subject.lacks(need),
        }
    }

    fn lacks_rollback(&self) -> Option<String> {
        self.subject.lacks_rollback()
    }

    fn lacks_silent_watch(&self) -> Option<String> {
        self.subject.watch().err().map(str::to_owned)
    }

    fn lacks_feature(&self, feature: Feature) -> Option<String> {
        self.subject.lacks_feature(feature)
    }

    /// Every built-in backend has all of them.
    fn has_optimization(&self, _: Optimization) -> bool {
        true
    }

    fn runtime(&self) -> std::io::Result<tokio::runtime::Runtime> {
        runtime(self.subject.servers())
    }

    async fn stage(&self, needs: &[Need]) -> Result<Arc<dyn Stage>, BoxError> {
        let (servers, permit) = if needs.iter().any(|need| need.disturbs_others()) {
            let permit = Arc::clone(&self.dedicated).acquire_owned().await?;
            (Arc::new(self.subject.start().await?), Some(permit))
        } else {
            let suite = self.clone();
            (tokio::task::spawn_blocking(move || suite.start_shared()).await??, None)
        };
        let subject = Arc::clone(&self.subject);
        Ok(Arc::new(ServerStage { clients: Mutex::default(), silencers: Mutex::default(), subject, servers, _permit: permit }))
    }
}

struct ServerStage {
    /// Reports the server that each client uses, in the order in which the clients were created.
    clients: Mutex<Vec<InUse>>,
    silencers: Mutex<Vec<Silencer>>,
    subject: Arc<dyn Subject>,
    servers: Arc<Servers>,
    /// Released after the servers are dropped.
    _permit: Option<OwnedSemaphorePermit>,
}

impl ServerStage {
    async fn client(&self, through: Option<&[SocketAddr]>, who: &Who) -> Result<Arc<dyn Dcs>, BoxError> {
        let client = self.subject.client(&self.servers, through, who, self.clock()).await?;
        self.clients.lock().unwrap_or_else(PoisonError::into_inner).push(client.server_in_use);
        Ok(client.dcs)
    }

    async fn wait_until_all_ready(&self) {
        for server in 0..self.subject.servers() {
            self.subject.serves(&self.servers, server).await;
        }
    }
}

#[async_trait]
impl Stage for ServerStage {
    fn clock(&self) -> Arc<dyn Clock> {
        Arc::new(BootClock)
    }

    async fn connect(&self, who: &Who) -> Result<Arc<dyn Dcs>, BoxError> {
        self.client(None, who).await
    }

    async fn outside(&self, scope: &str) -> Result<Arc<dyn Outside>, BoxError> {
        self.subject.outside(&self.servers, scope, self.clock()).await
    }

    async fn connect_through_link(&self, who: &Who) -> Result<(Arc<dyn Dcs>, Arc<dyn Link>), BoxError> {
        let mut proxies = Vec::new();
        for server in self.servers.addresses().into_iter().take(self.subject.servers()) {
            proxies.push(Proxy::start(server).await?);
        }
        let through: Vec<_> = proxies.iter().map(Proxy::address).collect();
        let dcs = self.client(Some(&through), who).await?;
        Ok((dcs, Arc::new(ProxyLink { proxies, attempt: self.subject.attempt() })))
    }

    fn servers(&self) -> usize {
        self.subject.servers()
    }

    async fn server_in_use(&self) -> Result<usize, BoxError> {
        let server = {
            let clients = self.clients.lock().unwrap_or_else(PoisonError::into_inner);
            clients.iter().rev().find_map(|client| client()).ok_or("no server is in use")?
        };
        self.servers.hosts().iter().position(|host| *host == server).ok_or_else(|| format!("{server} is unknown").into())
    }

    async fn kill(&self, server: usize) -> Result<(), BoxError> {
        self.servers.kill(server);
        Ok(())
    }

    async fn restart(&self, server: usize) -> Result<(), BoxError> {
        self.subject.restart(&self.servers, server);
        Ok(())
    }

    async fn serves(&self, server: usize) -> Result<(), BoxError> {
        self.subject.serves(&self.servers, server).await;
        Ok(())
    }

    async fn freeze(&self, server: usize) -> Result<(), BoxError> {
        self.servers.freeze(server).await;
        Ok(())
    }

    async fn thaw(&self, server: usize) -> Result<(), BoxError> {
        self.servers.thaw(server);
        Ok(())
    }

    async fn back_up(&self) -> Result<(), BoxError> {
        Ok(self.servers.back_up().await?)
    }

    async fn restore(&self) -> Result<(), BoxError> {
        self.servers.restore()?;
        self.wait_until_all_ready().await;
        Ok(())
    }

    async fn wipe(&self) -> Result<(), BoxError> {
        self.servers.wipe_all()?;
        self.wait_until_all_ready().await;
        Ok(())
    }

    async fn connect_for_silence(&self, who: &Who) -> Result<Arc<dyn Dcs>, BoxError> {
        let mut through = Vec::new();
        for server in self.servers.addresses().into_iter().take(self.subject.servers()) {
            let silencer = Silencer::start(server, self.subject.watch()?).await?;
            through.push(silencer.address());
            self.silencers.lock().unwrap_or_else(PoisonError::into_inner).push(silencer);
        }
        self.client(Some(&through), who).await
    }

    fn silence_watches(&self) -> Result<(), BoxError> {
        let silenced: usize = self.silencers.lock().unwrap_or_else(PoisonError::into_inner).iter().map(Silencer::silence).sum();
        if silenced == 0 { Err("no watch is open".into()) } else { Ok(()) }
    }
}

/// One proxy per server. Every fault applies to all of them.
struct ProxyLink {
    proxies: Vec<Proxy>,
    attempt: Duration,
}

#[async_trait]
impl Link for ProxyLink {
    fn attempt(&self) -> Duration {
        self.attempt
    }

    async fn delay_answers(&self, delay: Duration) {
        self.proxies.iter().for_each(|proxy| proxy.delay_answers(delay));
    }

    async fn lose_answers(&self, lose: bool) {
        self.proxies.iter().for_each(|proxy| proxy.lose_answers(lose));
    }

    async fn cut(&self) {
        self.proxies.iter().for_each(Proxy::cut);
    }

    async fn heal(&self) {
        self.proxies.iter().for_each(Proxy::heal);
    }
}
