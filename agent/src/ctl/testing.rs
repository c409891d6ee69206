//! Test support: runs `quoratectl` on an in-memory store, with scripted user input, agents and databases.

use std::collections::{BTreeMap, VecDeque};
use std::ffi::OsString;
use std::io::{self, Write};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::adapter::KeyValueDcs;
use dcs_core::codec::{RawValue, decode_view};
use dcs_core::fault::{Connection, FaultyStore, Plan};
use dcs_core::keys::{ClusterPath, Key};
use dcs_core::memory::Server;
use dcs_core::model::{ClusterView, MemberName, Revision};
use dcs_core::{Dcs, Deadline, Expect, KeyValueStore, Timing, TokioClock};
use ha_engine::postgres::user_query::{Login, Refusal};
use http::Method;
use jiff::tz::{Offset, TimeZone};
use serde_json::Value;

use super::arguments::Request;
use super::context::{Context, Stores};
use super::databases::{self, Databases, Question};
use super::editor::Programs;
use super::time::LocalTime;
use crate::console::failure::Failure;
use crate::console::prompt::{Answers, Console};
use crate::control::Client;
use crate::control::agents::{Agents, Answer, Unreachable};
use crate::control::settings::Settings;

/// Returns the view of a cluster whose store holds `keys`, which are relative to the cluster's path.
pub(crate) fn view(keys: &[(&str, &str)]) -> ClusterView {
    let revision = Revision::new("1");
    decode_view(keys.iter().map(|(key, value)| {
        let key = Key::parse(key).expect("a key of the cluster");
        (key, RawValue { bytes: value.as_bytes(), revision: &revision, handle: None })
    }))
}

/// A leader and two standbys with agents at `http://<name>:8008`.
pub(crate) const DEMO: [(&str, &str); 6] = [
    ("initialize", "7710433467121207389"),
    ("leader", "pg0"),
    ("status", r#"{"optime":67171424}"#),
    (
        "members/pg0",
        r#"{"conn_url":"postgres://10.0.0.1:5432/postgres","api_url":"http://pg0:8008/patroni","state":"running",
            "role":"primary","version":"4.1.4","xlog_location":67171424,"timeline":1}"#,
    ),
    (
        "members/pg1",
        r#"{"conn_url":"postgres://10.0.0.2:5432/postgres","api_url":"http://pg1:8008/patroni","state":"running",
            "role":"replica","version":"4.1.4","xlog_location":67171424,"receive_lsn":67171424,"replay_lsn":67171424,
            "replication_state":"streaming","timeline":1}"#,
    ),
    (
        "members/pg2",
        r#"{"conn_url":"postgres://10.0.0.3:5432/postgres","api_url":"http://pg2:8008/patroni","state":"running",
            "role":"replica","version":"4.1.4","xlog_location":67171424,"receive_lsn":67171424,"replay_lsn":67171424,
            "replication_state":"streaming","timeline":1,"tags":{"nofailover":true}}"#,
    ),
];

/// A test fixture: `quoratectl` with its store, user input, agents and databases.
pub(crate) struct Tool {
    pub(crate) settings: Settings,
    pub(super) programs: Programs,
    name: &'static str,
    server: Arc<Server>,
    answers: Vec<Step>,
    agents: ScriptedAgents,
    databases: ScriptedDatabases,
    printed: Captured,
    #[cfg(feature = "raft")]
    pub(crate) raft: Result<dcs_raft::Config, String>,
}

/// The result of a command.
#[derive(Debug)]
pub(crate) struct Outcome {
    /// The standard output.
    pub(crate) printed: String,
    /// The failure, if the command failed.
    pub(crate) failure: Option<Failure>,
    /// The requests sent to agents, each with its body.
    pub(crate) requests: Vec<String>,
}

impl Outcome {
    /// Returns the standard output, followed by the standard error and the exit status.
    pub(crate) fn transcript(&self) -> String {
        let report = self.failure.as_ref().and_then(Failure::report).unwrap_or_default();
        let status = self.failure.as_ref().map_or(0, Failure::exit_status);
        format!("{}\n--- stderr\n{report}--- exit {status}\n", self.printed)
    }

    /// Returns the failure's message, or an empty string.
    pub(crate) fn error(&self) -> String {
        self.failure.as_ref().map(ToString::to_string).unwrap_or_default()
    }

    /// Returns the output after the last table.
    pub(crate) fn after_table(&self) -> &str {
        let table_end = self.printed.rfind("-+\n").map_or(0, |at| at + 3);
        &self.printed[table_end..]
    }
}

enum Step {
    Input(String),
    Put(Arc<Server>, String, String),
}

impl Tool {
    /// Creates a fixture whose store holds `keys` for the cluster `demo`.
    pub(crate) async fn with(keys: &[(&str, &str)]) -> Self {
        let wall = "2030-01-01T10:00:00.123456Z".parse().expect("a timestamp");
        let server = Server::new(Arc::new(TokioClock::starting_at(wall)));
        let tool = Self {
            settings: Settings { servers: "memory".to_owned(), ..Settings::default() },
            programs: Programs::default(),
            name: "quoratectl",
            server,
            answers: Vec::new(),
            agents: ScriptedAgents::default(),
            databases: ScriptedDatabases::default(),
            printed: Captured::default(),
            #[cfg(feature = "raft")]
            raft: Err("no nodes".to_owned()),
        };
        for (key, value) in keys {
            put(&tool.server, key, value).await;
        }
        tool
    }

    /// Sets the program name.
    pub(crate) fn with_program_name(mut self, name: &'static str) -> Self {
        self.name = name;
        self
    }

    /// Uses the configuration file of the member `name`.
    #[cfg(feature = "raft")]
    pub(crate) fn on_node(self, name: &str) -> Self {
        self.agents.lock().own_url = Some(format!("http://{name}:8008/patroni"));
        self
    }

    /// Queues answers to prompts. After the last one, the input ends.
    pub(crate) fn answering(mut self, answers: &[&str]) -> Self {
        self.answers.extend(answers.iter().map(|answer| Step::Input((*answer).to_owned())));
        self
    }

    /// Simulates a concurrent change of a key before the next answer.
    pub(crate) fn with_concurrent_write(mut self, key: &str, value: &str) -> Self {
        self.answers.push(Step::Put(Arc::clone(&self.server), key.to_owned(), value.to_owned()));
        self
    }

    /// Adds an agent's response to a request such as `POST http://pg0:8008/reload`. Several responses to the same request are returned in
    /// order, and the last one repeats.
    pub(crate) fn agent(self, request: &str, status: u16, text: &str) -> Self {
        let response = Answer { status, text: text.to_owned(), kind: None };
        self.agents.lock().responses.push((request.to_owned(), response));
        self
    }

    /// Makes `request` write a key before its response is returned.
    pub(crate) fn effect(self, request: &str, key: &str, value: &str) -> Self {
        self.agents.lock().effects.push((request.to_owned(), Arc::clone(&self.server), key.to_owned(), value.to_owned()));
        self
    }

    /// Delays the response to each request that contains `pattern`. A delay of hours simulates a frozen agent.
    pub(crate) fn slow(self, pattern: &str, delay: Duration) -> Self {
        self.agents.lock().delays.push((pattern.to_owned(), delay));
        self
    }

    /// Adds a server with this result. Other servers are unreachable.
    pub(super) fn database(mut self, host: &str, result: Result<databases::Outcome, Refusal>) -> Self {
        self.databases.results.push((host.to_owned(), result));
        self
    }

    /// Returns the logins that the servers received.
    pub(crate) fn logins(&self) -> Vec<Login> {
        self.databases.logins.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns a library client for the same store and agents.
    pub(crate) fn client(&self) -> Client {
        let dcs = self.server.dcs(ClusterPath::new(None, "demo"), MemberName::from(""), timing());
        Client::new("demo", None, dcs, self.settings.clone(), Arc::new(self.agents.clone())).with_timeout(Duration::from_secs(600))
    }

    /// Returns the number of requests that the store has received, excluding waits.
    pub(crate) fn store_requests(&self) -> u64 {
        self.server.requests()
    }

    /// Like [`Tool::client`], on a store that never responds.
    pub(crate) fn client_without_store(&self) -> Client {
        let plan = Plan::new(Duration::from_secs(10));
        plan.set_connection(Connection::Silent);
        let store = FaultyStore::new(self.server.client(timing()), plan);
        let dcs = KeyValueDcs::new(store, Arc::clone(self.server.clock()), ClusterPath::new(None, "demo"), MemberName::from(""), timing());
        Client::new("demo", None, Arc::new(dcs), self.settings.clone(), Arc::new(self.agents.clone()))
            .with_timeout(Duration::from_secs(600))
    }

    /// Runs a command line. `arguments` excludes the program name.
    pub(crate) async fn run(&mut self, arguments: &[&str]) -> Outcome {
        let line = std::iter::once(&self.name).chain(arguments).map(OsString::from);
        let invocation = match Request::parse(line) {
            Ok(Request::Run(invocation)) => invocation,
            Ok(Request::ShellSupport(wanted)) => panic!("{wanted:?} is not a cluster command"),
            Ok(Request::HelpOrVersion(printed)) => return Outcome { printed, failure: None, requests: Vec::new() },
            Err(failure) => return Outcome { printed: String::new(), failure: Some(failure), requests: Vec::new() },
        };
        let printed = Captured::default();
        self.printed = printed.clone();
        let answers = ScriptedAnswers(self.answers.drain(..).collect());
        let mut context = Context {
            program: self.name.to_owned(),
            settings: self.settings.clone(),
            console: Console::new(Box::new(printed.clone()), false, Box::new(answers)).strict(invocation.is_strict),
            time: LocalTime::new(Arc::clone(self.server.clock()), TimeZone::fixed(Offset::constant(2))),
            stores: Box::new(MemoryStores(Arc::clone(&self.server))),
            #[cfg(feature = "raft")]
            raft: self.raft.clone(),
            agents: Arc::new(self.agents.clone()),
            certificates: crate::certificates::Files::default(),
            databases: Box::new(self.databases.clone()),
            programs: self.programs.clone(),
        };
        let failure = invocation.run(&mut context).await.err();
        let requests = std::mem::take(&mut self.agents.lock().requests);
        Outcome { printed: printed.text(), failure, requests }
    }

    /// Returns the output of the last command, even if it did not finish.
    pub(crate) fn printed_so_far(&self) -> String {
        self.printed.text()
    }

    /// Returns a dump of all entries in the store.
    pub(crate) fn dump_store(&self) -> String {
        format!("{:?}", self.server.entries())
    }

    /// Returns the cluster's stored values, with keys relative to its path.
    pub(crate) fn cluster_entries(&self) -> BTreeMap<String, String> {
        let text = |value: Vec<u8>| String::from_utf8(value).expect("values are text");
        let entries = self.server.entries().into_iter();
        entries.filter_map(|entry| Some((entry.key.strip_prefix("/service/demo/")?.to_owned(), text(entry.value)))).collect()
    }

    /// Returns the value of `key`, which is relative to the cluster's path.
    pub(crate) fn stored(&self, key: &str) -> Option<String> {
        self.cluster_entries().remove(key)
    }

    /// Simulates a concurrent change of a key after a delay.
    pub(crate) fn put_later(&self, key: &'static str, value: &'static str, after: Duration) {
        let server = Arc::clone(&self.server);
        tokio::spawn(async move {
            tokio::time::sleep(after).await;
            put(&server, key, value).await;
        });
    }
}

async fn put(server: &Arc<Server>, key: &str, value: &str) {
    let client = server.client(timing());
    let key = format!("/service/demo/{key}");
    let deadline = Deadline::after(Duration::from_secs(1));
    client.put(&key, value.as_bytes(), Expect::Any, deadline).await.expect("the in-memory store accepts the write");
}

fn timing() -> Timing {
    let seconds = Duration::from_secs;
    Timing { ttl: seconds(30), loop_wait: seconds(10), retry_timeout: seconds(10) }
}

struct MemoryStores(Arc<Server>);

#[async_trait]
impl Stores for MemoryStores {
    async fn open(&self, scope: &str, group: Option<u32>) -> Result<Arc<dyn Dcs>, Failure> {
        let path = ClusterPath::new(None, scope);
        let path = group.map_or(path.clone(), |group| path.group(group));
        Ok(self.0.dcs(path, MemberName::from(""), timing()))
    }
}

/// A writer that captures output for a test.
#[derive(Clone, Default)]
pub(crate) struct Captured(Arc<Mutex<Vec<u8>>>);

impl Captured {
    pub(crate) fn text(&self) -> String {
        String::from_utf8(self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()).expect("the output is text")
    }
}

impl Write for Captured {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns a console whose input is `answers`, followed by end of input.
#[cfg(feature = "raft")]
pub(crate) fn console(printed: &Captured, answers: &[&str]) -> Console {
    let answers = ScriptedAnswers(answers.iter().map(|answer| Step::Input((*answer).to_owned())).collect());
    Console::new(Box::new(printed.clone()), false, Box::new(answers))
}

struct ScriptedAnswers(VecDeque<Step>);

#[async_trait]
impl Answers for ScriptedAnswers {
    async fn line(&mut self) -> io::Result<Option<String>> {
        while let Some(step) = self.0.pop_front() {
            match step {
                Step::Input(answer) => return Ok(Some(answer)),
                Step::Put(server, key, value) => put(&server, &key, &value).await,
            }
        }
        Ok(None)
    }

    async fn rest(&mut self) -> io::Result<String> {
        let mut text = String::new();
        while let Some(line) = self.line().await? {
            text.push_str(&line);
            text.push('\n');
        }
        Ok(text)
    }
}

#[derive(Clone, Default)]
struct ScriptedDatabases {
    results: Vec<(String, Result<databases::Outcome, Refusal>)>,
    logins: Arc<Mutex<Vec<Login>>>,
}

#[async_trait]
impl Databases for ScriptedDatabases {
    async fn ask(&self, query: Question<'_>) -> Result<databases::Outcome, Refusal> {
        self.logins.lock().unwrap_or_else(PoisonError::into_inner).push(query.login.clone());
        let result = self.results.iter().find(|(host, _)| *host == query.address.host).map(|(_, result)| result.clone());
        result.unwrap_or_else(|| Err(Refusal { code: None, message: "connection refused\n".to_owned() }))
    }
}

#[derive(Clone, Default)]
struct ScriptedAgents(Arc<Mutex<Script>>);

#[derive(Default)]
struct Script {
    responses: Vec<(String, Answer)>,
    effects: Vec<(String, Arc<Server>, String, String)>,
    delays: Vec<(String, Duration)>,
    requests: Vec<String>,
    own_url: Option<String>,
}

impl ScriptedAgents {
    fn lock(&self) -> std::sync::MutexGuard<'_, Script> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[async_trait]
impl Agents for ScriptedAgents {
    fn own_url(&self) -> Option<String> {
        self.lock().own_url.clone()
    }

    async fn call(&self, method: Method, url: &str, body: Option<&Value>) -> Result<Answer, Unreachable> {
        let request = format!("{method} {url}");
        let delay = self.lock().delays.iter().find(|(pattern, _)| request.contains(pattern)).map(|(_, delay)| *delay);
        if let Some(delay) = delay {
            tokio::time::sleep(delay).await;
        }
        let effects: Vec<_> = self.lock().effects.iter().filter(|effect| effect.0 == request).cloned().collect();
        for (_, server, key, value) in effects {
            put(&server, &key, &value).await;
        }
        let mut script = self.lock();
        script.requests.push(body.map_or_else(|| request.clone(), |body| format!("{request} {body}")));
        let matching: Vec<usize> = (0..script.responses.len()).filter(|index| script.responses[*index].0 == request).collect();
        match matching.as_slice() {
            [] => Err(Unreachable(format!("{url}: connection refused"))),
            [last] => Ok(script.responses[*last].1.clone()),
            [first, ..] => Ok(script.responses.remove(*first).1),
        }
    }
}
