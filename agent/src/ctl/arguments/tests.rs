use std::ffi::OsString;
use std::path::Path;

use super::{Request, answer_to_a_variable};

#[test]
fn empty_option_differs_from_missing_option() {
    let words = ["quoratectl", "-c", "", "-d", "", "list"].map(OsString::from);
    let Ok(Request::Run(invocation)) = Request::parse(words) else { panic!("the command line is valid") };
    assert_eq!(invocation.global.config_file.as_deref(), Some(Path::new("")), "an empty path must not select the default file");
    assert_eq!(invocation.global.dcs_url.as_deref(), Some(""), "as in patronictl, an empty URL overrides the configured store");
}

#[test]
fn options_may_precede_or_follow_positional_arguments() {
    let parsed = |line: &str| format!("{:?}", Request::parse(line.split(' ').map(OsString::from)).expect("the command line is valid"));
    let options_last = parsed("quoratectl switchover demo --candidate a --force");
    assert!(options_last.contains(r#"candidate: Some("a")"#), "{options_last}");
    assert_eq!(parsed("quoratectl switchover --force demo --candidate a"), options_last);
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
