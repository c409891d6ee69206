//! Finds the configured programs without running them. All functions block.
//!
//! Messages name the program and never its arguments, which may contain passwords.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use nix::unistd::{AccessFlags, access};

use crate::postgres::config::parameters::Parameters;
use crate::postgres::{path_text, program_of};
use crate::settings::{CommandLine, EffectiveSettings, ReplicaMethod, shell_words};
use crate::types::preflight::{Fault, Preflight};

/// Built-in commands that run nothing else.
const BUILT_IN: &str = ": [ echo exit false printf set test true umask";
/// Shell keywords and built-ins after which the program that runs cannot be determined statically.
const OPAQUE: &str = "! . [[ alias break builtin case cd command continue declare eval export for function getopts hash if kill let local \
    popd pushd read readonly return shift shopt source time trap type typeset ulimit unset until wait while";
/// Programs that run a command that is given in their arguments.
const WRAPPERS: &str = "chronic doas env flock ionice nice nohup setsid ssh stdbuf su sudo systemd-run taskset time timeout envdir xargs";
const SHELLS: &str = "bash dash ksh sh zsh";

/// The longest argument that Linux passes to the shell.
const LONGEST_COMMAND: usize = (128 << 10) - 1;

/// The maximum nesting depth. Commands that are nested deeper are not checked.
const MAX_NESTING: usize = 16;

#[derive(Debug, PartialEq, Eq)]
enum Problem {
    Unusable(String),
    Unresolved,
}

/// Checks the programs of `settings`, and the commands among the server's `values`.
pub(super) fn check(settings: &EffectiveSettings, values: &Parameters) -> Preflight {
    let mut found = Preflight::default();
    let (postgresql, remote) = (&settings.postgresql, settings.global.standby_cluster.as_ref());
    let mut note = |fault, setting: &str, outcome| match outcome {
        Ok(()) => {}
        Err(Problem::Unusable(error)) => found.faults.push((fault, cannot_run(setting, &error))),
        Err(Problem::Unresolved) => found.unchecked.push(format!("the programs of `{setting}`, which only running it would show")),
    };
    let here = Path::new("");
    let binary = |name| check_executable(&path_text(&program_of(postgresql, name)), here);
    let command = |line: &CommandLine| check_argv(&[std::slice::from_ref(&line.program), &line.arguments].concat(), here);
    for name in ["postgres", "pg_controldata"] {
        note(Fault::Start, name, binary(name));
    }
    for name in ["pg_rewind", "pg_waldump"].into_iter().filter(|_| postgresql.use_pg_rewind) {
        note(Fault::Program, name, binary(name));
    }
    postgresql.pre_promote.iter().for_each(|line| note(Fault::Promotion, "pre_promote", command(line)));
    postgresql.before_stop.iter().for_each(|line| note(Fault::Program, "before_stop", command(line)));
    postgresql.callbacks.iter().for_each(|(event, line)| note(Fault::Program, &format!("callbacks.{event}"), command(line)));
    for name in remote.iter().flat_map(|remote| &remote.create_replica_methods) {
        let text = postgresql.replica_method_sections.get(name).and_then(|section| section["command"].as_str());
        let argv = text.and_then(|text| shell_words::split(text).ok()).unwrap_or_default();
        note(Fault::Program, &format!("{name}.command"), check_argv(&argv, here));
    }
    for method in &postgresql.create_replica_methods {
        match method {
            ReplicaMethod::BaseBackup(_) => note(Fault::Program, "basebackup", binary("pg_basebackup")),
            ReplicaMethod::Custom { name, command: line, .. } => note(Fault::Program, &format!("{name}.command"), command(line)),
        }
    }
    let is_set = |name| values.get(name).is_some_and(|value| !value.is_empty() && crate::settings::value::bool_word(value) != Some(false));
    // For the first three settings, PostgreSQL exits if the shell cannot find the program.
    for (fault, name, text) in [
        (Fault::Recovery, "restore_command", values.get("restore_command")),
        (Fault::Promotion, "recovery_end_command", values.get("recovery_end_command")),
        (Fault::Promotion, "standby_cluster.restore_command", remote.and_then(|remote| remote.restore_command.as_deref())),
        (Fault::Program, "archive_command", values.get("archive_command").filter(|_| is_set("archive_mode") && !is_set("archive_library"))),
        (Fault::Program, "archive_cleanup_command", values.get("archive_cleanup_command")),
        (Fault::Program, "ssl_passphrase_command", values.get("ssl_passphrase_command").filter(|_| is_set("ssl"))),
    ] {
        let text = text.unwrap_or_default();
        note(if may_hide_status(text) { Fault::Program } else { fault }, name, check_script(text, &postgresql.data_dir));
    }
    found
}

/// Returns the error, if any, that would make PostgreSQL exit when it runs the recovery command `text`.
pub(super) fn fatal_error(setting: &str, text: &str, data_dir: &Path) -> Option<String> {
    match check_script(text, data_dir) {
        Err(Problem::Unusable(error)) if !may_hide_status(text) => Some(cannot_run(setting, &error)),
        _ => None,
    }
}

fn cannot_run(setting: &str, error: &str) -> String {
    format!("`{setting}` cannot run: {error}")
}

/// Whether a later command may replace the exit status of a missing program.
fn may_hide_status(text: &str) -> bool {
    text.len() <= LONGEST_COMMAND && text.contains(['|', ';', '\n'])
}

/// Checks each simple command of a shell script that runs in `directory`.
fn check_script(text: &str, directory: &Path) -> Result<(), Problem> {
    if text.len() > LONGEST_COMMAND {
        return Err(Problem::Unusable(format!("it has more than {LONGEST_COMMAND} bytes; move it into a script")));
    }
    check_nested_script(text, directory, 0)
}

fn check_nested_script(text: &str, directory: &Path, depth: usize) -> Result<(), Problem> {
    for command in split_commands(text) {
        let argv = shell_words::split(command).map_err(|_| Problem::Unresolved)?;
        let is_prefix = |word: &&String| *word == "exec" || (word.contains('=') && !word.starts_with("PATH="));
        let rest: Vec<String> = argv.iter().skip_while(is_prefix).cloned().collect();
        let is_computed = command.contains('`') || command.contains("$(") || command.contains("<<");
        match rest.first() {
            _ if is_computed && rest.len() < argv.len() => return Err(Problem::Unresolved),
            Some(first) if is_among(BUILT_IN, first) => {}
            Some(first) if is_among(OPAQUE, first) || !is_literal(first) => return Err(Problem::Unresolved),
            _ => check_nested_argv(&rest, directory, depth)?,
        }
        if is_computed {
            return Err(Problem::Unresolved);
        }
    }
    Ok(())
}

/// Splits `text` at the operators outside quotes, up to any comment.
fn split_commands(text: &str) -> Vec<&str> {
    let (mut parts, mut start, mut quote, mut previous) = (Vec::new(), 0, None, ' ');
    for (at, character) in text.char_indices() {
        match character {
            _ if previous == '\\' && quote != Some('\'') => {}
            _ if quote.is_some() => quote = quote.filter(|open| *open != character),
            '\'' | '"' => quote = Some(character),
            '#' if previous.is_whitespace() => return [parts, vec![&text[start..at]]].concat(),
            '&' | '|' | ';' | '\n' if !matches!(previous, '>' | '<') => parts.push(&text[std::mem::replace(&mut start, at + 1)..at]),
            _ => {}
        }
        previous = character;
    }
    parts.push(&text[start..]);
    parts
}

/// Checks a program, and the command or script that it is given to run.
fn check_argv(argv: &[String], directory: &Path) -> Result<(), Problem> {
    check_nested_argv(argv, directory, 0)
}

fn check_nested_argv(argv: &[String], directory: &Path, depth: usize) -> Result<(), Problem> {
    if depth > MAX_NESTING {
        return Err(Problem::Unresolved);
    }
    let Some((program, arguments)) = argv.split_first() else { return Ok(()) };
    check_executable(program, directory).map_err(|problem| match program.split_once('=') {
        Some((name, _)) => Problem::Unusable(format!("it begins with `{name}=`, but no shell runs it")),
        None => problem,
    })?;
    let name = program.rsplit('/').next().unwrap_or_default();
    let interprets = is_among(SHELLS, name) || name.starts_with("python") || name == "perl";
    match arguments {
        [option, text, ..] if is_among(SHELLS, name) && option == "-c" => check_nested_script(text, directory, depth + 1),
        [file, ..] if interprets && is_literal(file) => {
            access(&directory.join(file), AccessFlags::R_OK).map_err(|error| Problem::Unusable(format!("{file}: {}", error.desc())))
        }
        [first, inner, ..] if matches!(name, "timeout" | "envdir") && is_literal(first) && is_literal(inner) => {
            check_nested_argv(&arguments[1..], directory, depth + 1)
        }
        _ if interprets || is_among(WRAPPERS, name) => Err(Problem::Unresolved),
        _ => Ok(()),
    }
}

/// Returns the reason why `program` cannot run, if that is certain. Blocks.
pub(crate) fn why_unusable(program: &str) -> Option<String> {
    if let Err(Problem::Unusable(error)) = check_executable(program, Path::new("/")) { Some(error) } else { None }
}

/// Checks a program and the interpreter in its first line.
fn check_executable(program: &str, directory: &Path) -> Result<(), Problem> {
    let locate = |program: &str| {
        let runs = |path: &Path| access(path, AccessFlags::X_OK).and(if path.is_file() { Ok(()) } else { Err(nix::Error::EACCES) });
        if program.contains('/') {
            let path = directory.join(program);
            return runs(&path).map(|()| path).map_err(|error| format!("{program:?}: {}", error.desc()));
        }
        let search = std::env::var_os("PATH").unwrap_or_else(|| "/usr/local/bin:/usr/bin:/bin".into());
        // The program runs in `directory`, so relative entries start there.
        let search = std::env::join_paths(std::env::split_paths(&search).map(|entry| directory.join(entry))).ok();
        which::which_in(program, search, directory).map_err(|_| format!("{program:?} is not on the agent's PATH"))
    };
    let mut head = Vec::new();
    // A binary may be executable and not readable.
    let _ = File::open(locate(program).map_err(Problem::Unusable)?).and_then(|file| file.take(256).read_to_end(&mut head));
    let head = String::from_utf8_lossy(&head);
    let line = head.strip_prefix("#!").and_then(|rest| rest.split('\n').next()).unwrap_or_default();
    let interpreter = match line.split([' ', '\t']).filter(|word| !word.is_empty()).collect::<Vec<_>>()[..] {
        [env, name] if env.ends_with("/env") && !name.starts_with('-') => name,
        [path, ..] => path,
        [] => return Ok(()),
    };
    locate(interpreter).map(drop).map_err(|error| Problem::Unusable(format!("the interpreter of {program:?}, {error}")))
}

fn is_among(list: &str, word: &str) -> bool {
    list.split(' ').any(|known| known == word)
}

/// Whether `word` is a name that neither PostgreSQL nor the shell expands.
fn is_literal(word: &str) -> bool {
    !word.starts_with('-') && !word.contains(['$', '`', '%', '~', '*', '?', '(', ')', '{', '}', '<', '>', '='])
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn commands_are_classified_without_being_run() {
        let home = tempfile::tempdir().unwrap();
        let ran = home.path().join("ran");
        for (name, head, mode) in [("good", "#!/usr/bin/env sh", 0o755), ("plain", "", 0o644), ("dos", "#!/bin/sh\r", 0o755)] {
            std::fs::write(home.path().join(name), format!("{head}\ntouch {}\n", ran.display())).unwrap();
            std::fs::set_permissions(home.path().join(name), std::fs::Permissions::from_mode(mode)).unwrap();
        }
        let usable = ["", "test ! -f /a/%f && cp %p /a/%f", "A=1 ./good 'x; gone' 2>&1 | cat", "sh plain", "exit 0 # a; b", "cp %p $HOME"];
        let unusable =
            ["gone %p", "./plain", "./dos", "/", "true && ./gone", "sh gone", "sh -c 'gone %p'", "timeout 5 gone", "gone $(date)"];
        let unresolved = [
            "type cp && cp",
            "$TOOL %p",
            "cd /a && ./gone",
            "PATH=/a gone",
            "env -i gone",
            "A=$(gone x) cp",
            "(gone)",
            "if gone; then :; fi",
            "'",
        ];
        for (texts, expected) in [(&usable[..], "Ok"), (&unusable[..], "Err(Unusable"), (&unresolved[..], "Err(Unresolved")] {
            for text in texts {
                let outcome = format!("{:?}", check_script(text, home.path()));
                assert!(outcome.starts_with(expected), "{text}: {outcome}");
            }
        }
        assert!(!ran.exists());
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_command_never_panics(text in "[a-cé'\"\\\\;&|# <>$(\n]{0,20}") {
            let _ = check_script(&text, Path::new("/nonexistent"));
        }
    }

    #[test]
    fn nesting_and_length_are_bounded() {
        let check = |wrappers| check_script(&format!("{}cp", "timeout 1 ".repeat(wrappers)), Path::new("/"));
        assert_eq!([check(3), check(13_000)], [Ok(()), Err(Problem::Unresolved)]);
        assert!(matches!(check(60_000), Err(Problem::Unusable(_))));
    }
}
