//! Formats values as Python's `json.dumps` and `str` do, because scripts parse that output.

use std::fmt::Write as _;

use dcs_core::codec::python;
pub(crate) use dcs_core::codec::python::{quoted, text};
use serde_json::Value;

/// Formats `value` as one line of ASCII-only JSON, with `, ` and `: ` as separators.
pub(crate) fn json(value: &Value) -> String {
    let mut text = String::new();
    write_json(&mut text, value);
    text
}

fn write_json(text: &mut String, value: &Value) {
    match value {
        Value::Null => text.push_str("null"),
        Value::Bool(value) => text.push_str(if *value { "true" } else { "false" }),
        Value::Number(number) => text.push_str(&python::number(number)),
        Value::String(string) => write_json_string(text, string),
        Value::Array(list) => {
            text.push('[');
            for (index, item) in list.iter().enumerate() {
                text.push_str(if index > 0 { ", " } else { "" });
                write_json(text, item);
            }
            text.push(']');
        }
        Value::Object(map) => {
            text.push('{');
            for (index, (key, item)) in map.iter().enumerate() {
                text.push_str(if index > 0 { ", " } else { "" });
                write_json_string(text, key);
                text.push_str(": ");
                write_json(text, item);
            }
            text.push('}');
        }
    }
}

fn write_json_string(text: &mut String, string: &str) {
    text.push('"');
    for character in string.chars() {
        match character {
            '"' => text.push_str("\\\""),
            '\\' => text.push_str("\\\\"),
            '\n' => text.push_str("\\n"),
            '\r' => text.push_str("\\r"),
            '\t' => text.push_str("\\t"),
            '\u{8}' => text.push_str("\\b"),
            '\u{c}' => text.push_str("\\f"),
            ' '..='~' => text.push(character),
            other => {
                for unit in other.encode_utf16(&mut [0; 2]) {
                    // Writing to a string cannot fail.
                    let _ = write!(text, "\\u{unit:04x}");
                }
            }
        }
    }
    text.push('"');
}

/// Formats a list of names as Python prints it: `['a', 'b']`.
pub(crate) fn name_list<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    format!("[{}]", names.into_iter().map(quoted).collect::<Vec<_>>().join(", "))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{json as dumps, name_list};

    #[test]
    fn json_is_one_ascii_line_with_spaces_after_separators() {
        let value = json!({"a": [1, 1.0, null, true], "größe": "\u{1f600}\n\"\\\u{7f}"});
        assert_eq!(dumps(&value), r#"{"a": [1, 1.0, null, true], "gr\u00f6\u00dfe": "\ud83d\ude00\n\"\\\u007f"}"#);
    }

    #[test]
    fn names_are_quoted_in_a_list() {
        assert_eq!(name_list(["a", "b"]), "['a', 'b']");
    }
}
