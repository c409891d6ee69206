//! `why`: prints the decision journals of all members, merged in time order.

use std::time::Duration;

use dcs_core::model::{ClusterView, Member};
use ha_engine::health::Level;
use ha_engine::settings::values;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::config::yaml;
use crate::console::failure::Failure;
use crate::control::journal;
use crate::ctl::context::Context;
use crate::ctl::members;
use crate::ctl::most_wal::Comparison;
use crate::ctl::options::{OptionalCluster, OutputFormat, Role, Target};
use crate::ctl::render::output::{EmptyValues, Format, Listing};
use crate::ctl::render::table::Align;
use crate::ctl::time::LocalTime;
use crate::ctl::zones;
use crate::format::journal::{Candidate, Entry, Journal};
use crate::format::python;

/// The number of entries shown without `--since` or `--limit`.
const DEFAULT_LIMIT: usize = 50;
/// A limit that exceeds the size of any member's journal.
const NO_LIMIT: usize = 1_000_000;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    cluster: OptionalCluster,
    /// Show only entries since this time: a timestamp in unambiguous format (e.g. ISO 8601), or a duration (e.g. 10min)
    #[arg(long, value_name = "TEXT")]
    since: Option<String>,
    /// Show only entries from this member. Can be specified multiple times
    #[arg(short, long, value_name = "TEXT")]
    member: Vec<String>,
    /// Show at most this many of the newest entries; 50 by default, all if --since is given
    #[arg(short = 'n', long, value_name = "INTEGER")]
    limit: Option<usize>,
    #[command(flatten)]
    format: OutputFormat,
}

/// An entry of a member's journal.
#[derive(serde::Serialize)]
struct MemberEntry {
    #[serde(skip)]
    time: Timestamp,
    #[serde(flatten)]
    entry: Entry,
    #[serde(rename = "reported_by")]
    member: String,
}

/// Prints the entries.
///
/// # Errors
///
/// Neither the store nor the local agent lists the members, or no member returns a journal.
pub(super) async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    let (target, format) = (options.cluster.target_in_configured_group(), options.format.chosen());
    let scope = context.cluster_name(&target)?;
    let since = match &options.since {
        Some(text) => Some(point_in_time(context, &target, &scope, text).await?),
        None => None,
    };
    let view = find_cluster(context, &target, &scope).await?;
    let mut selected = members::of_role(&view, Role::Any);
    selected.sort_by(|left, right| left.name.cmp(&right.name));
    if let Some(unknown) = options.member.iter().find(|name| selected.iter().all(|member| member.name != name.as_str())) {
        return Err(Failure::error(format!("{unknown} is not a member of cluster")));
    }
    selected.retain(|member| options.member.is_empty() || options.member.iter().any(|name| member.name == name.as_str()));
    let endpoint = match since {
        Some(since) => format!("journal?limit={NO_LIMIT}&since={since}"),
        None => format!("journal?limit={NO_LIMIT}"),
    };
    let responses = futures::future::join_all(selected.iter().map(|member| journal::read(&*context.agents, member, &endpoint))).await;
    let mut needs_new_leader = view.is_unlocked();
    let mut entries = Vec::new();
    let (mut responded, mut health_lines) = (0, String::new());
    for (member, response) in selected.iter().zip(responses) {
        if view.leader_name() == Some(&member.name) {
            needs_new_leader = !response.as_ref().is_ok_and(|journal| journal.health.level() != Some(Level::Failed));
        }
        match response {
            Ok(journal) => {
                responded += 1;
                health_lines.extend(health_line(member, &journal));
                entries.extend(journal.entries.into_iter().filter_map(|entry| parse_entry(member, entry)));
            }
            Err(reason) => tracing::warn!("cannot get the journal of {}: {reason}", member.name),
        }
    }
    if responded == 0 {
        return Err(Failure::error("no member returned a journal"));
    }
    if needs_new_leader && matches!(format, Format::Pretty | Format::Topology) {
        health_lines.extend(Comparison::of(&*context.agents, &scope, &view).await.advice().map(|line| line + "\n"));
    }
    // The sort is stable, so a member's entries with equal times keep their order.
    entries.sort_by_key(|item| item.time);
    let limit = options.limit.unwrap_or(if since.is_some() { NO_LIMIT } else { DEFAULT_LIMIT });
    let older = entries.len().saturating_sub(limit);
    let entries = entries.split_off(older);
    let text = match format {
        Format::Pretty | Format::Topology => pretty(&entries, older, &context.time) + &health_lines,
        Format::Json => format!("{}\n", python::json(&json!(entries))),
        Format::Yaml => format!("{}\n", yaml::block(&json!(entries))),
        Format::Tsv => table(&entries, &context.time).render(Format::Tsv, EmptyValues::Kept),
    };
    context.console.write(&text)
}

/// Parses a timestamp, or a duration before now: `10min`, `2h`, `90`.
async fn point_in_time(context: &mut Context, target: &Target, scope: &str, text: &str) -> Result<Timestamp, Failure> {
    let time = &context.time;
    if let Some(seconds) = values::int(&Value::from(text), Some("s")).and_then(|seconds| u64::try_from(seconds).ok()) {
        return time.ago(Duration::from_secs(seconds)).ok_or_else(|| Failure::error(format!("{text} ago is out of range for --since")));
    }
    let text = zones::with_offset(context, find_cluster(context, target, scope), text).await?;
    let at = time.scheduled(&text)?.ok_or_else(|| Failure::error("--since needs a timestamp or a duration (e.g. 10min)"))?;
    context.console.note_on_stderr(&format!("Showing the entries since {}", time.describe(at.instant())));
    Ok(at.instant())
}

/// Reads the cluster from the store. If that fails, returns a view with only the members that the local agent last saw.
async fn find_cluster(context: &Context, target: &Target, scope: &str) -> Result<ClusterView, Failure> {
    let failure = match context.view(target).await {
        Ok(view) => return Ok(view),
        Err(failure) => failure,
    };
    if target.group.is_some() {
        return Err(failure);
    }
    let Some((own_name, members)) = journal::members_of_own_agent(&*context.agents, scope).await else { return Err(failure) };
    tracing::warn!("{failure}; asking the members that {own_name} knows");
    Ok(ClusterView { members, ..ClusterView::default() })
}

/// Returns a line with the member's current health, or `None` if it is healthy.
fn health_line(member: &Member, journal: &Journal) -> Option<String> {
    let (status, evidence) = journal.health.problem()?;
    Some(format!("Health of {} now: {status} ({evidence})\n", member.name))
}

fn parse_entry(member: &Member, entry: Entry) -> Option<MemberEntry> {
    Some(MemberEntry { time: entry.time.parse().ok()?, member: member.name.to_string(), entry })
}

impl MemberEntry {
    fn local_time(&self, time: &LocalTime) -> String {
        time.millis(self.time)
    }

    fn facts(&self) -> String {
        self.entry.facts.iter().map(|(name, value)| format!("{name}={}", python::text(value))).collect::<Vec<_>>().join(", ")
    }

    fn candidates(&self) -> Vec<String> {
        self.entry.candidates.iter().map(candidate).collect()
    }

    /// Formats the repeat count, or returns an empty string if the entry occurred once.
    fn repeated(&self, time: &LocalTime) -> String {
        let count = self.entry.count;
        let last = self.entry.last_time.parse().ok();
        match last.filter(|_| count > 1) {
            Some(last) => format!(" ({count} times, the last at {})", time.millis(last)),
            None => String::new(),
        }
    }
}

fn candidate(candidate: &Candidate) -> String {
    let position = candidate.position.as_ref().map(|position| format!("at {position}"));
    let timeline = candidate.timeline.map(|timeline| format!("timeline {timeline}"));
    let details: Vec<String> = position.into_iter().chain(timeline).collect();
    let details = if details.is_empty() { String::new() } else { format!(" ({})", details.join(", ")) };
    format!("{}: {}{details}", candidate.member, candidate.reason)
}

fn pretty(entries: &[MemberEntry], older: usize, time: &LocalTime) -> String {
    let width = entries.iter().map(|item| item.member.chars().count()).max().unwrap_or_default();
    let mut lines = Vec::new();
    if older > 0 {
        lines.push(format!("({older} older entries; --since or --limit shows them)"));
    }
    for item in entries {
        let prefix = format!("{}  {:width$}  ", item.local_time(time), item.member);
        let indent = " ".repeat(prefix.chars().count());
        lines.push(format!("{prefix}{}{}", item.entry.what, item.repeated(time)));
        lines.extend(item.candidates().into_iter().map(|candidate| format!("{indent}- {candidate}")));
        let facts = Some(item.facts()).filter(|facts| !facts.is_empty()).map_or_else(String::new, |facts| format!(": {facts}"));
        lines.push(format!("{indent}{}{facts}", item.entry.rule));
    }
    lines.iter().map(|line| format!("{line}\n")).collect()
}

fn table(entries: &[MemberEntry], time: &LocalTime) -> Listing {
    let headings = ["Time", "Member", "Rule", "Outcome", "Count", "What", "Candidates", "Facts"];
    let row = |item: &MemberEntry| {
        vec![
            json!(item.local_time(time)),
            json!(item.member),
            json!(item.entry.rule),
            json!(item.entry.outcome),
            json!(item.entry.count),
            json!(item.entry.what.replace(['\t', '\n'], " ")),
            json!(item.candidates().join("; ").replace(['\t', '\n'], " ")),
            json!(item.facts().replace(['\t', '\n'], " ")),
        ]
    };
    Listing {
        title: String::new(),
        columns: headings.into_iter().map(|heading| (heading.into(), Align::Left)).collect(),
        rows: entries.iter().map(row).collect(),
    }
}
