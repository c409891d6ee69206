//! Console output and prompts.
//!
//! Prompts use standard output and standard input, because scripts pipe answers in. Prompts for secrets use standard error and read from
//! the terminal if there is one, because both standard streams may carry data.

use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal, Read, Write};
use std::os::fd::AsFd;
use std::sync::Arc;

use async_trait::async_trait;
use nix::sys::termios;

use super::failure::Failure;

/// The source of the user's answers to prompts.
#[async_trait]
pub(crate) trait Answers: Send {
    /// Returns the next line without its line ending, or `None` at the end of input.
    async fn line(&mut self) -> io::Result<Option<String>>;

    /// Returns the remaining input.
    async fn rest(&mut self) -> io::Result<String>;

    /// Returns the terminal for reading secrets. Without a terminal, secrets are read like other lines.
    fn terminal(&self) -> Option<File> {
        None
    }
}

/// Standard input, read on its own thread so that an interrupt can end a pending prompt.
#[derive(Debug, Default)]
pub(crate) struct StandardInput;

#[async_trait]
impl Answers for StandardInput {
    async fn line(&mut self) -> io::Result<Option<String>> {
        let read = || io::stdin().lines().next().transpose();
        tokio::task::spawn_blocking(read).await.map_err(io::Error::other)?
    }

    async fn rest(&mut self) -> io::Result<String> {
        let read = || {
            let mut text = String::new();
            io::stdin().read_to_string(&mut text).map(|_| text)
        };
        tokio::task::spawn_blocking(read).await.map_err(io::Error::other)?
    }

    fn terminal(&self) -> Option<File> {
        let input = io::stdin();
        if input.is_terminal() {
            return input.as_fd().try_clone_to_owned().ok().map(File::from);
        }
        File::open("/dev/tty").ok()
    }
}

/// Disables terminal echo until dropped.
#[derive(Debug)]
struct EchoGuard {
    terminal: Arc<File>,
    original: termios::Termios,
}

impl EchoGuard {
    /// Disables echo on `terminal`. Returns `None` if it is not a terminal.
    fn disable_echo(terminal: File) -> Option<Self> {
        let original = termios::tcgetattr(&terminal).ok()?;
        let mut without_echo = original.clone();
        without_echo.local_flags.remove(termios::LocalFlags::ECHO);
        termios::tcsetattr(&terminal, termios::SetArg::TCSAFLUSH, &without_echo).ok()?;
        Some(Self { terminal: Arc::new(terminal), original })
    }
}

impl Drop for EchoGuard {
    fn drop(&mut self) {
        // The error is ignored, because a closed terminal does not need to be restored.
        let _ = termios::tcsetattr(&*self.terminal, termios::SetArg::TCSANOW, &self.original);
    }
}

/// Reads the next line from `terminal`.
async fn read_terminal_line(terminal: Arc<File>) -> io::Result<Option<String>> {
    let read = || BufReader::new(terminal).lines().next().transpose();
    tokio::task::spawn_blocking(read).await.map_err(io::Error::other)?
}

/// Standard output, and the source of answers to prompts.
pub(crate) struct Console {
    out: Box<dyn Write + Send>,
    /// The stream for secret prompts and progress lines. `None` sends them to `out`.
    stderr: Option<Box<dyn Write + Send>>,
    is_terminal: bool,
    answers: Box<dyn Answers>,
    /// Whether a refusal makes the command fail.
    is_strict: bool,
    has_refusal: bool,
}

impl Console {
    /// Creates a console with the given output and source of answers.
    pub(crate) fn new(out: Box<dyn Write + Send>, is_terminal: bool, answers: Box<dyn Answers>) -> Self {
        Self { out, stderr: None, is_terminal, answers, is_strict: false, has_refusal: false }
    }

    /// Creates a console on the standard streams.
    pub(crate) fn standard() -> Self {
        let is_terminal = io::stdout().is_terminal();
        Self { stderr: Some(Box::new(io::stderr())), ..Self::new(Box::new(io::stdout()), is_terminal, Box::new(StandardInput)) }
    }

    /// Whether the output is a terminal.
    pub(crate) fn is_terminal(&self) -> bool {
        self.is_terminal
    }

    /// Writes one line.
    ///
    /// # Errors
    ///
    /// The output cannot be written.
    pub(crate) fn line(&mut self, text: impl AsRef<str>) -> Result<(), Failure> {
        self.write(&format!("{}\n", text.as_ref()))
    }

    /// Sets whether a refused request makes the command fail.
    pub(crate) fn strict(self, is_strict: bool) -> Self {
        Self { is_strict, ..self }
    }

    pub(crate) fn is_strict(&self) -> bool {
        self.is_strict
    }

    /// Records a refused request and writes `text` as a line. `patronictl` exits with 0 after such a refusal.
    pub(crate) fn refusal(&mut self, text: impl AsRef<str>) -> Result<(), Failure> {
        self.note_refusal();
        self.line(text)
    }

    /// Like [`Console::refusal`], for a refusal that the caller reports in another way.
    pub(crate) fn note_refusal(&mut self) {
        self.has_refusal = true;
    }

    /// Fails after a refusal in strict mode.
    pub(crate) fn outcome(&self) -> Result<(), Failure> {
        if self.is_strict && self.has_refusal { Err(Failure::Told) } else { Ok(()) }
    }

    /// Writes `text` without appending a newline.
    ///
    /// # Errors
    ///
    /// As for [`Console::line`].
    pub(crate) fn write(&mut self, text: &str) -> Result<(), Failure> {
        self.out.write_all(text.as_bytes())?;
        Ok(self.out.flush()?)
    }

    /// Clears the screen if the output is a terminal.
    ///
    /// # Errors
    ///
    /// As for [`Console::line`].
    pub(crate) fn clear(&mut self) -> Result<(), Failure> {
        if self.is_terminal { self.write("\x1b[2J\x1b[1;1H") } else { Ok(()) }
    }

    /// Prompts for a value. An empty answer selects the default; without a default, the prompt is repeated.
    ///
    /// # Errors
    ///
    /// [`Failure::Aborted`] at the end of input.
    pub(crate) async fn ask(&mut self, question: &str, default: Option<&str>) -> Result<String, Failure> {
        let prompt = match default {
            Some(default) => format!("{question} [{default}]: "),
            None => format!("{question}: "),
        };
        loop {
            let answer = self.answer(&prompt).await?;
            if !answer.is_empty() {
                return Ok(answer);
            }
            if let Some(default) = default {
                return Ok(default.to_owned());
            }
        }
    }

    /// Prompts for a secret, without terminal echo.
    ///
    /// # Errors
    ///
    /// As for [`Console::ask`].
    pub(crate) async fn ask_secret(&mut self, question: &str) -> Result<String, Failure> {
        loop {
            let answer = self.unseen_answer(&format!("{question}: ")).await?;
            if !answer.is_empty() {
                return Ok(answer);
            }
        }
    }

    /// Reads a possibly empty answer to `prompt`, without terminal echo.
    ///
    /// # Errors
    ///
    /// As for [`Console::ask`].
    pub(crate) async fn unseen_answer(&mut self, prompt: &str) -> Result<String, Failure> {
        let echo_guard = self.answers.terminal().and_then(EchoGuard::disable_echo);
        self.write_stderr(prompt)?;
        let Some(echo_guard) = echo_guard else { return self.next_answer().await };
        let line = read_terminal_line(Arc::clone(&echo_guard.terminal)).await;
        // The newline was not echoed either.
        self.write_stderr("\n")?;
        line_or_abort(line)
    }

    /// Writes a progress line, separately from the command's result if the console has a standard error stream.
    pub(crate) fn progress(&mut self, text: &str) {
        // The command continues even if its progress cannot be shown.
        let _ = self.write_stderr(&format!("{text}\n"));
    }

    /// Writes a line to standard error, for a command whose output must match that of `patronictl`. A console without standard error omits
    /// the line.
    pub(crate) fn note_on_stderr(&mut self, text: &str) {
        if self.stderr.is_some() {
            self.progress(text);
        }
    }

    fn write_stderr(&mut self, text: &str) -> Result<(), Failure> {
        let out = self.stderr.as_mut().unwrap_or(&mut self.out);
        out.write_all(text.as_bytes())?;
        Ok(out.flush()?)
    }

    /// Prompts for a number until the answer is valid.
    ///
    /// # Errors
    ///
    /// As for [`Console::ask`].
    pub(crate) async fn ask_number(&mut self, question: &str) -> Result<u32, Failure> {
        loop {
            let answer = self.ask(question, None).await?;
            match answer.trim().parse() {
                Ok(number) => return Ok(number),
                Err(_) => self.line(format!("Error: '{answer}' is not a valid integer."))?,
            }
        }
    }

    /// Prompts for yes or no. An empty answer means no. Any other invalid answer repeats the prompt.
    ///
    /// # Errors
    ///
    /// As for [`Console::ask`].
    pub(crate) async fn confirm(&mut self, question: &str) -> Result<bool, Failure> {
        let prompt = format!("{question} [y/N]: ");
        loop {
            match self.answer(&prompt).await?.trim().to_lowercase().as_str() {
                "y" | "yes" => return Ok(true),
                "n" | "no" | "" => return Ok(false),
                _ => self.line("Error: invalid input")?,
            }
        }
    }

    /// Returns the remaining input.
    ///
    /// # Errors
    ///
    /// The input cannot be read, or is not valid UTF-8.
    pub(crate) async fn rest_of_input(&mut self) -> io::Result<String> {
        self.answers.rest().await
    }

    async fn answer(&mut self, prompt: &str) -> Result<String, Failure> {
        self.write(prompt)?;
        self.next_answer().await
    }

    async fn next_answer(&mut self) -> Result<String, Failure> {
        line_or_abort(self.answers.line().await)
    }
}

fn line_or_abort(line: io::Result<Option<String>>) -> Result<String, Failure> {
    match line {
        Ok(Some(line)) => Ok(line),
        // Unreadable input and invalid UTF-8 are treated like the end of input.
        Ok(None) | Err(_) => Err(Failure::Aborted),
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::{self, Write};
    use std::time::Duration;

    use async_trait::async_trait;

    use super::{Answers, Console};
    use crate::ctl::testing::Captured;

    struct Secret;

    #[async_trait]
    impl Answers for Secret {
        async fn line(&mut self) -> io::Result<Option<String>> {
            Ok(Some("secret".to_owned()))
        }

        async fn rest(&mut self) -> io::Result<String> {
            Ok(String::new())
        }
    }

    /// The prompt must not end up in the output of `query --password > file`.
    #[tokio::test]
    async fn secret_prompt_is_written_to_stderr() {
        let (data, stderr) = (Captured::default(), Captured::default());
        let console = Console::new(Box::new(data.clone()), false, Box::new(Secret));
        let mut console = Console { stderr: Some(Box::new(stderr.clone())), ..console };
        assert_eq!(console.ask_secret("Password").await.ok().as_deref(), Some("secret"));
        assert_eq!((data.text().as_str(), stderr.text().trim_end()), ("", "Password:"));
    }

    /// Standard input that is at its end, while a terminal is available.
    struct ExhaustedInput(File);

    #[async_trait]
    impl Answers for ExhaustedInput {
        async fn line(&mut self) -> io::Result<Option<String>> {
            Ok(None)
        }

        async fn rest(&mut self) -> io::Result<String> {
            Ok(String::new())
        }

        fn terminal(&self) -> Option<File> {
            self.0.try_clone().ok()
        }
    }

    /// `query -f - --password` reads the statement from standard input, so the password must come from the terminal.
    #[tokio::test]
    async fn secret_is_read_from_terminal_if_stdin_is_redirected() {
        let Ok(pair) = nix::pty::openpty(None, None) else { return not_run::this_test("there are no pseudo terminals") };
        let (mut keyboard, output) = (File::from(pair.master), Captured::default());
        let mut console = Console::new(Box::new(output.clone()), false, Box::new(ExhaustedInput(File::from(pair.slave))));
        let typing = async {
            while !output.text().contains("Password: ") {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            keyboard.write_all(b"secret\n").expect("the terminal is open");
        };
        let (secret, ()) = tokio::join!(console.ask_secret("Password"), typing);
        assert_eq!(secret.ok().as_deref(), Some("secret"));
    }
}
