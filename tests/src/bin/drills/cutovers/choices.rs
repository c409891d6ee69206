//! The seeded parameters of one upgrade or restore.

use std::fmt;

use fastrand::Rng;
use serde_json::{Value, json};
use tests::searches;

use super::Kind;

const VERSIONS: [u32; 7] = [13, 14, 15, 16, 17, 18, 19];

const PROVIDERS: [(&str, &str); 3] = [("libc", searches::LIBC), ("ICU", searches::ICU), ("builtin", searches::BUILTIN)];

/// The prefixes of the step names that the agents log, on the primary and on a standby.
const UPGRADE_STEPS: [&str; 6] =
    ["stopping the primary", "running pg_upgrade", "installing", "committing", "updating the store", "admitting"];
const UPGRADE_STANDBY_STEPS: [&str; 3] = ["stopping this standby", "linking", "adopting"];
const RESTORE_STEPS: [&str; 6] = ["preparing", "stopping the primary", "installing", "committing", "updating the store", "admitting"];
const RESTORE_STANDBY_STEPS: [&str; 3] = ["stopping this standby", "keeping the former data", "renaming the former data"];

#[derive(Clone, Copy, Debug)]
pub(super) struct Kill {
    pub(super) is_of_primary: bool,
    /// Whether the whole node is killed, rather than only the agent.
    pub(super) is_of_node: bool,
    pub(super) step: &'static str,
}

#[derive(Clone, Debug)]
pub(super) struct Choices {
    pub(super) from: u32,
    /// The target major version. Equals `from` for a restore.
    pub(super) to: u32,
    pub(super) has_checksums: bool,
    segment_megabytes: u32,
    encoding: &'static str,
    has_group_access: bool,
    has_raised_limits: bool,
    is_quorum: bool,
    pub(super) kill: Option<Kill>,
    /// The name and the options of the locale provider of the database with the searches.
    pub(super) provider: (&'static str, &'static str),
}

fn one_of<T: Copy>(random: &mut Rng, items: &[T]) -> T {
    items[random.usize(..items.len())]
}

impl Choices {
    pub(super) fn of(seed: u64, kind: Kind) -> Self {
        let random = &mut Rng::with_seed(seed);
        let is_upgrade = kind == Kind::Upgrade;
        let first = random.usize(..VERSIONS.len() - usize::from(is_upgrade));
        let is_of_primary = random.u8(..3) > 0;
        let steps: &[&str] = match (kind, is_of_primary) {
            (Kind::Upgrade, true) => &UPGRADE_STEPS,
            (Kind::Upgrade, false) => &UPGRADE_STANDBY_STEPS,
            (Kind::Restore, true) => &RESTORE_STEPS,
            (Kind::Restore, false) => &RESTORE_STANDBY_STEPS,
        };
        let kill = Kill { is_of_primary, is_of_node: random.bool(), step: one_of(random, steps) };
        Self {
            from: VERSIONS[first],
            to: if is_upgrade { one_of(random, &VERSIONS[first + 1..]) } else { VERSIONS[first] },
            has_checksums: random.bool(),
            segment_megabytes: one_of(random, &[1, 16, 64]),
            encoding: one_of(random, &["UTF8", "LATIN1", "SQL_ASCII"]),
            has_group_access: random.bool(),
            has_raised_limits: random.bool(),
            is_quorum: random.bool(),
            kill: (random.u8(..4) > 0).then_some(kill),
            // The earlier builds from `scripts/install-servers` lack ICU.
            provider: one_of(random, if VERSIONS[first] >= 17 { &PROVIDERS } else { &PROVIDERS[..1] }),
        }
    }

    pub(super) fn initdb(&self) -> Value {
        let mut options = vec![
            json!({"encoding": self.encoding}),
            json!({"locale": "C"}),
            json!({"wal-segsize": self.segment_megabytes.to_string()}),
            json!({"auth-host": "scram-sha-256"}),
        ];
        options.extend(self.has_checksums.then(|| json!("data-checksums")));
        options.extend((!self.has_checksums && self.from >= 18).then(|| json!("no-data-checksums")));
        options.extend(self.has_group_access.then(|| json!("allow-group-access")));
        options.into()
    }

    pub(super) fn dynamic(&self) -> Value {
        let mut parameters = json!({"wal_level": "logical", "shared_preload_libraries": "quorate_ticker,pg_stat_statements"});
        let raised = json!({
            "max_connections": 300, "max_locks_per_transaction": 256, "max_prepared_transactions": 20, "max_worker_processes": 16,
            "max_wal_senders": 20, "max_replication_slots": 20, "track_commit_timestamp": "on",
        });
        if self.has_raised_limits {
            tests::settings::merge(&mut parameters, &raised);
        }
        json!({
            "synchronous_mode": if self.is_quorum { json!("quorum") } else { json!(true) },
            "synchronous_mode_strict": true,
            "slots": {"outbound": {"type": "logical", "database": "postgres", "plugin": "pgoutput"}},
            "postgresql": {"parameters": parameters},
        })
    }
}

impl fmt::Display for Choices {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {}, {}, {}, {} MB segments", self.from, self.to, self.encoding, self.provider.0, self.segment_megabytes)?;
        let flags = [(self.has_checksums, "checksums"), (self.has_group_access, "group access"), (self.has_raised_limits, "raised limits")];
        for (_, name) in flags.into_iter().chain([(self.is_quorum, "quorum")]).filter(|(applies, _)| *applies) {
            write!(f, ", {name}")?;
        }
        let Some(kill) = self.kill else { return f.write_str(", no kill") };
        let member = if kill.is_of_primary { "the primary's" } else { "a standby's" };
        write!(f, ", kill of {member} {} at \"{}\"", if kill.is_of_node { "node" } else { "agent" }, kill.step)
    }
}
