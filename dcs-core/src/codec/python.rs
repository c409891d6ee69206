//! Formats values as Python does. Patroni compares values in this form and prints it in messages and tables.

use std::fmt::Write as _;

use serde_json::{Number, Value};

/// Formats a value like Python's `str`: a string is returned unchanged, and any other value uses Python's literal syntax
/// (`True`, `None`, `{'a': 1}`).
pub fn text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        other => literal(other),
    }
}

/// Formats a value like Python's `repr`, the form used inside lists and mappings.
fn literal(value: &Value) -> String {
    match value {
        Value::Null => "None".to_owned(),
        Value::Bool(true) => "True".to_owned(),
        Value::Bool(false) => "False".to_owned(),
        Value::Number(value) => number(value),
        Value::String(text) => quoted(text),
        Value::Array(items) => format!("[{}]", items.iter().map(literal).collect::<Vec<_>>().join(", ")),
        Value::Object(map) => {
            let entries: Vec<_> = map.iter().map(|(key, value)| format!("{}: {}", quoted(key), literal(value))).collect();
            format!("{{{}}}", entries.join(", "))
        }
    }
}

/// Quotes `text` with single quotes, or with double quotes if it contains a single quote but no double quote.
pub fn quoted(text: &str) -> String {
    let mark = if text.contains('\'') && !text.contains('"') { '"' } else { '\'' };
    let mut quoted = String::from(mark);
    for character in text.chars() {
        match character {
            '\\' => quoted.push_str("\\\\"),
            '\n' => quoted.push_str("\\n"),
            '\r' => quoted.push_str("\\r"),
            '\t' => quoted.push_str("\\t"),
            other if other == mark => {
                quoted.push('\\');
                quoted.push(other);
            }
            other if other.is_control() => {
                // Writing to a string cannot fail.
                let _ = write!(quoted, "\\x{:02x}", u32::from(other));
            }
            other => quoted.push(other),
        }
    }
    quoted.push(mark);
    quoted
}

/// Formats a number. A float gets the shortest text that round-trips: with an exponent of at least two digits below 1e-4 and from
/// 1e16 on, and with `.0` if it would otherwise look like an integer.
pub fn number(number: &Number) -> String {
    let Some(float) = number.as_f64().filter(|_| number.is_f64()) else { return number.to_string() };
    let scientific = format!("{float:e}");
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let power: i32 = exponent.parse().unwrap_or(0);
    if float != 0.0 && !(-4..16).contains(&power) {
        let sign = if power < 0 { '-' } else { '+' };
        return format!("{mantissa}e{sign}{:02}", power.unsigned_abs());
    }
    let text = format!("{float}");
    if text.contains('.') { text } else { format!("{text}.0") }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn text_form_matches_python_str() {
        for (value, shown) in [
            (json!(null), "None"),
            (json!(true), "True"),
            (json!(12), "12"),
            (json!(u64::MAX), "18446744073709551615"),
            (json!("plain"), "plain"),
            (json!("it's\n"), "it's\n"),
            (json!([]), "[]"),
            (json!(["it's", 'b']), "[\"it's\", 'b']"),
            (json!({"a": "b", "c": [1, false, null]}), "{'a': 'b', 'c': [1, False, None]}"),
            (json!({"it's": {}}), "{\"it's\": {}}"),
        ] {
            assert_eq!(text(&value), shown);
        }
    }

    #[test]
    fn quotes_and_control_characters_are_escaped() {
        for (text, shown) in [
            ("a", "'a'"),
            ("größe", "'größe'"),
            ("a'b\"c", "'a\\'b\"c'"),
            ("a'\\b", "\"a'\\\\b\""),
            ("\r\n\t", "'\\r\\n\\t'"),
            ("\u{0}\u{7f}\u{85}", "'\\x00\\x7f\\x85'"),
        ] {
            assert_eq!(quoted(text), shown);
        }
    }

    #[test]
    fn float_format_matches_python() {
        for (value, shown) in [
            (1.5, "1.5"),
            (1.0, "1.0"),
            (-0.0, "-0.0"),
            (1e16, "1e+16"),
            (1e20, "1e+20"),
            (9_999_999_999_999_998.0, "9999999999999998.0"),
            (0.0001, "0.0001"),
            (0.00001, "1e-05"),
            (1.25e-7, "1.25e-07"),
            (1e100, "1e+100"),
        ] {
            assert_eq!(text(&json!(value)), shown);
        }
    }
}
