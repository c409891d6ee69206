//! A session with `quorate apply` on one host, through the system's `ssh` and `sudo`.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::console::prompt::Console;
use crate::install::apply::session::{HEARTBEAT_INTERVAL, PROTOCOL, RESPONSE_PREFIX, Request, Response};
use crate::install::cluster::Kind;

/// The options that close the connection to a dead host. Everything else is left to the user's SSH configuration.
const SSH_OPTIONS: [&str; 4] = ["-T", "-oConnectTimeout=15", "-oServerAliveInterval=10", "-oServerAliveCountMax=6"];
/// The timeout for a login, during which `ssh` may prompt the user.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(300);
/// The timeout for a request that neither starts nor stops a server.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(600);
/// The exit status of `ssh` for its own errors.
const SSH_FAILED: i32 = 255;
/// The maximum length of a line that is read at once, in bytes.
const MAX_LINE: u64 = 4 << 20;
/// The approximate amount of a host's other output that is kept for error messages, in bytes.
const MAX_MESSAGES: usize = 4096;

const NOT_INSTALLED: &str = "quorate-is-missing";
const PROMPT: &str = "quorate-needs-a-password";

/// The reason why a session could not be opened.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectError {
    #[error("ssh failed: {0}")]
    Unreachable(String),
    /// Quorate is not installed on the host, or is too old.
    #[error("{0}")]
    Unsupported(&'static str),
    #[error("{0:#}")]
    Other(#[from] anyhow::Error),
}

pub(super) struct Session {
    child: Child,
    input: mpsc::Sender<Input>,
    output: BufReader<ChildStdout>,
    /// The output other than responses.
    messages: String,
    /// The task that writes requests and heartbeats.
    _writer: JoinSet<()>,
    /// The task that collects the standard error of `ssh`.
    errors: JoinSet<String>,
}

enum Input {
    Line(String),
    /// Starts the heartbeat after the login. Before that, `sudo` would read a heartbeat as a password.
    BeginHeartbeat,
}

/// The password for `sudo`. It is tried on each host before the user is prompted again.
#[derive(Default)]
pub(super) struct Password(Option<String>);

/// Returns the command that starts a session, in any login shell. It resolves the path first, because `sudo` has its own search path.
fn remote_command(kind: Kind) -> String {
    let session = format!("\"$program\" apply --session {kind}");
    format!(
        "sh -c 'exec 2>&1; program=$(command -v quorate) || {{ echo {NOT_INSTALLED}; exit 1; }}; \
         if [ \"$(id -u)\" = 0 ]; then exec {session}; fi; exec sudo -S -p {PROMPT}: {session}'"
    )
}

impl Session {
    pub(super) async fn open(host: &str, kind: Kind, password: &mut Password, console: &mut Console) -> Result<Self, ConnectError> {
        let mut command = Command::new("ssh");
        command.args(SSH_OPTIONS).args(["--", host, &remote_command(kind)]).kill_on_drop(true);
        let spawned = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = spawned.map_err(|error| anyhow!("cannot run ssh: {error}\n\nhint: install it, or use `quorate deploy --print`"))?;
        let pipes = child.stdin.take().zip(child.stdout.take()).zip(child.stderr.take());
        let ((stdin, stdout), stderr) = pipes.context("ssh has no pipes")?;
        let (input, lines) = mpsc::channel(1);
        let (mut writer, mut errors) = (JoinSet::new(), JoinSet::new());
        writer.spawn(write_lines(stdin, lines));
        errors.spawn(async move {
            let (mut stderr, mut bytes) = (stderr, Vec::new());
            let _ = (&mut stderr).take(MAX_LINE).read_to_end(&mut bytes).await;
            String::from_utf8_lossy(&bytes).into_owned()
        });
        let mut session = Self { child, input, output: BufReader::new(stdout), messages: String::new(), _writer: writer, errors };
        session.log_in(host, password, console).await?;
        let _ = session.input.send(Input::BeginHeartbeat).await;
        Ok(session)
    }

    async fn log_in(&mut self, host: &str, password: &mut Password, console: &mut Console) -> Result<(), ConnectError> {
        let mut is_first_prompt = true;
        loop {
            let event =
                timeout(LOGIN_TIMEOUT, self.next()).await.map_err(|_| ConnectError::Unreachable("the login has not ended".to_owned()))?;
            match event? {
                Event::Response(Response::Ready { protocol: PROTOCOL }) => return Ok(()),
                Event::Response(Response::Failed(problem)) => return Err(anyhow!(problem).into()),
                Event::Response(_) => return Err(anyhow!("it has another version of Quorate\n\nhint: install this version there").into()),
                Event::End => return Err(self.diagnose_exit().await),
                Event::Prompt => {}
            }
            if password.0.is_none() || !is_first_prompt {
                let problem = if is_first_prompt { "sudo needs a password" } else { "sudo has rejected the password" };
                let hint = "hint: run the command in a terminal, or give your user there sudo without a password";
                let entered = console.unseen_answer(&format!("On {host}, {problem}: ")).await;
                password.0 = Some(entered.map_err(|_| anyhow!("{problem}\n\n{hint}"))?);
            }
            is_first_prompt = false;
            let _ = self.input.send(Input::Line(password.0.clone().unwrap_or_default())).await;
        }
    }

    async fn diagnose_exit(&mut self) -> ConnectError {
        let status = timeout(HEARTBEAT_INTERVAL, self.child.wait()).await.ok().and_then(|status| status.ok()?.code());
        let ssh_errors = timeout(HEARTBEAT_INTERVAL, self.errors.join_next()).await.ok().flatten().and_then(Result::ok).unwrap_or_default();
        let messages = self.messages.trim();
        if status == Some(SSH_FAILED) {
            return ConnectError::Unreachable(ssh_errors.trim().lines().last().unwrap_or("the connection was lost").to_owned());
        }
        if messages.contains(NOT_INSTALLED) {
            return ConnectError::Unsupported("Quorate is not installed\n\nhint: install its package there");
        }
        if messages.contains("'--session'") {
            return ConnectError::Unsupported(
                "it has an earlier version of Quorate\n\nhint: upgrade its package there; that restarts nothing",
            );
        }
        let hint = "hint: log in as root, or as a user with sudo";
        anyhow!("cannot run `quorate apply` through sudo: {messages}{}\n\n{hint}", ssh_errors.trim()).into()
    }

    /// Reads up to the next response or password prompt. A prompt ends with a colon instead of a newline.
    async fn next(&mut self) -> Result<Event> {
        let mut line = Vec::new();
        loop {
            let Some(&byte) = self.output.fill_buf().await?.first() else { return Ok(Event::End) };
            self.output.consume(1);
            line.push(byte);
            if byte == b':' && line[..line.len() - 1].ends_with(PROMPT.as_bytes()) {
                return Ok(Event::Prompt);
            }
            if byte != b'\n' && (line.len() as u64) < MAX_LINE {
                continue;
            }
            let text = String::from_utf8_lossy(&line);
            if let Some(response) = text.strip_prefix(RESPONSE_PREFIX) {
                return Ok(Event::Response(serde_json::from_str(response).context("it has another version of Quorate")?));
            }
            if self.messages.len() < MAX_MESSAGES {
                self.messages.extend(text.chars().take(MAX_MESSAGES));
            }
            line.clear();
        }
    }

    /// Sends `request` and waits for the response. A start or stop has no timeout, because its duration depends on the data.
    pub(super) async fn request(&mut self, request: &Request) -> Result<Response> {
        let is_lengthy = matches!(request, Request::Apply(_) | Request::Restart(_) | Request::Retire(_));
        let _ = self.input.send(Input::Line(serde_json::to_string(request)?)).await;
        let event = timeout(if is_lengthy { Duration::MAX } else { INSPECTION_TIMEOUT }, self.next()).await;
        match event
            .ok()
            .with_context(|| format!("no response within {} s\n\nhint: look for a hung mount", INSPECTION_TIMEOUT.as_secs()))??
        {
            Event::Response(Response::Failed(problem)) => bail!(problem),
            Event::Response(response) => Ok(response),
            Event::Prompt | Event::End => bail!("the connection was lost"),
        }
    }
}

enum Event {
    Response(Response),
    Prompt,
    End,
}

/// Writes requests and heartbeats. Returns silently if a write fails, because the reader then sees the end of the output.
async fn write_lines(mut stdin: ChildStdin, mut lines: mpsc::Receiver<Input>) {
    let mut interval = Duration::MAX;
    loop {
        let line = match timeout(interval, lines.recv()).await {
            Ok(Some(Input::Line(line))) => line,
            Ok(Some(Input::BeginHeartbeat)) => {
                interval = HEARTBEAT_INTERVAL;
                continue;
            }
            Ok(None) => return,
            Err(_) => String::new(),
        };
        if stdin.write_all((line + "\n").as_bytes()).await.is_err() {
            return;
        }
    }
}
