//! The member table: printed by `list` and `topology`, and before and after most actions.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use super::output::{EmptyValues, Format, Listing};
use super::table::Align;
use super::topology;
use crate::config::yaml;
use crate::ctl::groups::{Groups, Part};
use crate::format::cluster::OrUnknown::{Known, Unknown};
use crate::format::cluster::{Cluster, ListedMember, Modes, OrUnknown, ScheduledSwitchover};
use crate::format::python;
use crate::format::status::Change;

/// PostgreSQL's default port, which the table normally omits.
const DEFAULT_PORT: u16 = 5432;
/// The maximum length of a pending parameter change in a drawn table. A longer one is shown without its values.
const MAX_CHANGE_LENGTH: usize = 50;

/// The display options of the member table.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shown<'a> {
    /// The cluster's name.
    pub name: &'a str,
    /// Whether restarts and tags are shown even if there are none.
    pub extended: bool,
    /// The output format.
    pub format: Format,
    /// Limits the table to the members of this site.
    pub site: Option<&'a str>,
}

/// A column of the member table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Field {
    Cluster,
    Site,
    Group,
    Member,
    Host,
    Role,
    State,
    Timeline,
    ReceiveLsn,
    ReceiveLag,
    ReplayLsn,
    ReplayLag,
    PendingRestart,
    PendingRestartReason,
    ScheduledRestart,
    Tags,
}

impl Field {
    fn heading(self, format: Format) -> (&'static str, Align) {
        match self {
            Self::Cluster => ("Cluster", Align::Left),
            Self::Site => ("Site", Align::Left),
            Self::Group => ("Group", Align::Right),
            Self::Member => ("Member", Align::Left),
            Self::Host => ("Host", Align::Left),
            Self::Role => ("Role", Align::Left),
            Self::State => ("State", Align::Left),
            Self::Timeline => ("TL", Align::Right),
            Self::ReceiveLsn => ("Receive LSN", Align::Right),
            Self::ReplayLsn => ("Replay LSN", Align::Right),
            Self::ReceiveLag | Self::ReplayLag if format.is_drawn() => ("Lag", Align::Right),
            Self::ReceiveLag => ("Receive Lag", Align::Right),
            Self::ReplayLag => ("Replay Lag", Align::Right),
            Self::PendingRestart => ("Pending restart", Align::Left),
            Self::PendingRestartReason => ("Pending restart reason", Align::Left),
            Self::ScheduledRestart => ("Scheduled restart", Align::Left),
            Self::Tags => ("Tags", Align::Left),
        }
    }

    /// Whether `member` has a value for this column. Always true for a column that is not optional.
    fn is_set_for(self, member: &ListedMember) -> bool {
        let has_entries = |map: &Option<Map<String, Value>>| map.as_ref().is_some_and(|map| !map.is_empty());
        let published = &member.published;
        match self {
            Self::PendingRestart => published.pending_restart == Some(true),
            Self::PendingRestartReason => !published.pending_restart_reason.is_empty(),
            Self::ScheduledRestart => has_entries(&published.scheduled_restart),
            Self::Tags => has_entries(&published.tags),
            _ => true,
        }
    }
}

/// Renders the member table of one cluster, including its footer.
pub(crate) fn render(groups: &Groups, shown: Shown<'_>) -> String {
    let mut summaries =
        Vec::from_iter(groups.views.iter().map(|(group, view)| (*group, Cluster::of(view, Modes::of_view(view, Modes::default())))));
    for (_, summary) in &mut summaries {
        summary.members.retain(|member| shown.site.is_none() || member.published.site.as_deref() == shown.site);
    }
    let sites: BTreeSet<_> = groups.views.values().flat_map(|view| &view.members).map(|member| member.record.site()).collect();
    let all_members: Vec<&ListedMember> = summaries.iter().flat_map(|(_, summary)| &summary.members).collect();
    let fields = fields(&all_members, groups.part, shown, sites.len() > 1);
    let with_port = needs_ports(&all_members);
    let mut rows = Vec::new();
    for (group, summary) in &summaries {
        let members = match shown.format {
            Format::Topology => topology::arrange(summary.members.clone()),
            _ => summary.members.clone(),
        };
        for member in &members {
            rows.push(fields.iter().map(|field| cell(*field, *group, member, shown, with_port)).collect());
        }
    }
    let listing = Listing {
        title: title(groups, shown),
        columns: fields.iter().map(|field| field.heading(shown.format)).map(|(heading, align)| (heading.into(), align)).collect(),
        rows,
    };
    let mut text = listing.render(shown.format, EmptyValues::LeftOut);
    if shown.format.is_drawn() {
        for (group, summary) in &summaries {
            let footer = footer(summary.pause, summary.scheduled_switchover.as_ref());
            if groups.part == Part::AllGroups && !footer.is_empty() {
                text.push_str(&format!("Citus group: {group}\n"));
            }
            text.push_str(&footer);
        }
    }
    text
}

fn fields(all_members: &[&ListedMember], part: Part, shown: Shown<'_>, sites_differ: bool) -> Vec<Field> {
    use Field::*;
    let mut fields = Vec::new();
    if !shown.format.is_drawn() {
        fields.push(Cluster);
    }
    if sites_differ {
        fields.push(Site);
    }
    // A drawn table of a single group shows the group in its title instead.
    if part == Part::AllGroups || (part != Part::Whole && !shown.format.is_drawn()) {
        fields.push(Group);
    }
    fields.extend([Member, Host, Role, State, Timeline, ReceiveLsn, ReceiveLag, ReplayLsn, ReplayLag]);
    for field in [PendingRestart, PendingRestartReason, ScheduledRestart, Tags] {
        let known_hosts = || all_members.iter().filter(|member| member.address().is_some());
        if shown.extended || known_hosts().any(|member| field.is_set_for(member)) {
            fields.push(field);
        }
    }
    fields
}

/// Whether to show ports: a member has a non-default one, or two members share a host.
fn needs_ports(all_members: &[&ListedMember]) -> bool {
    let mut hosts = BTreeSet::new();
    let mut addresses = all_members.iter().filter_map(|member| member.address());
    addresses.any(|(host, port)| port != DEFAULT_PORT || !hosts.insert(host))
}

fn cell(field: Field, group: u32, member: &ListedMember, shown: Shown<'_>, with_port: bool) -> Value {
    let (positions, published) = (Positions::of(member), &member.published);
    match field {
        Field::Cluster => json!(shown.name),
        Field::Site => json!(published.site.as_deref().unwrap_or_default()),
        Field::Group => json!(group),
        Field::Member => json!(member.name),
        Field::Host => match member.address() {
            Some((host, port)) if with_port => json!(format!("{host}:{port}")),
            Some((host, _)) => json!(host),
            None => json!(""),
        },
        Field::Role => json!(role(member.role)),
        Field::State => json!(member.state),
        Field::Timeline => published.timeline.map_or_else(|| json!(""), Value::from),
        Field::ReceiveLsn => positions.receive.0,
        Field::ReceiveLag => positions.receive.1,
        Field::ReplayLsn => positions.replay.0,
        Field::ReplayLag => positions.replay.1,
        Field::PendingRestart => json!(if field.is_set_for(member) { "*" } else { "" }),
        Field::PendingRestartReason => json!(changes(member, shown.format)),
        Field::ScheduledRestart => json!(published.scheduled_restart.as_ref().map(scheduled_restart).unwrap_or_default()),
        Field::Tags => published.tags.as_ref().map_or_else(|| json!(""), |all| tags(all, shown.format)),
    }
}

/// The LSN and lag cells, for the received and the replayed position.
struct Positions {
    receive: (Value, Value),
    replay: (Value, Value),
}

impl Positions {
    fn of(member: &ListedMember) -> Self {
        let empty = || (json!(""), json!(""));
        let Some(known) = &member.positions else { return Self { receive: empty(), replay: empty() } };
        let cells = |lsn: &OrUnknown<String>, lag: &OrUnknown<u64>| match lag {
            Known(lag) => (json!(lsn), json!(megabytes(*lag))),
            Unknown => (json!(lsn), json!("")),
        };
        let (receive, replay) = (cells(&known.receive_lsn, &known.receive_lag), cells(&known.replay_lsn, &known.replay_lag));
        // Old versions of Patroni publish a single position: the received one while they stream, and otherwise the replayed one.
        match (&known.receive_lsn, &known.replay_lsn) {
            (Unknown, Unknown) if member.state == "streaming" => Self { receive: cells(&known.lsn, &known.lag), replay },
            (Unknown, Unknown) => Self { receive, replay: cells(&known.lsn, &known.lag) },
            _ => Self { receive, replay },
        }
    }
}

/// Converts bytes to megabytes, rounding half to even.
fn megabytes(bytes: u64) -> u64 {
    const MEGABYTE: u64 = 1024 * 1024;
    let (whole, rest) = (bytes / MEGABYTE, bytes % MEGABYTE);
    match rest.cmp(&(MEGABYTE / 2)) {
        std::cmp::Ordering::Less => whole,
        std::cmp::Ordering::Equal => whole + whole % 2,
        std::cmp::Ordering::Greater => whole + 1,
    }
}

fn changes(member: &ListedMember, format: Format) -> String {
    let line = |(name, change): (&String, &Change)| {
        let text = format!("{name}: {}->{}", python::text(&change.old_value), python::text(&change.new_value));
        let too_long = format.is_drawn() && text.chars().count() > MAX_CHANGE_LENGTH;
        if too_long { format!("{name}: [hidden - too long]") } else { text }
    };
    member.published.pending_restart_reason.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// Formats a role for display: `sync_standby` becomes `Sync Standby`.
fn role(name: &str) -> String {
    let capitalize = |part: &str| {
        let mut part = part.to_owned();
        if let Some(first) = part.get_mut(..1) {
            first.make_ascii_uppercase();
        }
        part
    };
    name.split('_').map(capitalize).collect::<Vec<_>>().join(" ")
}

fn scheduled_restart(restart: &Map<String, Value>) -> String {
    let text = |name: &str| restart.get(name).map(python::text);
    let schedule = text("schedule").unwrap_or_default();
    match text("postgres_version") {
        Some(version) => format!("{schedule} if version < {version}"),
        None => schedule,
    }
}

fn tags(tags: &Map<String, Value>, format: Format) -> Value {
    if tags.is_empty() {
        return json!("");
    }
    let tags = Value::Object(tags.clone());
    match format {
        Format::Json | Format::Yaml => tags,
        Format::Pretty => json!(yaml::block(&tags).trim()),
        Format::Topology | Format::Tsv => json!(yaml::flow(&tags).trim()),
    }
}

fn title(groups: &Groups, shown: Shown<'_>) -> String {
    let view = groups.first();
    let id = match view.initialize.as_deref() {
        None => "uninitialized",
        Some("") => "initializing",
        Some(id) => id,
    };
    match groups.part {
        Part::Group(group) => format!(" Citus cluster: {} (group: {group}, {id}) ", shown.name),
        Part::AllGroups => format!(" Citus cluster: {} ", shown.name),
        Part::Whole => format!(" Cluster: {} ({id}) ", shown.name),
    }
}

fn footer(paused: bool, switchover: Option<&ScheduledSwitchover>) -> String {
    let mut text = String::new();
    if paused {
        text.push_str(" Maintenance mode: on\n");
    }
    if let Some(switchover) = switchover {
        text.push_str(&format!(" Switchover scheduled at: {}\n", switchover.at));
        for (label, name) in [("from", &switchover.from), ("to", &switchover.to)] {
            if let Some(name) = name {
                text.push_str(&format!("{label:>24}: {name}\n"));
            }
        }
    }
    text
}

#[cfg(test)]
mod tests;
