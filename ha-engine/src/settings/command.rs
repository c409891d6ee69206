//! Configured commands, which are split into words by shell rules and run without a shell.

use super::shell_words::{self, Unbalanced};

/// A program with its arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandLine {
    /// The program.
    pub program: String,
    /// Its arguments.
    pub arguments: Vec<String>,
}

/// Why a string is not a valid command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotACommand {
    /// The string names no program.
    #[error("it is empty")]
    Empty,
    /// The string cannot be split into words.
    #[error(transparent)]
    Unbalanced(#[from] Unbalanced),
}

impl CommandLine {
    /// Splits `text` into a program and its arguments, by the rules of [`shell_words::split`].
    ///
    /// # Errors
    ///
    /// `text` names no program, has an unterminated quote, or ends with a backslash.
    pub fn split(text: &str) -> Result<Self, NotACommand> {
        let mut words = shell_words::split(text)?.into_iter();
        let program = words.next().filter(|program| !program.is_empty()).ok_or(NotACommand::Empty)?;
        Ok(Self { program, arguments: words.collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::{CommandLine, NotACommand};

    /// Must hold: P15-3
    #[test]
    fn command_is_split_by_shell_rules() {
        let command = CommandLine::split(r#"/bin/run "a b" 'c "d' e\ f g"h"i '' "x\"y\z""#).expect("balanced");
        assert_eq!(command.program, "/bin/run");
        assert_eq!(command.arguments, ["a b", "c \"d", "e f", "ghi", "", "x\"y\\z"]);
    }

    #[test]
    fn empty_or_unbalanced_command_is_rejected() {
        assert!(matches!(CommandLine::split("a 'b"), Err(NotACommand::Unbalanced(_))));
        assert_eq!(CommandLine::split("  "), Err(NotACommand::Empty));
        assert_eq!(CommandLine::split("'' a"), Err(NotACommand::Empty));
    }
}
