//! The input of one simulation: the number of nodes, the replication mode, the settings and the faults.

pub mod changes;
pub mod faults;
pub(super) mod incidents;
pub mod profile;
pub(super) mod schedule;
pub mod setup;
pub mod trigger;

use std::fmt;
use std::time::Duration;

use fastrand::Rng;
use ha_engine::settings::{Authentication, BootstrapSettings, InCode, PostgresSettings, ServerAddress};
use serde_json::{Map, Value, json};

use self::faults::{Fault, FaultKind};
use self::profile::Profile;
use self::schedule::{add_wal_readers, schedule};
use self::setup::Setup;
use self::trigger::Trigger;
use crate::{NODES, Name, SCOPE};

const DEFAULT_LAG: u64 = 1_048_576;

/// The replication mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Async,
    On,
    Strict,
    Quorum,
}

/// All modes.
pub const MODES: [Mode; 4] = [Mode::Async, Mode::On, Mode::Strict, Mode::Quorum];

impl Mode {
    /// Returns the dynamic configuration settings that select this mode.
    pub(crate) fn settings(self) -> Map<String, Value> {
        let mode = match self {
            Self::Async => json!(false),
            Self::On | Self::Strict => json!(true),
            Self::Quorum => json!("quorum"),
        };
        let strict = ("synchronous_mode_strict".to_owned(), json!(self == Self::Strict));
        Map::from_iter([("synchronous_mode".to_owned(), mode), strict])
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Async => "async",
            Self::On => "on",
            Self::Strict => "strict",
            Self::Quorum => "quorum",
        })
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, mode, nodes, count, timing, setup, use_pg_rewind, reinitializes, maximum_lag, .. } = self;
        write!(f, "seed {seed}, mode {mode}, {nodes} nodes, {count} synchronous, timing {timing:?}, lag {maximum_lag}, ")?;
        write!(f, "rewinds {use_pg_rewind}, reinitializes {reinitializes}, {setup:?}")?;
        self.faults.iter().try_for_each(|fault| write!(f, "\n    {fault}"))?;
        self.triggers.iter().try_for_each(|trigger| write!(f, "\n    {trigger}"))
    }
}

/// The input of one simulation. The same scenario always produces the same history.
#[derive(Clone, Debug)]
pub struct Scenario {
    pub seed: u64,
    pub mode: Mode,
    pub nodes: usize,
    /// The number of standbys that a commit waits for.
    pub count: u32,
    pub use_pg_rewind: bool,
    /// `remove_data_directory_on_diverged_timelines`
    pub reinitializes: bool,
    /// Whether the start timeouts, the watchdog's margin and the handling of a failed rewind are those of `quorate init`.
    pub is_from_init: bool,
    /// `ttl`, `loop_wait` and `retry_timeout`, in seconds.
    pub timing: [u64; 3],
    /// `maximum_lag_on_failover`
    pub maximum_lag: u64,
    pub setup: Setup,
    pub faults: Vec<Fault>,
    pub triggers: Vec<Trigger>,
    /// The length of the window in which faults may begin.
    pub span: Duration,
}

impl Scenario {
    /// Generates the scenario for `seed`.
    pub fn random(seed: u64, mode: Mode, span: Duration) -> Self {
        let mut rng = Rng::with_seed(seed ^ 0x51_u64.rotate_left(32));
        let nodes = if rng.bool() { 3 } else { rng.usize(3..=5) };
        let mut scenario = Self {
            seed,
            mode,
            nodes,
            count: if nodes > 3 { rng.u32(1..=2) } else { 1 },
            use_pg_rewind: rng.u8(..) < 200,
            reinitializes: true,
            is_from_init: false,
            timing: if rng.bool() { [30, 10, 10] } else { [20, 5, 5] },
            maximum_lag: if rng.bool() { DEFAULT_LAG } else { 4_000 },
            setup: Setup::default(),
            faults: Vec::new(),
            triggers: Vec::new(),
            span,
        };
        scenario.setup = Setup::random(&mut rng, scenario.names());
        if let Some(profile) = Profile::random(&mut rng) {
            scenario = profile.apply(scenario);
        }
        schedule(&mut rng, &mut scenario);
        scenario.setup.backups = rng.u8(0..4) == 0;
        add_wal_readers(&mut rng, &mut scenario);
        scenario
    }

    /// Creates a three-node scenario with the usual settings and the given faults.
    pub fn with(mode: Mode, faults: Vec<Fault>) -> Self {
        let span = faults.iter().map(|fault| fault.at + fault.lasts).max().unwrap_or_default();
        Self {
            seed: 1,
            mode,
            nodes: 3,
            count: 1,
            use_pg_rewind: true,
            reinitializes: true,
            is_from_init: false,
            timing: [30, 10, 10],
            maximum_lag: DEFAULT_LAG,
            setup: Setup::default(),
            faults,
            triggers: Vec::new(),
            span,
        }
    }

    /// Whether the scenario includes an upgrade or a restore.
    pub fn has_operation(&self) -> bool {
        self.faults.iter().any(|fault| matches!(fault.kind, FaultKind::Upgrade | FaultKind::Restore))
    }

    /// Returns the names of the scenario's nodes.
    pub fn names(&self) -> &'static [Name] {
        &NODES[..self.nodes]
    }

    /// Returns the time to live of the leader lock.
    pub fn ttl(&self) -> Duration {
        Duration::from_secs(self.timing[0])
    }

    /// Whether `ttl` is below the minimum that Patroni accepts.
    fn has_low_ttl(&self) -> bool {
        self.timing[0] < 20
    }

    /// Returns the period of the HA loop.
    pub fn loop_wait(&self) -> Duration {
        Duration::from_secs(self.timing[1])
    }

    /// Returns the dynamic configuration.
    pub(crate) fn document(&self) -> Map<String, Value> {
        let [ttl, loop_wait, retry_timeout] = self.timing;
        let numbers = [
            ("ttl", ttl),
            ("loop_wait", loop_wait),
            ("retry_timeout", retry_timeout),
            ("synchronous_node_count", self.count.into()),
            ("maximum_lag_on_failover", self.maximum_lag),
        ];
        let mut document: Map<String, Value> = numbers.into_iter().map(|(name, value)| (name.to_owned(), json!(value))).collect();
        // Omit the default, because an explicit limit also applies to synchronous standbys.
        if self.maximum_lag == DEFAULT_LAG {
            document.remove("maximum_lag_on_failover");
        }
        document.extend(self.mode.settings());
        document.extend(self.setup.settings());
        if self.has_low_ttl() {
            document["quorate"]["low_ttl"] = json!(true);
        }
        if self.is_from_init {
            document.insert("primary_start_timeout".to_owned(), json!(2 * ttl));
            document["quorate"]["restart_timeout"] = json!(300);
        }
        document
    }

    /// Returns the settings of the agent on `name`.
    ///
    /// # Errors
    ///
    /// Returns the validation message if the settings are invalid.
    pub fn settings(&self, name: Name) -> Result<InCode, String> {
        let bootstrap = BootstrapSettings { dcs: self.document(), ..BootstrapSettings::default() };
        let listen = ServerAddress { hosts: vec![name.to_owned()], port: 5432 };
        let mut postgresql = PostgresSettings::new(SCOPE, "data", listen, Authentication::default());
        postgresql.use_pg_rewind = self.use_pg_rewind;
        postgresql.remove_data_directory_on_diverged_timelines = self.reinitializes;
        postgresql.remove_data_directory_on_rewind_failure = self.is_from_init;
        let settings = InCode::new(name.into(), SCOPE, &format!("http://{name}:8008/patroni"), bootstrap, postgresql);
        let settings = settings.map_err(|error| error.to_string())?;
        let settings = self.setup.site_of(name).into_iter().fold(settings, |settings, site| settings.with_site(format!("site{site}")));
        let mut watchdog = self.setup.watchdog();
        if self.has_low_ttl() {
            watchdog.safety_margin = if self.is_from_init { 2 } else { -1 };
        }
        Ok(settings.with_watchdog(watchdog).with_tags(self.setup.tags_of(name)))
    }
}
