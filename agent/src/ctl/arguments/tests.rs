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
fn options_may_stand_before_and_after_positionals() {
    for line in ["switchover --force demo --candidate a", "switchover demo --candidate a --force"] {
        let Ok(Command::Switchover(options)) = parse(line) else { panic!("{line}") };
        assert_eq!(options.target.cluster.as_deref(), Some("demo"));
        assert_eq!((options.candidate.as_deref(), options.force), (Some("a"), true));
    }
}

#[test]
fn an_empty_option_is_not_the_same_as_none() {
    let words = ["quoratectl", "-c", "", "-d", "", "list"].map(OsString::from);
    let Ok(Parsed::Run(invocation)) = Invocation::parse(words) else { panic!("it has a meaning") };
    assert_eq!(invocation.global.config_file.as_deref(), Some(Path::new("")), "no such file, and not the usual one");
    assert_eq!(invocation.global.dcs_url.as_deref(), Some(""), "what Patroni's tool makes of it, and not the configured store");
}

/// Must hold: `list -W`, `topology -W`, `topology --watch`
#[test]
fn watch_intervals_are_seconds_and_win_over_the_short_form() {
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
fn the_last_word_of_flush_is_what_is_flushed() {
    let Ok(Command::Flush(options)) = parse("flush demo a b restart -r replica") else { panic!("flush") };
    assert_eq!(options.members, ["a", "b"]);
    assert_eq!(options.what, crate::ctl::commands::flush::What::Restart);
}

/// Must hold: ctl completion
#[test]
fn a_profile_that_asks_patronis_tool_for_completion_gets_ours() {
    let asked = |value: &str| {
        let variable = |name: &str| (name == "_PATRONICTL_COMPLETE").then(|| value.to_owned());
        answer_to_a_variable("patronictl", variable).map(|answer| answer.expect("a text"))
    };
    assert!(asked("bash_source").is_some_and(|script| script.contains("patronictl") && script.contains("switchover")));
    assert_eq!(asked("bash_complete").as_deref(), Some(""), "with every Tab");
    assert_eq!(asked(""), None);
}
