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

/// Where answers come from.
#[async_trait]
pub trait Answers: Send {
    /// The next line without its end; `None` at the end of input.
    async fn line(&mut self) -> io::Result<Option<String>>;

    /// Everything that is left.
    async fn rest(&mut self) -> io::Result<String>;

    /// The terminal for reading secrets. Without one they are read like other lines.
    fn terminal(&self) -> Option<File> {
        None
    }
}

/// Standard input, read on its own thread so that an interrupt can end a pending prompt.
#[derive(Debug, Default)]
pub struct StandardInput;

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
struct Unseen {
    terminal: Arc<File>,
    before: termios::Termios,
}

impl Unseen {
    /// `None` if `terminal` is not a terminal.
    fn begin(terminal: File) -> Option<Self> {
        let before = termios::tcgetattr(&terminal).ok()?;
        let mut silent = before.clone();
        silent.local_flags.remove(termios::LocalFlags::ECHO);
        termios::tcsetattr(&terminal, termios::SetArg::TCSAFLUSH, &silent).ok()?;
        Some(Self { terminal: Arc::new(terminal), before })
    }
}

impl Drop for Unseen {
    fn drop(&mut self) {
        // A closed terminal needs no restoring.
        let _ = termios::tcsetattr(&*self.terminal, termios::SetArg::TCSANOW, &self.before);
    }
}

/// The next line that is typed at `terminal`.
async fn typed(terminal: Arc<File>) -> io::Result<Option<String>> {
    let read = || BufReader::new(terminal).lines().next().transpose();
    tokio::task::spawn_blocking(read).await.map_err(io::Error::other)?
}

/// Standard output, and the source of answers to prompts.
pub struct Console {
    out: Box<dyn Write + Send>,
    /// Where secrets are asked for, if not on `out`.
    aside: Option<Box<dyn Write + Send>>,
    is_terminal: bool,
    answers: Box<dyn Answers>,
    /// Whether a refusal makes the command fail.
    is_strict: bool,
    has_refusal: bool,
}

impl Console {
    /// A console with the given output and answers.
    pub fn new(out: Box<dyn Write + Send>, is_terminal: bool, answers: Box<dyn Answers>) -> Self {
        Self { out, aside: None, is_terminal, answers, is_strict: false, has_refusal: false }
    }

    /// Standard output and standard input.
    pub fn standard() -> Self {
        let is_terminal = io::stdout().is_terminal();
        Self { aside: Some(Box::new(io::stderr())), ..Self::new(Box::new(io::stdout()), is_terminal, Box::new(StandardInput)) }
    }

    /// Whether the output is a terminal.
    pub fn is_terminal(&self) -> bool {
        self.is_terminal
    }

    /// Writes one line.
    ///
    /// # Errors
    ///
    /// The output cannot be written.
    pub fn line(&mut self, text: impl AsRef<str>) -> Result<(), Failure> {
        self.write(&format!("{}\n", text.as_ref()))
    }

    /// This console, on which a refusal makes the command fail if `is_strict` is set.
    pub(crate) fn strict(self, is_strict: bool) -> Self {
        Self { is_strict, ..self }
    }

    pub(crate) fn is_strict(&self) -> bool {
        self.is_strict
    }

    /// Writes a line about a request that was not carried out, after which `patronictl` exits with 0.
    pub(crate) fn refusal(&mut self, text: impl AsRef<str>) -> Result<(), Failure> {
        self.note_refusal();
        self.line(text)
    }

    /// Like [`Console::refusal`], for one that is reported in another way.
    pub(crate) fn note_refusal(&mut self) {
        self.has_refusal = true;
    }

    /// Fails after a refusal in strict mode.
    pub(crate) fn outcome(&self) -> Result<(), Failure> {
        if self.is_strict && self.has_refusal { Err(Failure::Told) } else { Ok(()) }
    }

    /// Writes text that has its own line ends.
    ///
    /// # Errors
    ///
    /// As for [`Console::line`].
    pub fn write(&mut self, text: &str) -> Result<(), Failure> {
        self.out.write_all(text.as_bytes())?;
        Ok(self.out.flush()?)
    }

    /// Clears the screen if the output is a terminal.
    ///
    /// # Errors
    ///
    /// As for [`Console::line`].
    pub fn clear(&mut self) -> Result<(), Failure> {
        if self.is_terminal { self.write("\x1b[2J\x1b[1;1H") } else { Ok(()) }
    }

    /// Asks for a value. An empty answer is the default; without a default the question is asked again.
    ///
    /// # Errors
    ///
    /// [`Failure::Aborted`] at the end of input.
    pub async fn ask(&mut self, question: &str, default: Option<&str>) -> Result<String, Failure> {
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
    pub async fn ask_secret(&mut self, question: &str) -> Result<String, Failure> {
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
    pub async fn unseen_answer(&mut self, prompt: &str) -> Result<String, Failure> {
        let unseen = self.answers.terminal().and_then(Unseen::begin);
        self.write_aside(prompt)?;
        let Some(unseen) = unseen else { return self.next_answer().await };
        let line = typed(Arc::clone(&unseen.terminal)).await;
        // The newline was not echoed either.
        self.write_aside("\n")?;
        answer_in(line)
    }

    /// Writes a line about the progress of a command, apart from its result.
    pub(crate) fn progress(&mut self, text: &str) {
        // The command continues even if its progress cannot be shown.
        let _ = self.write_aside(&format!("{text}\n"));
    }

    /// Writes a line to standard error, for a command whose output must stay as `patronictl` prints it. Other consoles omit the line.
    pub(crate) fn remark(&mut self, text: &str) {
        if self.aside.is_some() {
            self.progress(text);
        }
    }

    fn write_aside(&mut self, text: &str) -> Result<(), Failure> {
        let out = self.aside.as_mut().unwrap_or(&mut self.out);
        out.write_all(text.as_bytes())?;
        Ok(out.flush()?)
    }

    /// Asks for a number until one is given.
    ///
    /// # Errors
    ///
    /// As for [`Console::ask`].
    pub async fn ask_number(&mut self, question: &str) -> Result<u32, Failure> {
        loop {
            let answer = self.ask(question, None).await?;
            match answer.trim().parse() {
                Ok(number) => return Ok(number),
                Err(_) => self.line(format!("Error: '{answer}' is not a valid integer."))?,
            }
        }
    }

    /// Asks a yes-or-no question; an empty answer is no. Anything that is neither is asked again.
    ///
    /// # Errors
    ///
    /// As for [`Console::ask`].
    pub async fn confirm(&mut self, question: &str) -> Result<bool, Failure> {
        let prompt = format!("{question} [y/N]: ");
        loop {
            match self.answer(&prompt).await?.trim().to_lowercase().as_str() {
                "y" | "yes" => return Ok(true),
                "n" | "no" | "" => return Ok(false),
                _ => self.line("Error: invalid input")?,
            }
        }
    }

    /// Everything that is left of the input.
    ///
    /// # Errors
    ///
    /// It cannot be read, or is not text.
    pub async fn rest_of_input(&mut self) -> io::Result<String> {
        self.answers.rest().await
    }

    async fn answer(&mut self, prompt: &str) -> Result<String, Failure> {
        self.write(prompt)?;
        self.next_answer().await
    }

    async fn next_answer(&mut self) -> Result<String, Failure> {
        answer_in(self.answers.line().await)
    }
}

fn answer_in(line: io::Result<Option<String>>) -> Result<String, Failure> {
    match line {
        Ok(Some(line)) => Ok(line),
        // Input that cannot be read, or is not text, is no answer either.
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
    async fn secrets_are_not_asked_for_where_data_goes() {
        let (data, aside) = (Captured::default(), Captured::default());
        let console = Console::new(Box::new(data.clone()), false, Box::new(Secret));
        let mut console = Console { aside: Some(Box::new(aside.clone())), ..console };
        assert_eq!(console.ask_secret("Password").await.ok().as_deref(), Some("secret"));
        assert_eq!((data.text().as_str(), aside.text().trim_end()), ("", "Password:"));
    }

    /// Input that has been read to its end, at a terminal.
    struct UsedUp(File);

    #[async_trait]
    impl Answers for UsedUp {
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
    async fn a_secret_is_typed_at_the_terminal_when_the_input_is_something_else() {
        let Ok(pair) = nix::pty::openpty(None, None) else { return not_run::this_test("there are no pseudo terminals") };
        let (mut person, asked) = (File::from(pair.master), Captured::default());
        let mut console = Console::new(Box::new(asked.clone()), false, Box::new(UsedUp(File::from(pair.slave))));
        let typing = async {
            while !asked.text().contains("Password: ") {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            person.write_all(b"secret\n").expect("somebody reads it");
        };
        let (secret, ()) = tokio::join!(console.ask_secret("Password"), typing);
        assert_eq!(secret.ok().as_deref(), Some("secret"));
    }
}
