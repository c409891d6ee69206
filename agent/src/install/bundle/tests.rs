use proptest::prelude::*;
use serde_json::json;

use super::edits::{CustomLayer, Replaced, Replacement, must_write};
use super::*;

const OLD: &str = "raft: {partner_addrs: ['a:1', 'b:1']}\npostgresql: {listen: a, parameters: {ssl: 'on'}}\nwatchdog: {safety_margin: 2}\n";
const NEW: &str = "raft: {partner_addrs: ['a:1', 'c:1']}
postgresql: {listen: a, parameters: {ssl: 'on'}}
quorate: {backup: {repository: /srv}}
watchdog: {safety_margin: 2}\n";

fn replace(syntax: Syntax, [old, present, new]: [&str; 3], own: Option<&str>) -> Result<Replaced> {
    let own = [CustomLayer { path: "own".to_owned(), text: own.map(str::to_owned), may_conflict: true }];
    let known_partners = &["c:1".to_owned()];
    Replacement { path: "file", syntax, baselines: &[old.to_owned()], present: Some(present), generated: new, layers: &own, known_partners }
        .decide()
}

#[test]
fn edits_move_to_custom_file_or_report_conflicting_key() {
    let set = |text: &str, edited: &str| OLD.replace(text, edited);
    let parameter = |setting: &str| set("ssl: 'on'", &format!("ssl: 'on', {setting}"));
    for (present, own, expected) in [
        (OLD.to_owned(), None, Ok(json!(null))),
        (format!("\u{feff}# mine\r\n{}", Syntax::Yaml.write(&Syntax::Yaml.parse(OLD, "").unwrap())), None, Ok(json!(null))),
        (set("'a:1', 'b:1'", "'b:1', 'c:1'"), None, Ok(json!(null))),
        (parameter("archive_mode: 'on'"), None, Ok(json!({"postgresql": {"parameters": {"archive_mode": "on"}}}))),
        (parameter("work_mem: 9MB"), Some("postgresql: {parameters: {work_mem: 9MB}}"), Ok(json!(null))),
        (OLD.to_owned(), Some("postgresql: {listen: mine}"), Ok(json!(null))),
        (parameter("a.b: 'off'"), None, Ok(json!({"postgresql": {"parameters": {"a.b": "off"}}}))),
        (set("watchdog: {safety_margin: 2}", ""), None, Ok(json!({"watchdog": null}))),
        (set("listen: a", "listen: a, recovery_conf: {delay: 1h}"), None, Ok(json!({"postgresql": {"recovery_conf": {"delay": "1h"}}}))),
        (parameter("archive_command: secret"), None, Err("`postgresql.parameters.archive_command`")),
        (parameter("archive_library: secret"), None, Err("`postgresql.parameters.archive_library`")),
        (OLD.to_owned(), Some("postgresql: {recovery_conf: {restore_command: secret}}"), Err("`postgresql.recovery_conf.restore_command`")),
        (parameter("work_mem: secret"), Some("# exists"), Err("`postgresql.parameters.work_mem`")),
        (set("'b:1'", "'b:1', 'secret:1'"), None, Err("`raft.partner_addrs`")),
        (OLD.to_owned(), Some("- a list"), Err("own is not a YAML mapping")),
    ] {
        match (replace(Syntax::Yaml, [OLD, &present, NEW], own), expected) {
            (Ok(Replaced { text, moved_edits }), Ok(edits)) => {
                assert_eq!(text, NEW);
                assert_eq!(moved_edits.map_or(Value::Null, |text| Syntax::Yaml.parse(&text, "").unwrap()), edits, "{present}");
            }
            (Err(error), Err(key)) => assert!(error.to_string().contains(key) && !error.to_string().contains("secret"), "{error}"),
            (outcome, _) => panic!("{present}: {outcome:?}"),
        }
    }
}

#[test]
fn custom_settings_are_merged_into_non_yaml_files() {
    for (syntax, versions, text, edits) in [
        (
            Syntax::Ini,
            ["[g]\na=1\nb=1\nc=1\n", "; x\n[g]\r\na = 2\nc=1\nd=x=1\nd=y\n[h]\ne=1", "[g]\na=1\nb=1\nc=3\n"],
            "[g]\na=2\nc=3\nd=x=1\nd=y\n\n[h]\ne=1\n",
            "[g]\na=2\nb=\nd=x=1\nd=y\n\n[h]\ne=1\n",
        ),
        (
            Syntax::Ini,
            ["%include a\n[p]\nx=1", "%include a\n[p]\nx=1\n%include b", "%include a\n[p]\nx=2"],
            "%include a\n\n[p]\nx=2\n%include b\n",
            "[p]\n%include b\n",
        ),
        (
            Syntax::Users,
            ["\"a\" \"1\"", "\"a\" \"1\"\n\"b\"\" c\" \"2\"", "\"a\" \"1\"\n\"d\" \"3\""],
            "\"a\" \"1\"\n\"d\" \"3\"\n\"b\"\" c\" \"2\"\n",
            "\"b\"\" c\" \"2\"\n",
        ),
        (Syntax::Whole, ["ours", "mine", "ours"], "mine", "mine"),
    ] {
        let replaced = replace(syntax, versions, None).unwrap();
        assert_eq!((replaced.text.as_str(), replaced.moved_edits.as_deref()), (text, Some(edits)));
        let again = replace(syntax, [versions[2], text, versions[2]], Some(edits)).unwrap();
        assert_eq!((again.text.as_str(), again.moved_edits), (text, None));
    }
    for (syntax, text, expected) in
        [(Syntax::Ini, "[g]\nsecret", "f:2"), (Syntax::Ini, "key=secret", "no section"), (Syntax::Users, "secret", "f:1")]
    {
        let error = syntax.parse(text, "f").unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("secret"), "{error}");
    }
}

#[test]
fn user_credential_is_kept_unless_description_changes() {
    let former = [baseline("a.crt", "old")];
    let decide = |present, new| must_write("a.crt", "a.crt", &former, present, new).ok();
    assert_eq!([decide(None, "old"), decide(Some("old"), "new")], [Some(true); 2]);
    assert_eq!([decide(Some("new"), "new"), decide(Some("mine"), "old")], [Some(false); 2]);
    assert_eq!(decide(Some("mine"), "new"), None);
}

fn settings() -> impl Strategy<Value = Value> {
    let value = prop_oneof!["(on|0640|1:30|~|x: y|#| |\n|é)".prop_map(Value::from), (0..3).prop_map(Value::from), Just(json!(["a", 1]))];
    let section = prop::collection::btree_map("[ab]", value, 1..3).prop_map(|entries| json!(entries));
    prop::collection::btree_map("[st]", section, 1..3).prop_map(|sections| json!(sections))
}

proptest! {
    #[test]
    fn unchanged_description_keeps_every_edit(generated in settings(), present in settings()) {
        let [old, edited] = [&generated, &present].map(|settings| Syntax::Yaml.write(settings));
        let replaced = replace(Syntax::Yaml, [&old, &edited, &old], None).unwrap();
        let mut effective = generated;
        syntax::patch(&mut effective, &Syntax::Yaml.parse(&replaced.moved_edits.unwrap_or_default(), "").unwrap());
        prop_assert_eq!(effective, present);
    }

    #[test]
    fn parsers_never_panic(text in "([\\[\\]\"=;%\n é]|%include|a){0,16}") {
        for syntax in [Syntax::Yaml, Syntax::Ini, Syntax::Users] {
            drop(replace(syntax, ["", &text, ""], None));
        }
    }
}
