//! Checks that `quoratectl` behaves like `patronictl`.
//!
//! `scripts/record-patronictl` records the output, REST requests and store writes, and describes the transcript format. Our tool runs under
//! the same name and must produce the same transcripts.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use ha_engine::decide::member::COMPATIBLE_VERSION;
use serde_json::Value;

use crate::console::failure::Failure;
use crate::ctl::testing::{Outcome, Tool};
use crate::format::python;

/// The version that was recorded.
const RECORDED_VERSION: &str = "4.1.5";

fn home() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/ctl")
}

/// The initial state: keys, agents and configuration.
struct Situation(Value);

impl Situation {
    fn of(transcript: &Path) -> Self {
        let file = home().join(transcript.file_name().expect("a file")).with_extension("json");
        Self(serde_json::from_str(&fs::read_to_string(file).expect("a situation of this name")).expect("JSON"))
    }

    fn keys(&self) -> Vec<(String, String)> {
        texts(&self.0["keys"])
    }

    /// The store as it would be if only the agents had changed it, in response to these requests.
    fn without_the_tool(&self, requests: &[String]) -> BTreeMap<String, String> {
        let asked = |request: &str| requests.iter().any(|asked| asked.split(" {").next() == Some(request));
        let effects = self.0["effects"].as_object().into_iter().flatten().filter(|(request, _)| asked(request));
        self.keys().into_iter().chain(effects.flat_map(|(_, changed)| texts(changed))).collect()
    }

    async fn tool(&self, answers: &[&str]) -> Tool {
        let keys = self.keys();
        let keys: Vec<(&str, &str)> = keys.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
        let mut tool = Tool::with(&keys).await.called("patronictl").answering(answers);
        for (request, script) in self.0["agents"].as_object().into_iter().flatten() {
            for answer in script.as_array().into_iter().flatten() {
                let status = answer[0].as_u64().and_then(|status| status.try_into().ok()).expect("a status");
                tool = tool.agent(request, status, answer[1].as_str().expect("a text"));
            }
        }
        for (request, changed) in self.0["effects"].as_object().into_iter().flatten() {
            for (key, value) in texts(changed) {
                tool = tool.effect(request, &key, &value);
            }
        }
        let configuration = &self.0["configuration"];
        tool.settings.scope = configuration["scope"].as_str().map(str::to_owned);
        tool.settings.citus = configuration["citus"].is_object();
        tool.settings.citus_group = configuration["citus"]["group"].as_u64().and_then(|group| group.try_into().ok());
        tool
    }
}

/// Keys with their values as they are stored.
fn texts(of: &Value) -> Vec<(String, String)> {
    let text = |value: &Value| value.as_str().map_or_else(|| python::json(value), str::to_owned);
    of.as_object().into_iter().flatten().map(|(key, value)| (key.clone(), text(value))).collect()
}

/// Replays all transcripts of a subject.
async fn compare(subject: &str) {
    let transcripts = fs::read_dir(home().join(subject)).expect("a subject").flatten();
    let mut differences = String::new();
    for transcript in transcripts.map(|entry| entry.path()) {
        let situation = Situation::of(&transcript);
        for recorded in fs::read_to_string(&transcript).expect("text").trim_end_matches('\n').split("\n\n") {
            let ours = converse(&situation, recorded).await;
            if ours != recorded {
                differences.push_str(&format!("{}:\n{}\n", transcript.display(), super::render::diff::unified(recorded, &ours)));
            }
        }
    }
    assert!(differences.is_empty(), "- is Patroni's, + is ours\n{differences}");
}

/// Runs the recorded command and records the result.
async fn converse(situation: &Situation, recorded: &str) -> String {
    let typed: Vec<&str> = recorded.lines().take_while(|line| line.starts_with(['$', '<'])).collect();
    let [call, answers @ ..] = typed.as_slice() else { panic!("no command in `{recorded}`") };
    let answers: Vec<&str> = answers.iter().map(|line| line.get(2..).unwrap_or_default()).collect();
    let mut tool = situation.tool(&answers).await;
    let arguments = words(&call[1..]);
    let outcome = tool.run(&arguments.iter().map(String::as_str).collect::<Vec<_>>()).await;

    let mut lines: Vec<String> = typed.iter().copied().map(str::to_owned).collect();
    lines.extend(marked('|', &outcome.printed));
    lines.extend(marked('!', &outcome.failure.as_ref().and_then(Failure::report).unwrap_or_default()));
    // Patroni has no trial of a configuration and no journal. Neither request changes anything.
    let requests = outcome.requests.iter().filter(|request| !request.contains("/validate {") && !request.ends_with("/journal"));
    // `reinit --wait` reads the status before its request, to recognize the former server. Patroni only reads it afterwards.
    let mut requests = Vec::from_iter(requests);
    if call.contains("reinit") {
        requests.sort_by_key(|request| request.starts_with("GET"));
    }
    // `failover` first reads the standbys' positions.
    if call.contains("failover") {
        requests.retain(|request| !request.starts_with("GET"));
    }
    let requests = requests.into_iter();
    lines.extend(requests.map(|request| format!("> {}", sorted(request))));
    lines.extend(changes(&situation.without_the_tool(&outcome.requests), &tool.everything_about_the_cluster()));
    lines.extend(Some(status(&outcome)).filter(|status| *status != 0).map(|status| format!("= {status}")));
    lines.join("\n")
}

fn status(outcome: &Outcome) -> u8 {
    outcome.failure.as_ref().map_or(0, Failure::exit_status)
}

fn marked(mark: char, text: &str) -> Vec<String> {
    let text =
        without_today(text).replace(&format!("patronictl version {COMPATIBLE_VERSION}"), &format!("patronictl version {RECORDED_VERSION}"));
    let whole = text.strip_suffix('\n').map_or_else(|| format!("{text}\\"), str::to_owned);
    if text.is_empty() { Vec::new() } else { whole.split('\n').map(|line| format!("{mark} {line}")).collect() }
}

/// The store changes that the tool made.
fn changes(before: &BTreeMap<String, String>, after: &BTreeMap<String, String>) -> Vec<String> {
    let names: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    let change = |name: &String| match after.get(name) {
        None => Some(format!("* {name} is gone")),
        value if value == before.get(name) => None,
        Some(value) => Some(format!("* {name} = {}", sorted(value))),
    };
    names.into_iter().filter_map(change).collect()
}

/// The JSON at the end of the text as Python writes it, its keys sorted.
fn sorted(text: &str) -> String {
    let Some(at) = text.find('{') else { return text.to_owned() };
    let mut value: Value = serde_json::from_str(&text[at..]).expect("JSON");
    value.sort_all_objects();
    format!("{}{}", &text[..at], python::json(&value))
}

/// Splits at blanks, except between single quotes.
fn words(line: &str) -> Vec<String> {
    let (mut words, mut word, mut quoted) = (Vec::new(), None::<String>, false);
    for character in line.chars() {
        match character {
            '\'' => {
                quoted = !quoted;
                word.get_or_insert_default();
            }
            ' ' if !quoted => words.extend(word.take()),
            other => word.get_or_insert_default().push(other),
        }
    }
    words.extend(word);
    words
}

/// Replaces the times of the day on which the tests play by zeros.
fn without_today(text: &str) -> String {
    const TODAY: &str = "2030-01-01";
    let mut parts = text.split(TODAY);
    let mut masked = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let time = part.find(|next: char| !next.is_ascii_digit() && !matches!(next, ' ' | 'T' | ':' | '.')).unwrap_or(part.len());
        let (time, rest) = part.split_at(time);
        masked.push_str("0000-00-00");
        masked.push_str(&time.replace(|digit: char| digit.is_ascii_digit(), "0"));
        masked.push_str(rest);
    }
    masked
}

/// Must hold: T1-1, T2-1, T2-2, T3-1, T3-2, T3-3, T3-4, T3-5, ctl Citus, ctl times, ctl repeated, `list`, `list --group`
/// Must hold: `list --extended`, `list --timestamp`, `list --format`, `topology`, `topology --group`
#[tokio::test(start_paused = true)]
async fn member_tables_are_patronis() {
    compare("list").await;
}

/// Must hold: T4-1, T4-4, ctl roles, `history`, `history --group`, `history --format`, `show-config`, `show-config --group`, `dsn`
/// Must hold: `dsn --role`, `dsn --member`, `dsn --group`, `version`, `version --group`
#[tokio::test(start_paused = true)]
async fn history_settings_addresses_and_versions_are_shown_as_patroni_shows_them() {
    compare("looking").await;
}

/// Must hold: `query`, `query --group`, `query --format`, `query --file`, `query --role`, `query --member`, `query --delimiter`
/// Must hold: `query --command`
#[tokio::test(start_paused = true)]
async fn a_query_that_nobody_can_answer_is_told_as_patroni_tells_it() {
    compare("query").await;
}

/// Must hold: T1-1, T5-1, T5-2, T5-3, T5-4, ctl questions, ctl errors, `switchover`, `switchover --group`, `switchover --primary`
/// Must hold: `switchover --candidate`, `switchover --scheduled`, `switchover --force`
#[tokio::test(start_paused = true)]
async fn a_switchover_is_asked_for_and_refused_as_in_patroni() {
    compare("switchover").await;
}

/// Must hold: T5-2, T5-4, `failover`, `failover --group`, `failover --candidate`, `failover --force`
#[tokio::test(start_paused = true)]
async fn a_failover_is_asked_for_and_refused_as_in_patroni() {
    compare("failover").await;
}

/// Must hold: T6-1, T6-2, ctl times, `restart`, `restart --group`, `restart --role`, `restart --any`, `restart --scheduled`
/// Must hold: `restart --pg-version`, `restart --pending`, `restart --timeout`, `restart --force`
#[tokio::test(start_paused = true)]
async fn restarts_are_asked_for_planned_and_refused_as_in_patroni() {
    compare("restart").await;
}

/// Must hold: T1-4, ctl roles, `reload`, `reload --group`, `reload --role`, `reload --force`
#[tokio::test(start_paused = true)]
async fn reloads_are_told_as_in_patroni() {
    compare("reload").await;
}

/// Must hold: T6-3, T6-4, `reinit`, `reinit --group`, `reinit --force`, `reinit --from-leader`, `reinit --wait`
#[tokio::test(start_paused = true)]
async fn new_copies_are_asked_for_and_awaited_as_in_patroni() {
    compare("reinit").await;
}

/// Must hold: `flush`, `flush --group`, `flush --role`, `flush --force`
#[tokio::test(start_paused = true)]
async fn plans_are_dropped_as_in_patroni() {
    compare("flush").await;
}

/// Must hold: T7-1, T7-2, `pause`, `pause --group`, `pause --wait`, `resume`, `resume --group`, `resume --wait`
#[tokio::test(start_paused = true)]
async fn maintenance_mode_begins_and_ends_as_in_patroni() {
    compare("pause").await;
}

/// Must hold: T7-3, `remove`, `remove --format`
#[tokio::test(start_paused = true)]
async fn a_cluster_is_removed_after_patronis_questions_only() {
    compare("remove").await;
}

/// Must hold: T8-1, T8-4, T8-5, `edit-config`, `edit-config --group`, `edit-config --quiet`, `edit-config --set`, `edit-config --pg`
/// Must hold: `edit-config --apply`, `edit-config --replace`, `edit-config --force`
#[tokio::test(start_paused = true)]
async fn the_configuration_is_changed_as_in_patroni() {
    compare("edit-config").await;
}

/// Must hold: T7-4, `demote-cluster`, `demote-cluster --force`, `demote-cluster --host`, `demote-cluster --port`
/// Must hold: `demote-cluster --restore-command`, `demote-cluster --primary-slot-name`, `promote-cluster`, `promote-cluster --force`
#[tokio::test(start_paused = true)]
async fn a_cluster_is_demoted_and_promoted_as_in_patroni() {
    compare("cluster-role").await;
}

/// Must hold: T1-1, ctl usage, ctl repeated
#[tokio::test(start_paused = true)]
async fn wrong_usage_is_told_in_patronis_words() {
    compare("usage").await;
}
