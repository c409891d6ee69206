//! Evaluates the probe results of one node.

use ha_engine::Snapshot;
use ha_engine::admin::in_utc_with_age;
use ha_engine::decide::empty_node;
use ha_engine::ports::{Diagnosis, PreparedTransaction, SlotCondition, WalStatus};
use ha_engine::settings::{Membership, SyncMode};
use nix::errno::Errno;

use super::finding::Severity::{Critical, Info, Warning};
use super::finding::{Finding, truncated};
use crate::certificates::{self, Certificate};
use crate::config::Override;
use ha_engine::size;

/// The code of the finding that a standby can never catch up.
pub(super) const MISSING_WAL: &str = "replication.missing_wal";
/// The code of the finding that a member has no data and no source to copy it from.
pub(super) const EMPTY: &str = "member.empty";
/// The code of the finding that a certificate has expired, or will soon.
pub(super) const EXPIRY: &str = "certificate.expiry";
/// The code of the finding that the store cannot write.
pub(super) const ALARM: &str = "store.alarm";

/// The fix for a certificate file that has changed and has not been loaded.
const UNLOADED_FIX: &str = "reload the member; if that does not help, its log or PostgreSQL's shows why, such as a key that does not match";

/// The probe results of one agent.
pub(super) struct Node<'a> {
    pub(super) snapshot: &'a Snapshot,
    pub(super) is_leader: bool,
    /// Whether PostgreSQL should accept connections.
    pub(super) is_running: bool,
    pub(super) diagnosis: Diagnosis,
    pub(super) wal: &'a WalStatus,
    pub(super) membership: Membership,
    pub(super) peer_faults: Vec<(String, PeerFault)>,
    pub(super) alarms: Vec<String>,
    pub(super) can_rewind: bool,
    pub(super) certificates: Vec<Certificate>,
    pub(super) overrides: Vec<Override>,
    /// The current time, in seconds since the Unix epoch.
    pub(super) now: i64,
}

/// The reason why a request to another agent failed.
pub(super) enum PeerFault {
    Unreachable(String),
    /// The peer's access rules reject failsafe requests.
    Denied(String),
}

pub(super) fn findings(node: &Node<'_>) -> Vec<Finding> {
    let mut found = connections(node);
    found.extend(store(node));
    found.extend(rewind(node));
    found.extend(server(node));
    found.extend(wal(node));
    found.extend(prepared_transactions(node));
    found.extend(node.diagnosis.volumes.iter().filter_map(|volume| disk(&volume.path, volume.used, volume.available)));
    found.extend(node.certificates.iter().filter_map(|file| certificate(file, &node.snapshot.settings.scope, node.now)));
    found.extend(node.overrides.iter().map(|found| Warning.finding("config.overridden", found.to_string(), Override::HINT)));
    found.extend(empty(node.snapshot, &node.membership));
    found
}

fn empty(snapshot: &Snapshot, membership: &Membership) -> Option<Finding> {
    let member_file = if let Membership::Recorded(file) = membership { Some(file.as_path()) } else { None };
    let wait = empty_node::wait_of(snapshot.view.as_ref()?, &snapshot.settings, member_file)?;
    Some(Warning.finding(EMPTY, format!("it has no data and waits: {}", wait.cause), wait.remedy))
}

fn connections(node: &Node<'_>) -> Vec<Finding> {
    let replication = node.diagnosis.replication_logins.iter().map(|(peer, error)| {
        let fix = format!("check `pg_hba` and `max_wal_senders` on {peer}, and `postgresql.authentication.replication` here");
        // If the peer is out of WAL senders, the login itself may be configured correctly.
        let severity = if error.contains("max_wal_senders") { Warning } else { Critical };
        severity.finding("login.replication", format!("it could not stream from {peer} after a failover: {error}"), fix).with_peer(peer)
    });
    let rewind = node.diagnosis.rewind_logins.iter().map(|(peer, error)| {
        let fix = format!("check `pg_hba` and the rewind user's grants on {peer}, and `postgresql.authentication.rewind` here");
        Warning.finding("login.rewind", format!("it could not rewind from {peer} after a failover: {error}"), fix).with_peer(peer)
    });
    let limits = node.diagnosis.connection_limits.iter().map(|(peer, error)| {
        let fix = format!("close sessions on {peer} or raise `max_connections`, and keep applications off superuser roles");
        Warning
            .finding("login.rewind", format!("it could not rewind from {peer}, which is out of connections: {error}"), fix)
            .with_peer(peer)
    });
    let rest = node.peer_faults.iter().map(|(peer, fault)| match fault {
        PeerFault::Unreachable(error) => {
            let fix = format!("check the firewall, `restapi.connect_address` on {peer}, and the certificates in `ctl` here");
            Critical.finding("peer.unreachable", format!("it could not poll {peer} in an election: {error}"), fix).with_peer(peer)
        }
        PeerFault::Denied(response) => {
            let fix = format!("add this node to `restapi.allowlist` on {peer}, and give `ctl` here its credentials");
            Warning.finding("peer.denied", format!("{peer} would reject its failsafe requests: {response}"), fix).with_peer(peer)
        }
    });
    replication.chain(rewind).chain(limits).chain(rest).collect()
}

fn store(node: &Node<'_>) -> Vec<Finding> {
    let Snapshot { view, timings, settings, .. } = node.snapshot;
    let mut found = Vec::from_iter(node.alarms.iter().map(|text| alarm(&format!("the store reports: {text}"))));
    if view.is_none() {
        found.push(Critical.finding("store.unreachable", "its last read of the store failed", "see the agent's log for the store's error"));
    }
    // Even a renewal that took all of `retry_timeout` would leave this margin.
    let min_margin = settings.global.retry_timeout / 2;
    for (severity, which, margin) in [(Warning, "its last", timings.lease_margin()), (Info, "an earlier", timings.lowest_lease_margin())] {
        if let Some(margin) = margin.filter(|margin| node.is_leader && *margin < min_margin) {
            let cause = format!("{which} lock renewal came {:.1} s before the primary would have been stopped", margin.as_secs_f64());
            found.push(severity.finding("lease.margin", cause, "check the store's latency and this machine's load, or raise `ttl`"));
            break;
        }
    }
    found
}

pub(super) fn alarm(cause: &str) -> Finding {
    let fix = if is_about_full_disk(cause) {
        "free space on that volume. If `pg_wal` has filled it, a restart of the agent releases `quorate.reserve_file`; see Emergencies"
    } else {
        "free space on the store's servers; for etcd, compact and defragment, then run `etcdctl alarm disarm`"
    };
    Critical.finding(ALARM, cause, fix)
}

/// Whether `error` reports a full disk or an exceeded quota. It arrives as text from another process, so this matches the error number.
pub(super) fn is_about_full_disk(error: &str) -> bool {
    [Errno::ENOSPC, Errno::EDQUOT].into_iter().any(|errno| error.contains(&format!("(os error {})", errno as i32)))
}

fn rewind(node: &Node<'_>) -> Option<Finding> {
    let postgresql = &node.snapshot.settings.postgresql;
    let (cause, fix) = match (postgresql.use_pg_rewind, node.can_rewind) {
        (false, _) if postgresql.remove_data_directory_on_diverged_timelines => return None,
        (false, _) => {
            ("`use_pg_rewind` is off, so it could not rejoin after losing the primary role", "set `postgresql.use_pg_rewind: true`")
        }
        (true, false) if node.is_running => (
            "pg_rewind is missing, or the data has neither `wal_log_hints` nor checksums",
            "install pg_rewind in `bin_dir`, or set `wal_log_hints: on` and restart",
        ),
        (true, _) => return None,
    };
    Some(Warning.finding("rewind.unavailable", cause, fix))
}

fn server(node: &Node<'_>) -> Vec<Finding> {
    let Diagnosis { hoarding_slots, lost_slots, unarchived, local_commit, query_error, .. } = &node.diagnosis;
    let retaining = hoarding_slots.iter().map(|(slot, bytes)| {
        let cause = format!("the slot {slot} has no consumer and keeps {} of WAL", size(*bytes));
        Warning.finding("slot.retaining", cause, "start its consumer, drop the slot, or set `max_slot_wal_keep_size`")
    });
    let lost = lost_slots.iter().filter(|slot| node.wal.logical_slots.get(*slot) != Some(&SlotCondition::Lost)).map(|slot| {
        Warning.finding(
            "slot.lost",
            format!("the WAL that the slot {slot} needs was removed"),
            "drop the slot and reinitialize its consumer",
        )
    });
    let archiver = unarchived.iter().map(|file| {
        Warning.finding(
            "archiver.failing",
            format!("the archiver fails on {file}, so WAL accumulates"),
            "see PostgreSQL's log for the error",
        )
    });
    let commit = local_commit.iter().filter(|_| node.snapshot.settings.global.synchronous_mode != SyncMode::Off).map(|value| {
        let cause = format!("`synchronous_commit` is {value}, so commits do not wait for a standby by default");
        Warning.finding("sync.local_commit", cause, "set `synchronous_commit: on`")
    });
    let query = query_error.iter().filter(|_| node.is_running).map(|error| {
        let fix = "check `max_connections` and `postgresql.authentication.superuser`";
        Warning.finding("login.local", format!("the agent cannot open a new session on its server: {error}"), fix)
    });
    retaining.chain(lost).chain(archiver).chain(commit).chain(query).collect()
}

fn prepared_transactions(node: &Node<'_>) -> Vec<Finding> {
    let now = jiff::Timestamp::from_second(node.now).unwrap_or_default();
    let finding = |PreparedTransaction { literal, database, prepared, .. }: &PreparedTransaction| {
        let since = in_utc_with_age(*prepared, now);
        let cause = format!("the prepared transaction {literal} from {since}, keeps its locks and holds back vacuum");
        let fix = format!(
            "ask its transaction manager for the outcome, and run `COMMIT PREPARED {literal}` or `ROLLBACK PREPARED {literal}` \
             in the database {database}"
        );
        Warning.finding("transaction.prepared", cause, fix)
    };
    truncated(node.diagnosis.prepared_transactions.iter().map(finding))
}

/// Returns the findings about the archive, the WAL that this standby is missing, and the permanent logical slots.
fn wal(node: &Node<'_>) -> Vec<Finding> {
    let (wal, settings) = (node.wal, &node.snapshot.settings);
    let gap = wal.archive_gap.iter().map(|gap| {
        let cause = format!("the archive lacks WAL between {} and {}, so a restore of an older backup ends there", gap.start, gap.end);
        Critical.finding("archive.gap", cause, "take a new backup on the primary; an agent that takes the backups does that")
    });
    let pending = wal.archive_failing.then(|| {
        let cause = format!("{} WAL files from before its promotion are not archived", wal.archive_pending);
        Warning.finding("archive.pending", cause, "wait for the archiver; if it fails, make `archive_command` succeed")
    });
    let missing = wal.missing_wal.iter().map(|segment| {
        let cause = format!("it cannot catch up: neither its upstream nor the archive has the WAL file {segment}");
        let fix = format!("run `quoratectl reinit {} {}`, or set `quorate.reinit_on_missing_wal: true`", settings.scope, settings.name);
        Warning.finding(MISSING_WAL, cause, fix)
    });
    let slots = wal.logical_slots.iter().filter(|(_, condition)| condition.is_broken()).map(|(slot, condition)| {
        let what = format!("the logical slot {slot} {}", condition.description());
        let (code, action) = if *condition == SlotCondition::Missing { ("slot.missing", "create") } else { ("slot.lost", "drop") };
        if wal.is_primary {
            let fix = format!("stop the consumer, {action} the slot on the primary, and give the consumer a new copy of the data");
            Critical.finding(code, format!("{what}, so its consumer cannot continue"), fix)
        } else {
            let cause = format!("{what}, so its consumer would fail if this member took over");
            Warning.finding("slot.unusable", cause, "wait until its agent has copied the slot and its WAL; its log shows what fails")
        }
    });
    gap.chain(pending).chain(missing).chain(slots).collect()
}

pub(super) fn disk(path: &std::path::Path, used: u64, available: u64) -> Option<Finding> {
    let percent = (u128::from(available) * 100).checked_div(u128::from(used) + u128::from(available))?;
    let severity = match percent {
        0..3 => Critical,
        3..10 => Warning,
        _ => return None,
    };
    let cause = format!("the volume of {} has {} available ({percent}%)", path.display(), size(available));
    Some(severity.finding("disk.low", cause, "free some space or enlarge the volume"))
}

pub(super) fn certificate(certificate: &Certificate, scope: &str, now: i64) -> Option<Finding> {
    match &certificate.validity {
        Ok(_) => expiry(certificate, scope, now).or_else(|| unloaded(certificate)),
        Err(error) => Some(Warning.finding("certificate.unreadable", error, "restore the file, which the next start needs")),
    }
}

fn unloaded(certificate: &Certificate) -> Option<Finding> {
    certificate.in_use.as_ref()?;
    let cause = format!("{} has changed, but its previous certificate is still in use", certificate.path.display());
    Some(Warning.finding("certificate.unloaded", cause, UNLOADED_FIX))
}

/// Returns a finding if the certificate has expired or expires soon.
pub(crate) fn expiry(certificate: &Certificate, scope: &str, now: i64) -> Option<Finding> {
    let expiry = certificate.expiry(now)?;
    let severity = if expiry.has_expired { Critical } else { Warning };
    let is_renewed = Certificate { in_use: None, ..certificate.clone() }.expiry(now).is_none();
    let fix = if is_renewed { UNLOADED_FIX.to_owned() } else { certificates::renewal_instructions(Some(scope)) };
    Some(severity.finding(EXPIRY, expiry.text, fix))
}
