use std::sync::Arc;

use proptest::prelude::*;
use serde_json::{Value, json};

use super::{Document, block, flow, parse};
use crate::config::tree::{Content, Source};

fn source() -> Arc<Source> {
    Arc::new(Source::File("quorate.yml".into()))
}

fn document(text: &str) -> Document {
    parse(text, &source()).expect("valid YAML")
}

fn value(text: &str) -> Value {
    document(text).root.to_value()
}

#[test]
fn plain_scalars_follow_yaml_1_1() {
    assert_eq!(
        value("a: off\nb: 'off'\nc: 0644\nd: y\ne: 1e3\nf: ~\ng:\nh: 12:30\ni: !!str 12\nj: \"5\"\nk: 1.5\nl: 2024-01-01\nm: 08"),
        json!({
            "a": false, "b": "off", "c": 420, "d": "y", "e": "1e3", "f": null, "g": null, "h": 750, "i": "12",
            "j": "5", "k": 1.5, "l": "2024-01-01", "m": "08",
        })
    );
}

/// A password tagged as a string must not be read as 750.
#[test]
fn str_tag_prevents_base_60_parsing() {
    assert_eq!(
        value("a: !!str 12:30\nb: [!!str 12:30, 12:30]\nc: !!str &c 12:30\nd: &d !!str 12:30\ne: *d\nf: &f 12:30\n"),
        json!({"a": "12:30", "b": ["12:30", 750], "c": "12:30", "d": "12:30", "e": "12:30", "f": 750})
    );
}

#[test]
fn anchors_aliases_and_merge_keys_are_resolved() {
    assert_eq!(
        value("base: &b {x: 1, y: on}\nuse: *b\nmerged:\n  <<: *b\n  y: 0644\n"),
        json!({"base": {"x": 1, "y": true}, "use": {"x": 1, "y": true}, "merged": {"x": 1, "y": 420}})
    );
}

#[test]
fn pyyaml_only_syntax_is_accepted() {
    for (text, expected) in [
        ("a:\n  b: \"one\n  two\nthree\"\n  c: 'ä\n  ö'\n", json!({"a": {"b": "one two three", "c": "ä ö"}})),
        ("a:\n  - \"one\n  two\"\n  - 'x\n\n y'\n", json!({"a": ["one two", "x\ny"]})),
        ("ä: \"x\"# one\nb: [1]# two\nc: 'y#'#\nd: z#kept\n", json!({"ä": "x", "b": [1], "c": "y#", "d": "z#kept"})),
        (&format!("a: &same x\nb: [{}]", ["*same"; 500].join(", ")), json!({"a": "x", "b": vec!["x"; 500]})),
    ] {
        assert_eq!(value(text), expected, "{text}");
    }
    let error = parse("a: \"x\"# one\npassword: !Secret\n", &source()).expect_err("the tag would drop the password");
    assert!(error.is_unknown_tag(), "{error}");
}

#[test]
fn oversized_document_is_rejected() {
    let error = parse(&"#".repeat(super::MAX_BYTES + 1), &source()).expect_err("too large");
    assert!(error.to_string().contains("16 MiB"), "{error}");
}

#[test]
fn block_scalars_are_kept_and_comments_are_dropped() {
    assert_eq!(
        value("a: |\n  true\n  x\nb: >-\n  1\n  2 # not a comment\n# a comment\n"),
        json!({"a": "true\nx\n", "b": "1 2 # not a comment"})
    );
}

#[test]
fn repeated_key_keeps_last_value_with_warning() {
    let document = document("a: 1\nb:\n  c: 1\n  c: 2\n");
    assert_eq!(document.root.to_value(), json!({"a": 1, "b": {"c": 2}}));
    assert_eq!(document.warnings, ["quorate.yml:4:3: `b.c` is written twice (first at quorate.yml:3:3); the last value counts"]);
}

#[test]
fn keys_record_line_and_column() {
    let document = document("a: 1\nb:\n  - c: 1\n  - {d: 2}\n");
    let Content::Mapping(mapping) = &document.root.content else { panic!("a mapping") };
    let places = mapping.places();
    assert_eq!(places.nearest("b.0.c").expect("known").to_string(), "quorate.yml:3:5");
    assert_eq!(places.nearest("b.1.d").expect("known").to_string(), "quorate.yml:4:6");
}

#[test]
fn syntax_error_shows_position_and_source_line() {
    let error = parse("scope: demo\nrestapi:\n  listen: a: b\n", &source()).expect_err("a missing quote").to_string();
    assert!(error.starts_with("quorate.yml is not valid YAML (line 3, column "), "{error}");
    assert!(error.contains("listen: a: b"), "{error}");
    assert!(error.contains('^'), "{error}");
}

#[test]
fn syntax_error_redacts_nearby_secrets() {
    let text = "user: {name: u, password: geheim}\n  keyfile_password : 'geheim'\nlisten: a: b\n\"token\": geheim\nauth: u:geheim\n";
    for text in [text.to_owned(), text.replace("  keyfile", "keyfile")] {
        let error = parse(&text, &source()).expect_err("a syntax error").to_string();
        assert!(!error.contains("geheim"), "{error}");
    }
    let harmless = "2 | authentication:\n3 |   a: b\n  |    ^ no token\n";
    assert_eq!(super::without_secrets(harmless, "\nauthentication:\n  a: b\n"), harmless);
}

#[test]
fn syntax_error_redacts_secrets_in_any_notation() {
    let long = format!("password: {}geheim: b", "x".repeat(300));
    let notations = [
        "password geheim",
        "password:geheim",
        "password: *geheim",
        "password: 'geheim",
        "password: >-\n  geheim",
        "url: https://u:geheim@h:2379",
        "primary_conninfo: host=a password=geheim",
        &long,
    ];
    for notation in notations {
        let error = parse(&format!("name: a\n{notation}\nlisten: a: b\n"), &source()).expect_err("a syntax error").to_string();
        assert!(!error.contains("geheim"), "{error}");
    }
}

#[test]
fn overflowing_number_stays_string() {
    assert_eq!(value("password: 12e3456\nother: -1e999"), json!({"password": "12e3456", "other": "-1e999"}));
}

#[test]
fn empty_document_is_null() {
    for text in ["", "\n", "# only a comment\n", "---\n"] {
        assert_eq!(value(text), Value::Null, "{text:?}");
    }
}

#[test]
fn multiple_documents_are_rejected() {
    assert!(parse("a: 1\n---\nb: 2\n", &source()).is_err());
}

#[test]
fn deep_nesting_is_rejected_without_stack_overflow() {
    let error = parse(&"[".repeat(100_000), &source()).expect_err("too deep");
    assert!(error.to_string().contains("not valid YAML"));
}

#[test]
fn ambiguous_values_round_trip() {
    let before = json!({
        "texts": ["on", "0644", "1e3", "", "null", "a: b", "multi\nline", "- x", "#", "y", "1:30", "08", "~"],
        "numbers": [1, -2, 1.5], "null": null, "flag": true, "empty": {}, "none": [],
    });
    for text in [block(&before), flow(&before)] {
        assert_eq!(value(&text), before, "{text}");
    }
}

/// Generates values of the kinds that configurations contain.
fn any_value() -> impl Strategy<Value = Value> {
    let text = "\\PC{0,40}|[-a-z0-9:{}\\[\\]&*!|>'\"%@#, \n\t]{0,40}|on|0644|1:30|~|2024-01-01";
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        any::<f64>().prop_map(Value::from),
        text.prop_map(Value::from),
    ];
    leaf.prop_recursive(3, 24, 4, move |inner| {
        prop_oneof![
            proptest::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
            proptest::collection::hash_map(text, inner, 0..4).prop_map(|map| Value::Object(map.into_iter().collect())),
        ]
    })
}

proptest! {
    #[test]
    fn arbitrary_values_round_trip(before in any_value()) {
        for text in [block(&before), flow(&before)] {
            prop_assert_eq!(&value(&text), &before, "{}", text);
        }
    }

    #[test]
    fn arbitrary_text_never_panics_parser(text in "\\PC{0,120}|[-a-z0-9:{}\\[\\]&*!|>'\"%@#, \n]{0,120}") {
        let _ = parse(&text, &source());
    }

    #[test]
    fn arbitrary_bytes_never_panic_parser(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let _ = parse(&String::from_utf8_lossy(&bytes), &source());
    }
}

/// Too slow for CI.
mod extended {
    use super::*;

    #[test]
    fn exponential_alias_expansion_is_rejected() {
        let mut text = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
        for step in 1..12 {
            let ten = vec![format!("*a{}", step - 1); 10].join(", ");
            text.push_str(&format!("a{step}: &a{step} [{ten}]\n"));
        }
        let error = parse(&text, &source()).expect_err("the expansion would exhaust memory");
        assert!(error.to_string().contains("not valid YAML"));
    }
}
