//! `why`: prints the decision journals of all members, merged in time order.

use std::time::Duration;

use dcs_core::model::{ClusterView, Member};
use ha_engine::settings::values;
use jiff::Timestamp;
use serde_json::{Map, Value, json};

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
struct MemberEntry {
    time: Timestamp,
    member: String,
    entry: Map<String, Value>,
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
            needs_new_leader = !response.as_ref().is_ok_and(|journal| journal["health"]["status"] != "failed");
        }
        match response {
            Ok(journal) => {
                responded += 1;
                health_lines.extend(health_line(member, &journal));
                entries.extend(journal["entries"].as_array().into_iter().flatten().filter_map(|entry| parse_entry(member, entry)));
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
        Format::Json => format!("{}\n", python::json(&data(&entries))),
        Format::Yaml => format!("{}\n", yaml::block(&data(&entries))),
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
fn health_line(member: &Member, journal: &Value) -> Option<String> {
    let status = journal["health"]["status"].as_str().filter(|status| *status != "healthy")?;
    let evidence: Vec<&str> = journal["health"]["evidence"].as_array()?.iter().filter_map(Value::as_str).collect();
    Some(format!("Health of {} now: {status} ({})\n", member.name, evidence.join("; ")))
}

fn parse_entry(member: &Member, entry: &Value) -> Option<MemberEntry> {
    let entry = entry.as_object()?.clone();
    let time = text(&entry, "time").parse().ok()?;
    Some(MemberEntry { time, member: member.name.to_string(), entry })
}

fn text<'a>(entry: &'a Map<String, Value>, key: &str) -> &'a str {
    entry.get(key).and_then(Value::as_str).unwrap_or_default()
}

impl MemberEntry {
    fn local_time(&self, time: &LocalTime) -> String {
        time.millis(self.time)
    }

    fn facts(&self) -> String {
        let facts = self.entry.get("facts").and_then(Value::as_object).into_iter().flatten();
        facts.map(|(name, value)| format!("{name}={}", python::text(value))).collect::<Vec<_>>().join(", ")
    }

    fn candidates(&self) -> Vec<String> {
        let candidates = self.entry.get("candidates").and_then(Value::as_array).into_iter().flatten();
        candidates.filter_map(Value::as_object).map(candidate).collect()
    }

    /// Formats the repeat count, or returns an empty string if the entry occurred once.
    fn repeated(&self, time: &LocalTime) -> String {
        let count = self.entry.get("count").and_then(Value::as_u64).unwrap_or(1);
        let last = text(&self.entry, "last_time").parse().ok();
        match last.filter(|_| count > 1) {
            Some(last) => format!(" ({count} times, the last at {})", time.millis(last)),
            None => String::new(),
        }
    }
}

fn candidate(candidate: &Map<String, Value>) -> String {
    let position = candidate.get("position").map(|position| format!("at {}", python::text(position)));
    let timeline = candidate.get("timeline").map(|timeline| format!("timeline {}", python::text(timeline)));
    let details: Vec<String> = position.into_iter().chain(timeline).collect();
    let details = if details.is_empty() { String::new() } else { format!(" ({})", details.join(", ")) };
    format!("{}: {}{details}", text(candidate, "member"), text(candidate, "reason"))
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
        lines.push(format!("{prefix}{}{}", text(&item.entry, "what"), item.repeated(time)));
        lines.extend(item.candidates().into_iter().map(|candidate| format!("{indent}- {candidate}")));
        let facts = Some(item.facts()).filter(|facts| !facts.is_empty()).map_or_else(String::new, |facts| format!(": {facts}"));
        lines.push(format!("{indent}{}{facts}", text(&item.entry, "rule")));
    }
    lines.iter().map(|line| format!("{line}\n")).collect()
}

fn data(entries: &[MemberEntry]) -> Value {
    let with_member = |item: &MemberEntry| {
        let mut entry = item.entry.clone();
        entry.insert("reported_by".to_owned(), item.member.clone().into());
        Value::Object(entry)
    };
    Value::Array(entries.iter().map(with_member).collect())
}

fn table(entries: &[MemberEntry], time: &LocalTime) -> Listing {
    let headings = ["Time", "Member", "Rule", "Outcome", "Count", "What", "Candidates", "Facts"];
    let row = |item: &MemberEntry| {
        vec![
            json!(item.local_time(time)),
            json!(item.member),
            json!(text(&item.entry, "rule")),
            json!(text(&item.entry, "outcome")),
            item.entry.get("count").cloned().unwrap_or_default(),
            json!(text(&item.entry, "what").replace(['\t', '\n'], " ")),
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
