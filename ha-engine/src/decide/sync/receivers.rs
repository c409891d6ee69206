//! Detects WAL receivers that use a member's name without being that member.
//!
//! PostgreSQL identifies a synchronous standby only by its `application_name`. A backup tool, a subscription or a standby of
//! another cluster with the same name acknowledges commits in the member's place. While such a connection exists, the name is
//! removed from `/sync` and from `synchronous_standby_names`.

use std::collections::BTreeSet;

use dcs_core::keys::slot_name_from_member;
use dcs_core::model::{Member, MemberName, MemberRecord, Revision};

use super::{handoff, second_site};
use crate::decide::cycle::{Cycle, Outcome};
use crate::decide::journal::{Record, Rule};
use crate::decide::peers::{self, target};
use crate::decide::state::walsenders::{Receivers, distrust_reason};
use crate::settings::fits_application_name;
use crate::types::observation::STREAMING;
use crate::types::server::ReplicationConnection;
use crate::types::sync_names::Names;
use crate::types::sync_sample::SyncSample;

/// Finds the member names that a foreign WAL receiver uses, and reports each one once.
pub(super) fn check(c: &mut Cycle<'_>, sample: &SyncSample) -> Outcome<()> {
    find_foreign_connections(c)?;
    report_unusable_names(c);
    let known = c.view.members.iter().map(|member| &member.name).chain(&c.view.sync.record.standbys);
    let names: BTreeSet<MemberName> = known.filter(|name| *name != c.me()).cloned().collect();
    let before = std::mem::take(&mut c.state.receivers.distrusted);
    for name in names {
        let Receivers { connections, foreign, .. } = &c.state.receivers;
        let foreign_connection =
            connections_named(connections, &name).find_map(|connection| Some((connection, *foreign.get(&connection.pid)?)));
        let Some(why) = distrust_reason(sample, name.as_str()).or(foreign_connection.map(|(_, why)| why)) else { continue };
        let addresses: Vec<&str> =
            connections_named(connections, &name).map(|connection| connection.address.as_deref().unwrap_or("local")).collect();
        let addresses = addresses.join(", ");
        if !before.contains(name.as_str()) {
            let message = format!("{name} cannot be a synchronous standby: {why}");
            c.warn(format!("{message} (connected from: {addresses}). Give the other WAL receiver an application_name of its own"));
            c.note(Record::new(Rule::SyncRefused, message).fact("addresses", addresses));
        }
        c.state.receivers.distrusted.insert(name);
    }
    Ok(())
}

fn connections_named<'a>(
    connections: &'a [ReplicationConnection],
    name: &'a MemberName,
) -> impl Iterator<Item = &'a ReplicationConnection> {
    connections.iter().filter(|connection| name.same_as_standby(&connection.application_name))
}

/// Checks the slot of each connection, and polls the member for its position if the slot is inconclusive.
fn find_foreign_connections(c: &mut Cycle<'_>) -> Outcome<()> {
    let connections = c.state.receivers.connections.clone();
    let mut foreign = c.state.receivers.foreign.clone();
    foreign.retain(|pid, _| connections.iter().any(|connection| connection.pid == *pid));
    let mut unverified = Vec::new();
    for member in c.view.members.iter().filter(|member| member.name != *c.me()) {
        let slot = slot_name_from_member(member.name.as_str());
        let has_slot = |connection: &ReplicationConnection| connection.slot.as_ref() == Some(&slot);
        let slot_in_use = connections_named(&connections, &member.name).any(has_slot);
        for connection in connections_named(&connections, &member.name) {
            if !has_slot(connection) && (slot_in_use || connection.slot.is_some()) {
                foreign.insert(connection.pid, "the connection does not use the member's replication slot");
            } else if !has_slot(connection) || member.record.replication_state.as_deref() != Some(STREAMING) {
                unverified.push((member, connection));
            }
        }
    }
    // The member key is older than the sample, so it can confirm a connection but never refute one.
    unverified.retain(|(member, connection)| !foreign.contains_key(&connection.pid) && member.record.xlog_location < connection.flushed);
    let mut targets: Vec<_> = unverified.iter().filter_map(|(member, _)| target(member)).collect();
    targets.dedup();
    for report in c.poll(&targets)? {
        let Some(status) = peers::status(c, report).filter(|status| status.in_recovery) else { continue };
        let is_behind = |connection: &ReplicationConnection| !status.position.is_zero() && Some(status.position) < connection.flushed;
        for (_, connection) in unverified.iter().filter(|(member, connection)| member.name == report.name && is_behind(connection)) {
            foreign.insert(connection.pid, "the connection has acknowledged WAL that the member does not have");
        }
    }
    c.state.receivers.foreign = foreign;
    Ok(())
}

/// Reports, once each, the members whose names PostgreSQL truncates or escapes in `application_name`, so that they never match.
fn report_unusable_names(c: &mut Cycle<'_>) {
    let unusable: Names = c
        .view
        .members
        .iter()
        .map(|member| member.name.clone())
        .filter(|name| !fits_application_name(name.as_str()) && name != c.me())
        .collect();
    for name in unusable.difference(&c.state.receivers.unusable).iter() {
        let message = format!("{name} cannot be a synchronous standby: PostgreSQL needs a `name` of at most 63 printable ASCII characters");
        c.warn_status(Rule::SyncRefused, message);
    }
    c.state.receivers.unusable = unusable;
}

/// Returns the members. Every name that is distrusted or barred because of its site appears as a member tagged `nosync`.
pub(super) fn members(c: &Cycle<'_>) -> Vec<Member> {
    let distrusted = c.state.receivers.distrusted.union(&second_site::barred(c));
    let record = MemberRecord { tags: handoff::with_nosync_tags(&Default::default()), ..MemberRecord::default() };
    let barred = |name: &MemberName| Member { name: name.clone(), revision: Revision::from(0_i64), handle: None, record: record.clone() };
    c.view
        .members
        .iter()
        .filter(|member| !distrusted.contains(member.name.as_str()))
        .cloned()
        .chain(distrusted.iter().map(barred))
        .collect()
}

/// Records why members are not chosen, if their own keys do not show the reason.
pub(super) fn note_exclusions(c: &mut Cycle<'_>) {
    let known = c.view.members.iter().map(|member| &member.name).chain(&c.view.sync.record.standbys);
    let stalled: Names = known.filter(|name| c.state.stalls.bars(name.as_str())).cloned().collect();
    let Receivers { distrusted, unusable, .. } = &c.state.receivers;
    let causes = [("stalled", &stalled), ("site", &second_site::barred(c)), ("name_in_use", distrusted), ("name_unusable", unusable)];
    c.state.receivers.excluded = causes.into_iter().flat_map(|(code, names)| names.iter().map(move |name| (name.clone(), code))).collect();
}
