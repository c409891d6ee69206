//! Checks that `quoratectl` behaves like `patronictl`.
//!
//! `scripts/record-patronictl` records the output, REST requests and store writes, and describes the transcript format. Our tool runs under
//! the same name and must produce the same transcripts.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use ha_engine::decide::COMPATIBLE_VERSION;
use serde_json::Value;

use crate::console::failure::Failure;
use crate::ctl::testing::{Outcome, Tool};
use crate::format::python;

/// The Patroni version from which the transcripts were recorded.
const RECORDED_VERSION: &str = "4.1.5";

fn fixtures_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/ctl")
}

/// The initial state: keys, agents and configuration.
struct Scenario(Value);

impl Scenario {
    fn of(transcript: &Path) -> Self {
        let file = fixtures_dir().join(transcript.file_name().expect("missing file name")).with_extension("json");
        Self(serde_json::from_str(&fs::read_to_string(file).expect("cannot read the transcript's scenario")).expect("invalid JSON"))
    }

    fn keys(&self) -> Vec<(String, String)> {
        stored_values(&self.0["keys"])
    }

    /// Returns the keys that the store would hold if only the agents had changed it, in response to `requests`.
    fn keys_after_requests(&self, requests: &[String]) -> BTreeMap<String, String> {
        let was_sent = |request: &str| requests.iter().any(|sent| sent.split(" {").next() == Some(request));
        let effects = self.0["effects"].as_object().into_iter().flatten().filter(|(request, _)| was_sent(request));
        self.keys().into_iter().chain(effects.flat_map(|(_, changed)| stored_values(changed))).collect()
    }

    async fn tool(&self, answers: &[&str]) -> Tool {
        let keys = self.keys();
        let keys: Vec<(&str, &str)> = keys.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
        let mut tool = Tool::with(&keys).await.with_program_name("patronictl").answering(answers);
        for (request, script) in self.0["agents"].as_object().into_iter().flatten() {
            for response in script.as_array().into_iter().flatten() {
                let status = response[0].as_u64().and_then(|status| status.try_into().ok()).expect("invalid HTTP status");
                tool = tool.agent(request, status, response[1].as_str().expect("the body should be a string"));
            }
        }
        for (request, changed) in self.0["effects"].as_object().into_iter().flatten() {
            for (key, value) in stored_values(changed) {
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

/// Returns the keys of a JSON object, each with its value in the form in which it is stored.
fn stored_values(of: &Value) -> Vec<(String, String)> {
    let text = |value: &Value| value.as_str().map_or_else(|| python::json(value), str::to_owned);
    of.as_object().into_iter().flatten().map(|(key, value)| (key.clone(), text(value))).collect()
}

/// Replays all transcripts in the directory `subject`, and fails if any result differs.
async fn compare(subject: &str) {
    let transcripts = fs::read_dir(fixtures_dir().join(subject)).expect("cannot list the transcripts").flatten();
    let mut differences = String::new();
    for transcript in transcripts.map(|entry| entry.path()) {
        let scenario = Scenario::of(&transcript);
        for recorded in fs::read_to_string(&transcript).expect("cannot read the transcript").trim_end_matches('\n').split("\n\n") {
            let ours = replay(&scenario, recorded).await;
            if ours != recorded {
                differences.push_str(&format!("{}:\n{}\n", transcript.display(), super::render::diff::unified(recorded, &ours)));
            }
        }
    }
    assert!(differences.is_empty(), "the transcripts differ (- patronictl, + quoratectl):\n{differences}");
}

/// Runs the command of a recorded transcript, and returns the transcript of this run.
async fn replay(scenario: &Scenario, recorded: &str) -> String {
    let typed: Vec<&str> = recorded.lines().take_while(|line| line.starts_with(['$', '<'])).collect();
    let [call, answers @ ..] = typed.as_slice() else { panic!("no command in `{recorded}`") };
    let answers: Vec<&str> = answers.iter().map(|line| line.get(2..).unwrap_or_default()).collect();
    let mut tool = scenario.tool(&answers).await;
    let arguments = split_arguments(&call[1..]);
    let outcome = tool.run(&arguments.iter().map(String::as_str).collect::<Vec<_>>()).await;

    let mut lines: Vec<String> = typed.iter().copied().map(str::to_owned).collect();
    lines.extend(prefixed_lines('|', &outcome.printed));
    lines.extend(prefixed_lines('!', &outcome.failure.as_ref().and_then(Failure::report).unwrap_or_default()));
    // Patroni has no `/validate` or `/journal` endpoint, so those requests are ignored. Neither changes anything.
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
    lines.extend(requests.map(|request| format!("> {}", with_sorted_json(request))));
    lines.extend(changes(&scenario.keys_after_requests(&outcome.requests), &tool.cluster_entries()));
    lines.extend(Some(status(&outcome)).filter(|status| *status != 0).map(|status| format!("= {status}")));
    lines.join("\n")
}

fn status(outcome: &Outcome) -> u8 {
    outcome.failure.as_ref().map_or(0, Failure::exit_status)
}

fn prefixed_lines(mark: char, text: &str) -> Vec<String> {
    let text = mask_timestamps(text)
        .replace(&format!("patronictl version {COMPATIBLE_VERSION}"), &format!("patronictl version {RECORDED_VERSION}"));
    let whole = text.strip_suffix('\n').map_or_else(|| format!("{text}\\"), str::to_owned);
    if text.is_empty() { Vec::new() } else { whole.split('\n').map(|line| format!("{mark} {line}")).collect() }
}

/// Returns the transcript lines for the store changes that the tool made.
fn changes(before: &BTreeMap<String, String>, after: &BTreeMap<String, String>) -> Vec<String> {
    let names: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    let change = |name: &String| match after.get(name) {
        None => Some(format!("* {name} is gone")),
        value if value == before.get(name) => None,
        Some(value) => Some(format!("* {name} = {}", with_sorted_json(value))),
    };
    names.into_iter().filter_map(change).collect()
}

/// Reformats the JSON at the end of `text` as Python writes it, with sorted keys.
fn with_sorted_json(text: &str) -> String {
    let Some(at) = text.find('{') else { return text.to_owned() };
    let mut value: Value = serde_json::from_str(&text[at..]).expect("invalid JSON");
    value.sort_all_objects();
    format!("{}{}", &text[..at], python::json(&value))
}

/// Splits a command line at spaces, except between single quotes.
fn split_arguments(line: &str) -> Vec<String> {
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

/// Replaces the digits of every timestamp on the tests' simulated date with zeros.
fn mask_timestamps(text: &str) -> String {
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
async fn member_tables_match_patronictl() {
    compare("list").await;
}

/// Must hold: T4-1, T4-4, ctl roles, `history`, `history --group`, `history --format`, `show-config`, `show-config --group`, `dsn`
/// Must hold: `dsn --role`, `dsn --member`, `dsn --group`, `version`, `version --group`
#[tokio::test(start_paused = true)]
async fn history_show_config_dsn_and_version_match_patronictl() {
    compare("looking").await;
}

/// Must hold: `query`, `query --group`, `query --format`, `query --file`, `query --role`, `query --member`, `query --delimiter`
/// Must hold: `query --command`
#[tokio::test(start_paused = true)]
async fn query_without_connection_matches_patronictl() {
    compare("query").await;
}

/// Must hold: T1-1, T5-1, T5-2, T5-3, T5-4, ctl questions, ctl errors, `switchover`, `switchover --group`, `switchover --primary`
/// Must hold: `switchover --candidate`, `switchover --scheduled`, `switchover --force`
#[tokio::test(start_paused = true)]
async fn switchover_matches_patronictl() {
    compare("switchover").await;
}

/// Must hold: T5-2, T5-4, `failover`, `failover --group`, `failover --candidate`, `failover --force`
#[tokio::test(start_paused = true)]
async fn failover_matches_patronictl() {
    compare("failover").await;
}

/// Must hold: T6-1, T6-2, ctl times, `restart`, `restart --group`, `restart --role`, `restart --any`, `restart --scheduled`
/// Must hold: `restart --pg-version`, `restart --pending`, `restart --timeout`, `restart --force`
#[tokio::test(start_paused = true)]
async fn restart_matches_patronictl() {
    compare("restart").await;
}

/// Must hold: T1-4, ctl roles, `reload`, `reload --group`, `reload --role`, `reload --force`
#[tokio::test(start_paused = true)]
async fn reload_matches_patronictl() {
    compare("reload").await;
}

/// Must hold: T6-3, T6-4, `reinit`, `reinit --group`, `reinit --force`, `reinit --from-leader`, `reinit --wait`
#[tokio::test(start_paused = true)]
async fn reinit_matches_patronictl() {
    compare("reinit").await;
}

/// Must hold: `flush`, `flush --group`, `flush --role`, `flush --force`
#[tokio::test(start_paused = true)]
async fn flush_matches_patronictl() {
    compare("flush").await;
}

/// Must hold: T7-1, T7-2, `pause`, `pause --group`, `pause --wait`, `resume`, `resume --group`, `resume --wait`
#[tokio::test(start_paused = true)]
async fn pause_and_resume_match_patronictl() {
    compare("pause").await;
}

/// Must hold: T7-3, `remove`, `remove --format`
#[tokio::test(start_paused = true)]
async fn remove_and_its_prompts_match_patronictl() {
    compare("remove").await;
}

/// Must hold: T8-1, T8-4, T8-5, `edit-config`, `edit-config --group`, `edit-config --quiet`, `edit-config --set`, `edit-config --pg`
/// Must hold: `edit-config --apply`, `edit-config --replace`, `edit-config --force`
#[tokio::test(start_paused = true)]
async fn edit_config_matches_patronictl() {
    compare("edit-config").await;
}

/// Must hold: T7-4, `demote-cluster`, `demote-cluster --force`, `demote-cluster --host`, `demote-cluster --port`
/// Must hold: `demote-cluster --restore-command`, `demote-cluster --primary-slot-name`, `promote-cluster`, `promote-cluster --force`
#[tokio::test(start_paused = true)]
async fn demote_and_promote_cluster_match_patronictl() {
    compare("cluster-role").await;
}

/// Must hold: T1-1, ctl usage, ctl repeated
#[tokio::test(start_paused = true)]
async fn usage_errors_match_patronictl() {
    compare("usage").await;
}
