//! PyYAML 6.0.3 generated `pyyaml_cases.json`. Each entry has a value and its output in block and flow style.

use serde_json::{Value, json};

use super::{block, flow};

/// libyaml differs from PyYAML in the layout of an empty or very long key, and in how it folds a line in double quotes.
#[test]
fn output_matches_pyyaml() {
    let cases: Value = serde_json::from_str(include_str!("../../../../tests/fixtures/yaml/pyyaml_cases.json")).expect("the file is JSON");
    let read = |text: &str| serde_saphyr::from_str::<Value>(text).expect("the text is YAML");
    for case in cases.as_array().expect("the file is a list") {
        let value = &case["value"];
        for (ours, theirs) in [(block(value), &case["block"]), (flow(value), &case["flow"])] {
            let theirs = theirs.as_str().expect("a string");
            if ["? ''", "? kkk", "\\\n"].iter().any(|layout| theirs.contains(layout)) {
                assert_eq!(read(&ours), read(theirs), "{value}");
            } else {
                assert_eq!(ours, theirs, "{value}");
            }
        }
    }
}

#[test]
fn strings_resembling_other_types_are_quoted() {
    for text in ["on", "No", "012", "1_000", "12:30:45", "2024-01-01", "~", "1.", "0x1f", "<<", ""] {
        assert_eq!(block(&json!({ "k": text })), format!("k: '{text}'\n"));
    }
    for text in ["y", "1e3", "4MB", "host all all md5", "12:99", "a:b", "1.2.3", "-"] {
        let written = block(&json!({ "k": text }));
        assert_eq!(written, if text == "-" { "k: '-'\n".to_owned() } else { format!("k: {text}\n") });
    }
}
