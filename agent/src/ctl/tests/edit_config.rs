//! Tests of `edit-config`.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use serde_json::{Value, json};

use crate::ctl::editor::Programs;
use crate::ctl::testing::Tool;

const CONFIG: &str = r#"{"ttl":30,"loop_wait":10,"postgresql":{"parameters":{"max_connections":100,"work_mem":"4MB"}}}"#;

async fn tool() -> Tool {
    Tool::with(&[("config", CONFIG)]).await
}

fn stored(tool: &Tool) -> Value {
    serde_json::from_str(&tool.stored("config").expect("the key")).expect("JSON")
}

/// Makes the shell script `script` the editor of `tool`.
fn with_editor(mut tool: Tool, directory: &tempfile::TempDir, script: &str) -> Tool {
    let path = directory.path().join("vi");
    fs::write(&path, format!("#!/bin/sh\n{script}\n")).expect("the directory is writable");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("the test owns the file");
    tool.programs = Programs { path: Some(directory.path().as_os_str().to_owned()), ..Programs::default() };
    tool
}

#[tokio::test]
async fn several_assignments_are_shown_in_one_diff() {
    let mut tool = tool().await;
    let outcome = tool.run(&["edit-config", "demo", "-p", "max_connections=101", "-s", "ttl=31", "--force"]).await;
    insta::assert_snapshot!("edit_config_set", outcome.transcript());
    assert_eq!(
        stored(&tool),
        json!({"ttl": 31, "loop_wait": 10, "postgresql": {"parameters": {"max_connections": 101, "work_mem": "4MB"}}})
    );
}

/// Must hold: T8-2
#[tokio::test]
async fn removing_last_parameter_removes_empty_sections() {
    let mut tool = Tool::with(&[("config", r#"{"postgresql":{"parameters":{"work_mem":"4MB"}}}"#)]).await;
    tool.run(&["edit-config", "demo", "-s", "postgresql.parameters.work_mem=null", "--force"]).await;
    assert_eq!(stored(&tool), json!({}));
}

#[tokio::test]
async fn quiet_forced_edit_prints_only_result() {
    let mut tool = tool().await;
    let outcome = tool.run(&["edit-config", "demo", "-q", "--force", "-s", "ttl=40"]).await;
    assert_eq!(outcome.printed, "Configuration changed\n");
    assert_eq!(tool.run(&["edit-config", "demo", "-q", "-s", "ttl=40"]).await.printed, "");
    assert_eq!(tool.run(&["edit-config", "demo", "-s", "ttl=40"]).await.printed, "Not changed\n");
}

#[tokio::test]
async fn declined_edit_changes_nothing_and_does_not_fail() {
    let mut tool = tool().await.answering(&["x", ""]);
    let outcome = tool.run(&["edit-config", "demo", "-s", "ttl=40", "-q"]).await;
    assert_eq!(outcome.printed, "Apply these changes? [y/N]: Error: invalid input\nApply these changes? [y/N]: ");
    assert!(outcome.failure.is_none());
    assert_eq!(stored(&tool)["ttl"], 30);
}

#[tokio::test]
async fn applying_standard_input_requires_force() {
    let mut tool = tool().await.answering(&["ttl: 41", "postgresql: {parameters: {work_mem: null}}"]);
    let outcome = tool.run(&["edit-config", "demo", "--apply", "-", "-q"]).await;
    assert_eq!(outcome.printed, "Use --force option to apply changes\n");
    assert_eq!(stored(&tool)["ttl"], 30);

    let mut tool = tool.answering(&["ttl: 41", "postgresql: {parameters: {work_mem: null}}"]);
    tool.run(&["edit-config", "demo", "--apply", "-", "--force"]).await;
    assert_eq!(stored(&tool), json!({"ttl": 41, "loop_wait": 10, "postgresql": {"parameters": {"max_connections": 100}}}));
}

#[tokio::test]
async fn options_run_in_order_replace_apply_set() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let file = |name: &str, text: &str| {
        let path = directory.path().join(name);
        fs::write(&path, text).expect("the directory is writable");
        path.to_str().expect("the path is UTF-8").to_owned()
    };
    let (new, patch) = (file("new.yml", "ttl: 1\nloop_wait: 2\na: null\n"), file("patch.yml", "ttl: 3\nb: 4\n"));
    let mut tool = tool().await;
    let arguments = ["edit-config", "demo", "-s", "b=5", "--apply", &patch, "--replace", &new, "--force"];
    tool.run(&arguments).await;
    assert_eq!(stored(&tool), json!({"ttl": 3, "loop_wait": 2, "b": 5}));
}

#[tokio::test]
async fn invalid_file_is_rejected_and_named_in_error() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    for text in ["- a\n", "", "a: [\n"] {
        let path = directory.path().join("bad.yml");
        fs::write(&path, text).expect("the directory is writable");
        let path = path.to_str().expect("the path is UTF-8");
        let mut tool = tool().await;
        let outcome = tool.run(&["edit-config", "demo", "--replace", path, "--force"]).await;
        assert!(outcome.error().contains("bad.yml"), "{}", outcome.error());
        assert_eq!(stored(&tool)["ttl"], 30);
    }
    let outcome = tool().await.run(&["edit-config", "demo", "--apply", "/nowhere.yml"]).await;
    assert!(outcome.error().starts_with("cannot read /nowhere.yml: "), "{}", outcome.error());
}

#[tokio::test]
async fn editor_receives_config_and_result_is_stored() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let mut tool = with_editor(tool().await.answering(&["y"]), &directory, "cp \"$1\" \"$0.saw\"; echo 'extra: off' >> \"$1\"");
    let outcome = tool.run(&["edit-config", "demo"]).await;
    let editor_input = fs::read_to_string(directory.path().join("vi.saw")).expect("the editor ran");
    assert_eq!(editor_input, "loop_wait: 10\npostgresql:\n  parameters:\n    max_connections: 100\n    work_mem: 4MB\nttl: 30\n");
    assert!(outcome.printed.ends_with("+extra: off\nApply these changes? [y/N]: Configuration changed\n"), "{}", outcome.printed);
    assert_eq!(stored(&tool)["extra"], json!(false));
}

/// Must hold: T8-3
#[tokio::test]
async fn concurrent_change_during_edit_is_not_overwritten() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let tool = tool().await.with_concurrent_write("config", r#"{"ttl":99}"#).answering(&["y"]);
    let mut tool = with_editor(tool, &directory, "echo 'extra: 1' >> \"$1\"");
    let outcome = tool.run(&["edit-config", "demo"]).await;
    assert_eq!(outcome.error(), "Config modification aborted due to concurrent changes");
    assert_eq!(stored(&tool), json!({"ttl": 99}));
}

/// Must hold: kept text
#[tokio::test]
async fn invalid_edited_text_is_kept_in_its_file() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let mut tool = with_editor(tool().await, &directory, "echo '- just a list' > \"$1\"");
    let error = tool.run(&["edit-config", "demo"]).await.error();
    let (_, tail) = error.split_once("kept in `").expect("the error names the file");
    let (path, _) = tail.split_once('`').expect("the error names the file");
    assert_eq!(fs::read_to_string(path).expect("the file was kept"), "- just a list\n");
    fs::remove_file(path).expect("the test owns the file");
    assert_eq!(stored(&tool)["ttl"], 30);
}

#[tokio::test]
async fn unchanged_config_is_not_written() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let mut tool = with_editor(tool().await, &directory, "true");
    assert_eq!(tool.run(&["edit-config", "demo"]).await.printed, "Not changed\n");
}

#[tokio::test]
async fn edit_fails_without_config_key() {
    let outcome = Tool::with(&[]).await.run(&["edit-config", "demo", "-s", "ttl=1", "--force"]).await;
    assert_eq!(outcome.error(), "The config key does not exist in the cluster demo");
}

#[tokio::test]
async fn corrupt_config_can_be_repaired() {
    let mut tool = Tool::with(&[("config", "not json")]).await;
    tool.run(&["edit-config", "demo", "-s", "ttl=30", "--force"]).await;
    assert_eq!(stored(&tool), json!({"ttl": 30}));
}

#[tokio::test]
async fn config_warnings_are_shown_before_confirmation() {
    let mut tool = tool().await.answering(&["n"]);
    let printed = tool.run(&["edit-config", "demo", "-s", "synchronous_mode=qourum", "-s", "tll=40"]).await.printed;
    let (before, _) = printed.split_once("Apply these changes?").expect("the prompt is shown");
    assert!(before.contains("synchronous replication is off") && before.contains("did you mean `ttl`?"), "{printed}");
}

#[tokio::test]
async fn dry_run_changes_nothing_and_fails_only_on_invalid_value() {
    for (assignment, expected_text, fails) in [
        ("postgresql.parameters.max_connections=200", "Needs a restart of PostgreSQL: max_connections", false),
        ("tll=40", "Warning: unknown key `tll`", false),
        ("ttl=abc", "Invalid: `ttl`", true),
    ] {
        let mut tool = tool().await;
        let outcome = tool.run(&["edit-config", "demo", "--dry-run", "--force", "-s", assignment]).await;
        assert!(outcome.printed.contains(expected_text) && outcome.failure.is_some() == fails, "{}", outcome.printed);
        assert_eq!(tool.stored("config").as_deref(), Some(CONFIG));
    }
}

#[tokio::test]
async fn invalid_backup_schedule_is_rejected_only_if_changed() {
    for (assignment, is_refused) in [
        ("quorate.backup_schedule=0 25 * * *", true),
        ("quorate.backup_schedule=*/5 * * * *", false),
        ("quorate.backup_schedule=", false),
        ("ttl=40", false),
    ] {
        let before = json!({"quorate": {"backup_schedule": "nightly"}});
        let mut tool = Tool::with(&[("config", &before.to_string())]).await;
        let outcome = tool.run(&["edit-config", "demo", "--force", "-s", assignment]).await;
        assert_eq!((outcome.failure.is_some(), stored(&tool) == before), (is_refused, is_refused), "{assignment}");
    }
}
