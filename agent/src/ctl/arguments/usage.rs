//! Formats usage errors as `patronictl` does: usage line, hint and message.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use similar::get_close_matches;

use super::definition;
use crate::console::failure::Failure;

/// Whether clap's error is really a request for help or the version.
pub(crate) fn is_help_or_version(error: &clap::Error) -> bool {
    matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion)
}

/// Converts a clap error to a failure.
pub(crate) fn failure(program: &str, arguments: &[OsString], error: &clap::Error) -> Failure {
    let root = definition(program);
    // These errors stop parsing before the command is known, so they have no usage line.
    if let Some(message) = option_value_error(arguments, error) {
        return Failure::Usage { usage: String::new(), command: program.to_owned(), message };
    }
    match command_of(program, arguments, error, &root) {
        Some(command) => of_command(program, command.get_name(), message(error, command)),
        None => Failure::Usage { usage: usage_line(program, None), command: program.to_owned(), message: message(error, &root) },
    }
}

/// Returns the subcommand whose arguments are invalid, or `None` if the error is in the top-level arguments.
fn command_of<'t>(program: &str, arguments: &[OsString], error: &clap::Error, root: &'t clap::Command) -> Option<&'t clap::Command> {
    if let Some(ContextValue::StyledStr(usage)) = error.get(ContextKind::Usage) {
        let usage = usage.to_string();
        return root.find_subcommand(usage.strip_prefix(&format!("Usage: {program} "))?.split(' ').next()?);
    }
    // Global options accept any value, so the error belongs to the first subcommand on the command line.
    arguments.iter().skip(1).filter_map(|argument| argument.to_str()).find_map(|word| root.find_subcommand(word))
}

/// Returns a usage error for the subcommand `command`.
pub(crate) fn of_command(program: &str, command: &str, message: String) -> Failure {
    Failure::Usage { usage: usage_line(program, Some(command)), command: format!("{program} {command}"), message }
}

fn usage_line(program: &str, command: Option<&str>) -> String {
    let mut root = definition(program);
    let named = match command.and_then(|name| root.find_subcommand_mut(name)) {
        Some(command) => {
            let name = format!("{program} {}", command.get_name());
            command.clone().bin_name(name)
        }
        None => root,
    };
    // Show arguments without angle brackets, as `patronictl` does.
    let usage = named.clone().render_usage().to_string().replace("<COMMAND>", "COMMAND [ARGS]...").replace(['<', '>'], "");
    wrapped(&usage, &format!("Usage: {program} {}", command.map(|name| format!("{name} ")).unwrap_or_default()))
}

/// Wraps a long usage line where `patronictl` does, and indents the continuation lines by the width of `prefix`.
fn wrapped(usage: &str, prefix: &str) -> String {
    const WIDTH: usize = 78;
    let mut lines = String::from(prefix);
    let mut used = prefix.len();
    for (index, word) in usage.strip_prefix(prefix).unwrap_or(usage).split(' ').enumerate() {
        if index > 0 && used + 1 + word.len() > WIDTH {
            lines.push_str(&format!("\n{}", " ".repeat(prefix.len())));
            used = prefix.len();
        } else if index > 0 {
            lines.push(' ');
            used += 1;
        }
        lines.push_str(word);
        used += word.len();
    }
    lines
}

/// Returns the message for an option that lacks its value, or that has a value although it takes none.
fn option_value_error(arguments: &[OsString], error: &clap::Error) -> Option<String> {
    let value = error.get(ContextKind::InvalidValue);
    match error.kind() {
        ErrorKind::InvalidValue if value.is_none_or(|value| matches!(value, ContextValue::String(text) if text.is_empty())) => {
            // Only the last argument can lack a value. In a group of short options, it is the last letter.
            let word = arguments.last().map(|word| word.to_string_lossy()).unwrap_or_default();
            let option = match word.strip_prefix('-').and_then(|letters| letters.chars().last()) {
                Some(letter) if !word.starts_with("--") => format!("-{letter}"),
                _ => word.into_owned(),
            };
            Some(format!("Option '{option}' requires an argument."))
        }
        ErrorKind::TooManyValues => Some(format!("Option '{}' does not take a value.", text_of(error, ContextKind::InvalidArg))),
        _ => None,
    }
}

fn text_of(error: &clap::Error, kind: ContextKind) -> String {
    match error.get(kind) {
        Some(ContextValue::String(text)) => text.clone(),
        Some(ContextValue::Strings(texts)) => texts.first().cloned().unwrap_or_default(),
        _ => String::new(),
    }
}

/// Returns the "Did you mean" suggestion that `patronictl` adds for a misspelled name.
fn suggestion(input: &str, known: &[&str]) -> String {
    let mut near = get_close_matches(input, known, 3, 0.6);
    near.sort_unstable();
    match near.as_slice() {
        [] => String::new(),
        [one] => format!(" Did you mean '{one}'?"),
        several => format!(" (Did you mean one of: '{}'?)", several.join("', '")),
    }
}

/// Returns the error message for the arguments of `command`, which is the top-level command if no subcommand was recognized.
fn message(error: &clap::Error, command: &clap::Command) -> String {
    let text = |kind| text_of(error, kind);
    let argument = text(ContextKind::InvalidArg);
    let value = text(ContextKind::InvalidValue);
    match error.kind() {
        ErrorKind::MissingSubcommand | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => "Missing command.".to_owned(),
        ErrorKind::InvalidSubcommand => {
            let word = text(ContextKind::InvalidSubcommand);
            let known: Vec<&str> = command.get_subcommands().map(clap::Command::get_name).collect();
            format!("No such command '{word}'.{}", suggestion(&word, &known))
        }
        ErrorKind::MissingRequiredArgument => {
            let name = argument.trim_matches(['<', '>', '.', '[', ']']);
            let name = name.rsplit(' ').next().unwrap_or(name);
            // List the choices, one per line.
            let choices = name.strip_prefix('{').and_then(|name| name.strip_suffix('}'));
            let choices = choices.map(|choices| format!(" Choose from:\n\t{}", choices.replace('|', ",\n\t"))).unwrap_or_default();
            format!("Missing argument '{name}'.{choices}")
        }
        ErrorKind::UnknownArgument if argument.starts_with("--") => {
            let known: Vec<String> =
                command.get_arguments().filter_map(clap::Arg::get_long_and_visible_aliases).flatten().map(long).collect();
            let known: Vec<&str> = known.iter().map(String::as_str).chain(["--help"]).collect();
            format!("No such option '{argument}'.{}", suggestion(&argument, &known))
        }
        ErrorKind::UnknownArgument if argument.starts_with('-') => format!("No such option '{argument}'."),
        ErrorKind::UnknownArgument => format!("Got unexpected extra argument ({argument})"),
        ErrorKind::InvalidValue => {
            let allowed = match error.get(ContextKind::ValidValue) {
                Some(ContextValue::Strings(values)) => values.iter().map(|value| format!("'{value}'")).collect::<Vec<_>>().join(", "),
                _ => String::new(),
            };
            format!("Invalid value for {}: '{value}' is not one of {allowed}.", option_names(&argument, command))
        }
        ErrorKind::ValueValidation => {
            let number = if argument.contains("FLOAT") { "float" } else { "integer" };
            format!("Invalid value for {}: '{value}' is not a valid {number}.", option_names(&argument, command))
        }
        _ => {
            let rendered = error.render().to_string();
            let first = rendered.lines().next().unwrap_or_default();
            first.strip_prefix("error: ").unwrap_or(first).to_owned()
        }
    }
}

fn long(name: &str) -> String {
    format!("--{name}")
}

/// Converts clap's name of an option to that of `patronictl`: `--format <FORMAT>` becomes `'--format' / '-f'`.
fn option_names(argument: &str, command: &clap::Command) -> String {
    let long = argument.split(' ').next().unwrap_or(argument).trim_matches(['<', '>', '[', ']', '.']);
    let subcommand_arguments = command.get_subcommands().flat_map(clap::Command::get_arguments);
    let short = command
        .get_arguments()
        .chain(subcommand_arguments)
        .find(|known| known.get_long().is_some_and(|name| long.strip_prefix("--") == Some(name)))
        .and_then(clap::Arg::get_short);
    match short {
        // This is the only option for which `patronictl` lists the short name first.
        Some(short) if long == "--watch" => format!("'-{short}' / '{long}'"),
        Some(short) => format!("'{long}' / '-{short}'"),
        None => format!("'{long}'"),
    }
}
