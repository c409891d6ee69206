//! Size limits for JSON from other processes. A parsed value takes up to a hundred times the memory of its text.

use serde::de::{DeserializeOwned, Error as _};

/// The maximum number of array elements and object members in one document.
const MAX_VALUES: usize = 100_000;

/// Parses `text` unless it has too many values. `serde_json` limits the depth.
pub(crate) fn parse<T: DeserializeOwned>(text: impl AsRef<[u8]>) -> serde_json::Result<T> {
    check(text.as_ref()).map_err(serde_json::Error::custom)?;
    serde_json::from_slice(text.as_ref())
}

pub(crate) fn check(text: &[u8]) -> Result<(), String> {
    let (mut values, mut in_string, mut is_escaped) = (0, false, false);
    for byte in text {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            b'"' => in_string = !in_string,
            b',' | b'[' | b'{' if !in_string => values += 1,
            _ => {}
        }
        if values > MAX_VALUES {
            return Err(format!("more than {MAX_VALUES} JSON values"));
        }
    }
    Ok(())
}

/// Checks a dynamic configuration before it is stored, because every agent keeps several copies of it.
pub(crate) fn check_config(document: &serde_json::Map<String, serde_json::Value>) -> Result<(), String> {
    let text = serde_json::to_vec(document).and_then(parse::<serde_json::Value>);
    text.map(drop).map_err(|error| format!("The configuration would be too large: {error}"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn limit_counts_values_and_ignores_string_contents() {
        for (document, is_accepted) in [
            (json!(vec![0; MAX_VALUES]), true),
            (json!(vec![0; MAX_VALUES + 1]), false),
            (json!(["\\", vec![[0]; MAX_VALUES / 2]]), false),
            (json!("\",[{".repeat(MAX_VALUES)), true),
        ] {
            assert_eq!(parse::<Value>(document.to_string()).is_ok(), is_accepted);
        }
    }
}
