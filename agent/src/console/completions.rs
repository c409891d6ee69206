//! Generates shell completions and manual pages from the clap definitions.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use clap::{Command, Subcommand, ValueHint};
use clap_complete::Shell;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, bold, roman};
use ha_engine::decide::COMPATIBLE_VERSION;

/// Commands that both programs have.
#[derive(Clone, Debug, PartialEq, Eq, Subcommand)]
pub(crate) enum ForTheShell {
    /// Print a shell completion script
    Completion {
        /// The shell to generate the script for
        shell: Shell,
    },
    /// Write the manual pages of this program into a directory
    Man {
        /// The output directory
        #[arg(value_name = "DIRECTORY", value_hint = ValueHint::DirPath)]
        directory: PathBuf,
    },
}

/// An extra section of a manual page: terms and their descriptions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Section {
    /// The heading, in capitals.
    pub heading: &'static str,
    /// Terms and their descriptions.
    pub terms: &'static [(&'static str, &'static str)],
}

/// Returns the name under which the program was invoked: the file name in the `first` argument, or `default`.
pub(crate) fn called(first: Option<&OsString>, default: &str) -> String {
    let name = first.and_then(|first| Path::new(first).file_name()).map(|name| name.to_string_lossy().into_owned());
    name.filter(|name| !name.is_empty()).unwrap_or_else(|| default.to_owned())
}

/// Returns the version string. Under Patroni's program names, it is the compatible Patroni version.
pub(crate) fn version(name: &str) -> &'static str {
    match name {
        "patroni" | "patronictl" => COMPATIBLE_VERSION,
        _ => concat!(env!("CARGO_PKG_VERSION"), " (compatible with Patroni 4.1.6)"),
    }
}

impl ForTheShell {
    /// Runs the command for the program called `name`, and returns the text for standard output.
    ///
    /// # Errors
    ///
    /// A file in the directory cannot be written.
    pub(crate) fn run(self, program: Command, name: &str, sections: &[Section]) -> io::Result<String> {
        let mut program = program.bin_name(name).display_name(name);
        program.build();
        match self {
            Self::Completion { shell } => {
                let mut script = Vec::new();
                clap_complete::generate(shell, &mut without_hidden_commands(&program), name, &mut script);
                String::from_utf8(script).map_err(io::Error::other)
            }
            Self::Man { directory } => {
                let source = format!("{name} {}", program.get_version().unwrap_or_default());
                write_pages(&program, &source, sections, &directory).map(|()| String::new())
            }
        }
    }
}

/// Removes hidden commands, which completion scripts would otherwise offer.
fn without_hidden_commands(program: &Command) -> Command {
    // The copied arguments already include `--help` and `--version`. The version string itself is not used.
    let bare = Command::new("program").version("").disable_help_flag(true).disable_version_flag(true).disable_help_subcommand(true);
    bare.args(program.get_arguments().cloned()).subcommands(program.get_subcommands().filter(|command| !command.is_hide_set()).cloned())
}

/// Writes one manual page for `command`, and one for each of its visible subcommands.
fn write_pages(command: &Command, source: &str, sections: &[Section], directory: &Path) -> io::Result<()> {
    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        write_pages(subcommand, source, &[], directory)?;
    }
    let man = Man::new(command.clone()).source(source).manual("Quorate");
    let mut page = Vec::new();
    man.render(&mut page)?;
    for section in sections {
        let mut text = Roff::new();
        text.control("SH", [section.heading]);
        for (term, description) in section.terms {
            text.control("TP", []).text([bold(*term)]).text([roman(*description)]);
        }
        text.to_writer(&mut page)?;
    }
    let file = directory.join(man.get_filename());
    std::fs::write(&file, page).map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", file.display())))
}
