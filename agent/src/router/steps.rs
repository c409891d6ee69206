//! Chooses the next console command from what PgBouncer is doing and what it should be doing. Pure.
//!
//! ```text
//!   PAUSE ─► (the hold lasts) ─► RELOAD ─► KILL, if connections to the old primary remain ─► RESUME
//! ```
//!
//! Each command names one database. A `PAUSE` without a name therefore always belongs to the operator.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::route::{Address, Routing};
use crate::config::Database;

/// One database of PgBouncer, as observed.
#[derive(Clone, Debug, Default)]
pub(super) struct Pool {
    pub(super) address: Option<Address>,
    pub(super) paused: bool,
    /// Its open server connections.
    pub(super) servers: usize,
}

pub(super) type Pools = BTreeMap<String, Pool>;

/// One database, as it should be.
#[derive(Clone, Debug)]
pub(super) struct Entry<'a> {
    pub(super) database: &'a Database,
    /// `None` until a primary is known.
    pub(super) address: Option<&'a Address>,
    held: bool,
}

impl<'a> Entry<'a> {
    pub(super) fn of(database: &'a Database, routing: &'a Routing) -> Self {
        let route = routing.route.as_ref();
        let on_primary = !database.read_only || route.is_some_and(|route| route.replicas == route.primary);
        let address = route.map(|route| if database.read_only { &route.replicas } else { &route.primary });
        Self { database, address, held: on_primary && routing.hold.is_some() }
    }

    pub(super) fn is_misrouted(&self, pools: &Pools) -> bool {
        self.address.is_some() && self.address != pools.get(&self.database.name).and_then(|pool| pool.address.as_ref())
    }
}

/// The databases that the router has paused. It is written before each pause, so that the next router process can resume them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Pauses {
    /// The PgBouncer process that has them, if it can be identified.
    pub(super) pgbouncer: Option<String>,
    pub(super) paused: BTreeSet<String>,
    /// Those of them whose remaining server connections lead to a former primary.
    #[serde(default)]
    pub(super) moved: BTreeSet<String>,
}

/// What the router remembers about PgBouncer besides its pauses.
#[derive(Clone, Debug, Default)]
pub(super) struct Progress {
    /// PgBouncer has not read the current include file.
    pub(super) file_changed: bool,
    /// The databases that a reload did not correct. Until the file changes, another reload would only disturb clients.
    pub(super) ignored: BTreeSet<String>,
    /// PgBouncer has refused a pause in this pass.
    pub(super) cannot_pause: bool,
    /// Connections to the old primary have had their time to close.
    pub(super) may_kill: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Pause(String),
    /// Record that the connections of this paused database lead to a former primary.
    MarkMoved(String),
    Reload,
    Kill(String),
    Resume(String),
    /// The router's pause no longer exists.
    Forget(String),
    /// Transactions of a held database are still open.
    AwaitDrain,
    /// Connections to the old primary are still open.
    AwaitClose,
    Done,
}

/// The next step.
pub(super) fn next(entries: &[Entry<'_>], pools: &Pools, pauses: &Pauses, progress: &Progress) -> Step {
    let pool = |name: &str| pools.get(name).cloned().unwrap_or_default();
    if let Some(name) = pauses.paused.iter().find(|name| !pool(name).paused) {
        return Step::Forget(name.clone());
    }
    let must_move = |entry: &Entry<'_>| entry.is_misrouted(pools) && !progress.ignored.contains(&entry.database.name);
    for entry in entries {
        let (name, moves_writes) = (&entry.database.name, must_move(entry) && !entry.database.read_only);
        if (entry.held || moves_writes) && !progress.cannot_pause && pools.get(name).is_some_and(|pool| !pool.paused) {
            return Step::Pause(name.clone());
        }
        if moves_writes && pauses.paused.contains(name) && !pauses.moved.contains(name) && pool(name).servers > 0 {
            return Step::MarkMoved(name.clone());
        }
    }
    if progress.file_changed || entries.iter().any(must_move) {
        return Step::Reload;
    }
    let mut last = Step::Done;
    for name in &pauses.paused {
        let is_stale = pauses.moved.contains(name) && !progress.ignored.contains(name) && pool(name).servers > 0;
        match entries.iter().any(|entry| entry.held && entry.database.name == *name) {
            true => {}
            false if is_stale && progress.may_kill => return Step::Kill(name.clone()),
            false if is_stale => last = Step::AwaitClose,
            false => return Step::Resume(name.clone()),
        }
    }
    let is_busy = |entry: &Entry<'_>| entry.held && pool(&entry.database.name).servers > 0;
    if entries.iter().any(is_busy) { Step::AwaitDrain } else { last }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;
    use crate::router::route::Route;

    fn address(host: &str) -> Address {
        Address { hosts: host.to_owned(), port: 5432 }
    }

    /// The step for `app`, which leads to `host` and should lead to the primary `new` or the replica `replica`. `facts` lists what holds.
    fn step(host: &str, facts: &str) -> Step {
        let has = |fact: &str| facts.split(' ').any(|word| word == fact);
        let app_if = |fact: &str| has(fact).then(|| "app".to_owned()).into_iter().collect();
        let database = Database { name: "app".to_owned(), options: String::new(), read_only: has("read-only") };
        let route = Route { leader: "new".into(), primary: address("new"), replicas: address("replica") };
        let routing = Routing { route: Some(route), ..Routing::at_start(has("hold"), Instant::now()) };
        let pool = Pool { address: Some(address(host)), paused: has("paused"), servers: has("busy").into() };
        let pools = [("app".to_owned(), pool), ("other".to_owned(), Pool { paused: true, ..Pool::default() })].into();
        let pauses = Pauses { pgbouncer: None, paused: app_if("ours"), moved: app_if("moved") };
        let progress =
            Progress { file_changed: has("changed"), ignored: app_if("ignored"), cannot_pause: has("global"), may_kill: has("late") };
        next(&[Entry::of(&database, &routing)], &pools, &pauses, &progress)
    }

    /// A router may die after any step, so each row is also a state in which its successor starts.
    #[test]
    fn every_state_of_pgbouncer_has_a_step_towards_the_wanted_one() {
        let app = || "app".to_owned();
        for (host, facts, expected) in [
            ("new", "busy", Step::Done),
            ("new", "busy changed", Step::Reload),
            // A switchover.
            ("new", "hold busy", Step::Pause(app())),
            ("new", "hold busy ours", Step::Forget(app())),
            ("new", "hold busy ours paused", Step::AwaitDrain),
            ("new", "hold ours paused", Step::Done),
            ("old", "ours paused", Step::Reload),
            ("new", "ours paused", Step::Resume(app())),
            ("new", "ours", Step::Forget(app())),
            // The lease ends while a transaction is open.
            ("new", "busy ours paused late", Step::Resume(app())),
            // A failover.
            ("old", "busy", Step::Pause(app())),
            ("old", "busy ours paused", Step::MarkMoved(app())),
            ("old", "busy ours paused moved", Step::Reload),
            ("new", "busy ours paused moved", Step::AwaitClose),
            ("new", "busy ours paused moved late", Step::Kill(app())),
            ("new", "ours paused moved late", Step::Resume(app())),
            // The operator's pauses.
            ("new", "paused", Step::Done),
            ("old", "busy paused", Step::Reload),
            ("old", "global", Step::Reload),
            ("new", "hold global", Step::Done),
            // PgBouncer does not read the file.
            ("old", "busy ours paused moved ignored late", Step::Resume(app())),
            ("old", "busy ignored", Step::Done),
            // Clients of replicas are not held.
            ("replica", "read-only hold busy", Step::Done),
            ("old", "read-only busy", Step::Reload),
        ] {
            assert_eq!(step(host, facts), expected, "{host}: {facts}");
        }
    }
}
