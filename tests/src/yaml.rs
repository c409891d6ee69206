//! Renders a configuration as human-readable YAML.

use std::fmt::Write;

use serde_json::Value;

/// Renders `value` in block style. Scalars that need quoting are written as JSON, which is valid YAML.
#[must_use]
pub fn render(value: &Value) -> String {
    let mut out = String::new();
    block(value, 0, &mut out);
    out
}

fn block(value: &Value, indent: usize, out: &mut String) {
    match value {
        Value::Object(entries) => {
            for (key, value) in entries {
                // Writing to a string cannot fail.
                let key = if key == "*" { "'*'" } else { key };
                let _ = write!(out, "{:indent$}{key}:", "");
                nested(value, indent + 2, out);
            }
        }
        Value::Array(items) => {
            for item in items {
                let _ = write!(out, "{:indent$}-", "");
                nested(item, indent + 2, out);
            }
        }
        scalar => {
            let _ = writeln!(out, "{:indent$}{scalar}", "");
        }
    }
}

fn nested(value: &Value, indent: usize, out: &mut String) {
    match value {
        Value::Object(entries) if !entries.is_empty() => {
            out.push('\n');
            block(value, indent, out);
        }
        Value::Array(items) if !items.is_empty() => {
            out.push('\n');
            block(value, indent, out);
        }
        Value::String(text) if is_plain(text) => {
            let _ = writeln!(out, " {text}");
        }
        small => {
            let _ = writeln!(out, " {small}");
        }
    }
}

/// Whether YAML parses `text` as a string without quotes.
fn is_plain(text: &str) -> bool {
    let is_safe_byte = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-' | b'/' | b'.');
    let ambiguous = ["true", "false", "yes", "no", "on", "off", "null", "y", "n"];
    text.starts_with(|first: char| first.is_ascii_alphabetic() || first == '/')
        && text.bytes().all(is_safe_byte)
        && !ambiguous.contains(&text.to_ascii_lowercase().as_str())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::render;

    #[test]
    fn nested_maps_and_lists_render_in_block_style() {
        let value = json!({"name": "pg1", "tags": {}, "port": 5432, "hba": ["host all all", {"a": "on"}], "dcs": {"ttl": 30}});
        assert_eq!(render(&value), "name: pg1\ntags: {}\nport: 5432\nhba:\n  - \"host all all\"\n  -\n    a: \"on\"\ndcs:\n  ttl: 30\n");
    }
}
