//! Test support: `quoratectl` over an in-memory store, with scripted answers and agents.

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
use ha_engine::postgres::inquiry::{Login, Refusal};
use http::Method;
use jiff::tz::{Offset, TimeZone};
use serde_json::Value;

use super::agents::{Agents, Answer, Unreachable};
use super::arguments::Request;
use super::context::{Cluster, Context, Stores};
use super::databases::{self, Databases, Question};
use super::editor::Programs;
use super::settings::Settings;
use super::time::LocalTime;
use super::tool::execute_job;
use crate::console::failure::Failure;
use crate::console::prompt::{Answers, Console};
use crate::control::Client;

/// The view of a cluster whose store holds these keys, relative to its path.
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

/// A tool with everything around it.
pub(crate) struct Tool {
    pub(crate) settings: Settings,
    pub(crate) programs: Programs,
    name: &'static str,
    server: Arc<Server>,
    answers: Vec<Step>,
    agents: Scripted,
    databases: ScriptedDatabases,
    printed: Captured,
    #[cfg(feature = "raft")]
    pub(crate) raft: Result<dcs_raft::Config, String>,
}

/// What a command did.
#[derive(Debug)]
pub(crate) struct Outcome {
    /// Everything on standard output.
    pub(crate) printed: String,
    /// Why it failed, if it did.
    pub(crate) failure: Option<Failure>,
    /// The requests that agents got.
    pub(crate) requests: Vec<String>,
}

impl Outcome {
    /// Standard output, with standard error and the exit status below it.
    pub(crate) fn whole(&self) -> String {
        let report = self.failure.as_ref().and_then(Failure::report).unwrap_or_default();
        let status = self.failure.as_ref().map_or(0, Failure::exit_status);
        format!("{}\n--- stderr\n{report}--- exit {status}\n", self.printed)
    }

    /// The message of the failure.
    pub(crate) fn error(&self) -> String {
        self.failure.as_ref().map(ToString::to_string).unwrap_or_default()
    }

    /// What was printed after the first member table.
    pub(crate) fn after_table(&self) -> &str {
        let last_rule = self.printed.rfind("-+\n").map_or(0, |at| at + 3);
        &self.printed[last_rule..]
    }
}

enum Step {
    Say(String),
    Put(Arc<Server>, String, String),
}

impl Tool {
    /// A tool over a store in which the cluster `demo` has these keys.
    pub(crate) async fn with(keys: &[(&str, &str)]) -> Self {
        let wall = "2030-01-01T10:00:00.123456Z".parse().expect("a timestamp");
        let server = Server::new(Arc::new(TokioClock::starting_at(wall)));
        let tool = Self {
            settings: Settings { servers: "memory".to_owned(), ..Settings::default() },
            programs: Programs::default(),
            name: "quoratectl",
            server,
            answers: Vec::new(),
            agents: Scripted::default(),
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

    /// The same under another name.
    pub(crate) fn called(mut self, name: &'static str) -> Self {
        self.name = name;
        self
    }

    /// Uses the configuration file of the member `name`.
    #[cfg(feature = "raft")]
    pub(crate) fn on_node(self, name: &str) -> Self {
        self.agents.lock().own_url = Some(format!("http://{name}:8008/patroni"));
        self
    }

    /// The same with these answers at the prompts; then the input ends.
    pub(crate) fn answering(mut self, answers: &[&str]) -> Self {
        self.answers.extend(answers.iter().map(|answer| Step::Say((*answer).to_owned())));
        self
    }

    /// Simulates a concurrent change of a key before the next answer.
    pub(crate) fn meanwhile(mut self, key: &str, value: &str) -> Self {
        self.answers.push(Step::Put(Arc::clone(&self.server), key.to_owned(), value.to_owned()));
        self
    }

    /// The same with an agent that answers requests such as `POST http://pg0:8008/reload`. Several answers to the same
    /// request come one after the other; the last one stays.
    pub(crate) fn agent(self, request: &str, status: u16, text: &str) -> Self {
        let answer = Answer { status, text: text.to_owned() };
        self.agents.lock().scripts.push((request.to_owned(), answer));
        self
    }

    /// The same with a request that changes a key before it is answered.
    pub(crate) fn effect(self, request: &str, key: &str, value: &str) -> Self {
        self.agents.lock().effects.push((request.to_owned(), Arc::clone(&self.server), key.to_owned(), value.to_owned()));
        self
    }

    /// Delays the response to each request that contains `pattern`. A delay of hours stands for a frozen agent.
    pub(crate) fn slow(self, pattern: &str, delay: Duration) -> Self {
        self.agents.lock().delays.push((pattern.to_owned(), delay));
        self
    }

    /// Adds a server with this result. Other servers are unreachable.
    pub(crate) fn database(mut self, host: &str, answer: Result<databases::Outcome, Refusal>) -> Self {
        self.databases.answers.push((host.to_owned(), answer));
        self
    }

    /// The logins that the servers received.
    pub(crate) fn logins(&self) -> Vec<Login> {
        self.databases.logins.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The library's client on the same store and agents.
    pub(crate) fn client(&self) -> Client {
        let dcs = self.server.dcs(ClusterPath::new(None, "demo"), MemberName::from(""), timing());
        Client::new(Cluster::new("demo", None, dcs, self.settings.clone()), Arc::new(self.agents.clone()))
    }

    /// The number of requests that the store has received, excluding waits.
    pub(crate) fn store_requests(&self) -> u64 {
        self.server.requests()
    }

    /// Like [`Tool::client`], on a store that never responds.
    pub(crate) fn client_without_store(&self) -> Client {
        let plan = Plan::new(Duration::from_secs(10));
        plan.set_connection(Connection::Silent);
        let store = FaultyStore::new(self.server.client(timing()), plan);
        let dcs = KeyValueDcs::new(store, Arc::clone(self.server.clock()), ClusterPath::new(None, "demo"), MemberName::from(""), timing());
        Client::new(Cluster::new("demo", None, Arc::new(dcs), self.settings.clone()), Arc::new(self.agents.clone()))
    }

    /// Runs a command line, without the program's name.
    pub(crate) async fn run(&mut self, arguments: &[&str]) -> Outcome {
        let line = std::iter::once(&self.name).chain(arguments).map(OsString::from);
        let (is_strict, job) = match Request::parse(line) {
            Ok(Request::Run { is_strict, job, .. }) => (is_strict, *job),
            Ok(Request::ForTheShell(wanted)) => panic!("{wanted:?} is no command on a cluster"),
            Ok(Request::Answer(printed)) => return Outcome { printed, failure: None, requests: Vec::new() },
            Err(failure) => return Outcome { printed: String::new(), failure: Some(failure), requests: Vec::new() },
        };
        let printed = Captured::default();
        self.printed = printed.clone();
        let answers = ScriptedAnswers(self.answers.drain(..).collect());
        let mut context = Context {
            program: self.name.to_owned(),
            command: job.name(),
            settings: self.settings.clone(),
            console: Console::new(Box::new(printed.clone()), false, Box::new(answers)).strict(is_strict),
            time: LocalTime::new(Arc::clone(self.server.clock()), TimeZone::fixed(Offset::constant(2))),
            stores: Box::new(MemoryStores(Arc::clone(&self.server))),
            #[cfg(feature = "raft")]
            raft: self.raft.clone(),
            agents: Box::new(self.agents.clone()),
            databases: Box::new(self.databases.clone()),
            programs: self.programs.clone(),
        };
        let failure = execute_job(&mut context, job).await.err();
        let requests = std::mem::take(&mut self.agents.lock().seen);
        Outcome { printed: printed.text(), failure, requests }
    }

    /// What the last command has printed, even if it did not end.
    pub(crate) fn printed_so_far(&self) -> String {
        self.printed.text()
    }

    /// Everything in the store, as one text.
    pub(crate) fn everything_stored(&self) -> String {
        format!("{:?}", self.server.entries())
    }

    /// What is stored of the cluster, keys relative to its path.
    pub(crate) fn everything_about_the_cluster(&self) -> BTreeMap<String, String> {
        let text = |value: Vec<u8>| String::from_utf8(value).expect("values are text");
        let entries = self.server.entries().into_iter();
        entries.filter_map(|entry| Some((entry.key.strip_prefix("/service/demo/")?.to_owned(), text(entry.value)))).collect()
    }

    /// A stored value, relative to the cluster's path.
    pub(crate) fn stored(&self, key: &str) -> Option<String> {
        self.everything_about_the_cluster().remove(key)
    }

    /// Simulates a concurrent change of a key.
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
    client.put(&key, value.as_bytes(), Expect::Any, deadline).await.expect("the store in memory works");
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

/// Output that a test reads.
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

/// A console with these answers, followed by end of input.
#[cfg(feature = "raft")]
pub(crate) fn console(printed: &Captured, answers: &[&str]) -> Console {
    let answers = ScriptedAnswers(answers.iter().map(|answer| Step::Say((*answer).to_owned())).collect());
    Console::new(Box::new(printed.clone()), false, Box::new(answers))
}

struct ScriptedAnswers(VecDeque<Step>);

#[async_trait]
impl Answers for ScriptedAnswers {
    async fn line(&mut self) -> io::Result<Option<String>> {
        while let Some(step) = self.0.pop_front() {
            match step {
                Step::Say(answer) => return Ok(Some(answer)),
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
    answers: Vec<(String, Result<databases::Outcome, Refusal>)>,
    logins: Arc<Mutex<Vec<Login>>>,
}

#[async_trait]
impl Databases for ScriptedDatabases {
    async fn ask(&self, question: Question<'_>) -> Result<databases::Outcome, Refusal> {
        self.logins.lock().unwrap_or_else(PoisonError::into_inner).push(question.login.clone());
        let answer = self.answers.iter().find(|(host, _)| *host == question.address.host).map(|(_, answer)| answer.clone());
        answer.unwrap_or_else(|| Err(Refusal { code: None, message: "connection refused\n".to_owned() }))
    }
}

#[derive(Clone, Default)]
struct Scripted(Arc<Mutex<Script>>);

#[derive(Default)]
struct Script {
    scripts: Vec<(String, Answer)>,
    effects: Vec<(String, Arc<Server>, String, String)>,
    delays: Vec<(String, Duration)>,
    seen: Vec<String>,
    own_url: Option<String>,
}

impl Scripted {
    fn lock(&self) -> std::sync::MutexGuard<'_, Script> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[async_trait]
impl Agents for Scripted {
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
        script.seen.push(body.map_or_else(|| request.clone(), |body| format!("{request} {body}")));
        let matching: Vec<usize> = (0..script.scripts.len()).filter(|index| script.scripts[*index].0 == request).collect();
        match matching.as_slice() {
            [] => Err(Unreachable(format!("{url}: connection refused"))),
            [last] => Ok(script.scripts[*last].1.clone()),
            [first, ..] => Ok(script.scripts.remove(*first).1),
        }
    }
}
