use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use super::{Command, Invocation, Parsed, answer_to_a_variable};
use crate::console::failure::Failure;

fn parse(line: &str) -> Result<Command, Failure> {
    let words = std::iter::once("/usr/bin/quoratectl").chain(line.split_whitespace()).map(OsString::from);
    match Invocation::parse(words)? {
        Parsed::Run(invocation) => Ok(invocation.command),
        other => panic!("{other:?}"),
    }
}

#[test]
fn options_may_precede_or_follow_positional_arguments() {
    for line in ["switchover --force demo --candidate a", "switchover demo --candidate a --force"] {
        let Ok(Command::Switchover(options)) = parse(line) else { panic!("{line}") };
        assert_eq!(options.target.cluster.as_deref(), Some("demo"));
        assert_eq!((options.candidate.as_deref(), options.force), (Some("a"), true));
    }
}

#[test]
fn empty_option_differs_from_missing_option() {
    let words = ["quoratectl", "-c", "", "-d", "", "list"].map(OsString::from);
    let Ok(Parsed::Run(invocation)) = Invocation::parse(words) else { panic!("the command line is valid") };
    assert_eq!(invocation.global.config_file.as_deref(), Some(Path::new("")), "an empty path must not select the default file");
    assert_eq!(invocation.global.dcs_url.as_deref(), Some(""), "as in patronictl, an empty URL overrides the configured store");
}

/// Must hold: `list -W`, `topology -W`, `topology --watch`
#[test]
fn watch_interval_is_in_seconds_and_overrides_default() {
    for (line, expected) in [
        ("list", None),
        ("list -W", Some(2_000)),
        ("list -W -w 0.5", Some(500)),
        ("topology --watch 3", Some(3_000)),
        ("list -w 0", None),
        ("list -w 0 -W", Some(2_000)),
    ] {
        let Ok(Command::List(options)) = parse(line) else { panic!("{line}") };
        assert_eq!(options.every, expected.map(Duration::from_millis), "{line}");
    }
}

#[test]
fn last_flush_argument_selects_event_to_discard() {
    let Ok(Command::Flush(options)) = parse("flush demo a b restart -r replica") else { panic!("flush") };
    assert_eq!(options.members, ["a", "b"]);
    assert_eq!(options.what, crate::ctl::commands::flush::What::Restart);
}

/// Must hold: ctl completion
#[test]
fn patronictl_completion_variable_returns_quorate_script() {
    let complete = |value: &str| {
        let variable = |name: &str| (name == "_PATRONICTL_COMPLETE").then(|| value.to_owned());
        answer_to_a_variable("patronictl", variable).map(|output| output.expect("completion succeeds"))
    };
    assert!(complete("bash_source").is_some_and(|script| script.contains("patronictl") && script.contains("switchover")));
    assert_eq!(complete("bash_complete").as_deref(), Some(""), "the request sent on each Tab gets empty output");
    assert_eq!(complete(""), None);
}
