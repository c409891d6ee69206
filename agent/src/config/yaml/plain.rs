//! Resolves unquoted YAML scalars as PyYAML (YAML 1.1) does, because existing files depend on it.
//!
//! `off` is false but `y` is a string, `0644` is octal, and `1e3` is a string because it has no dot. Base 60 applies too: an unquoted
//! password `12:30` is 750 in every existing cluster. Dates stay strings, which is how they are compared and printed.

use serde_json::{Number, Value};

use super::write::split_sexagesimal;

/// Returns the value of the plain (unquoted, untagged) scalar `word`.
pub(super) fn resolve(word: &str) -> Value {
    match word {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => Value::Bool(true),
        "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => Value::Bool(false),
        _ => integer(word).or_else(|| float(word)).or_else(|| base_60(word)).unwrap_or_else(|| Value::String(word.to_owned())),
    }
}

fn integer(word: &str) -> Option<Value> {
    let digits = word.strip_prefix(['-', '+']).unwrap_or(word);
    let (digits, radix) = if let Some(rest) = digits.strip_prefix("0b") {
        (rest, 2)
    } else if let Some(rest) = digits.strip_prefix("0x") {
        (rest, 16)
    } else if digits.len() > 1 && digits.starts_with('0') {
        (&digits[1..], 8)
    } else if digits.starts_with(|c: char| c.is_ascii_digit()) {
        (digits, 10)
    } else {
        return None;
    };
    if !digits.chars().all(|c| c == '_' || c.is_digit(radix)) {
        return None;
    }
    let digits: String = digits.chars().filter(|c| *c != '_').collect();
    let number = i128::from_str_radix(&digits, radix).ok()?;
    let number = if word.starts_with('-') { -number } else { number };
    match (i64::try_from(number), u64::try_from(number)) {
        (Ok(number), _) => Some(number.into()),
        (_, Ok(number)) => Some(number.into()),
        _ => None,
    }
}

/// Parses a float. It needs a dot with digits before or after it, and an exponent needs a sign.
fn float(word: &str) -> Option<Value> {
    let unsigned = word.strip_prefix(['-', '+']).unwrap_or(word);
    let (mantissa, exponent) = match unsigned.split_once(['e', 'E']) {
        Some((mantissa, exponent)) => (mantissa, Some(exponent)),
        None => (unsigned, None),
    };
    let (whole, fraction) = mantissa.split_once('.')?;
    let digits = |part: &str| part.chars().all(|c| c == '_' || c.is_ascii_digit());
    let starts_with_digit = |part: &str| part.starts_with(|c: char| c.is_ascii_digit());
    let is_well_formed = if whole.is_empty() {
        // A float such as `.5` cannot have a sign.
        word.len() == unsigned.len() && starts_with_digit(fraction) && digits(fraction)
    } else {
        starts_with_digit(whole) && digits(whole) && digits(fraction)
    };
    let is_exponent_well_formed = exponent.is_none_or(|exponent| {
        exponent.strip_prefix(['-', '+']).is_some_and(|rest| !rest.is_empty() && rest.bytes().all(|b| b.is_ascii_digit()))
    });
    if !is_well_formed || !is_exponent_well_formed {
        return None;
    }
    let text: String = word.chars().filter(|c| *c != '_').collect();
    Number::from_f64(text.parse().ok()?).map(Value::Number)
}

/// Parses a base-60 number: `1:30` is 90, and `1:30.5` is 90.5.
pub(super) fn base_60(word: &str) -> Option<Value> {
    let unsigned = word.strip_prefix(['-', '+']).unwrap_or(word);
    let (whole, fraction) = unsigned.split_once('.').map_or((unsigned, None), |(whole, fraction)| (whole, Some(fraction)));
    let (first, Some(true)) = split_sexagesimal(whole) else { return None };
    let is_well_formed = first.starts_with(|c: char| c.is_ascii_digit() && (c != '0' || fraction.is_some()));
    let mut number: i64 = first.replace('_', "").parse().ok().filter(|_| is_well_formed)?;
    for place in whole.split(':').skip(1) {
        number = number.checked_mul(60)?.checked_add(place.parse().ok()?)?;
    }
    let sign = if word.starts_with('-') { "-" } else { "" };
    match fraction.map(|fraction| fraction.replace('_', "")) {
        None => format!("{sign}{number}").parse::<i64>().ok().map(Value::from),
        Some(fraction) if fraction.bytes().all(|byte| byte.is_ascii_digit()) => {
            Number::from_f64(format!("{sign}{number}.{fraction}").parse().ok()?).map(Value::Number)
        }
        Some(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::resolve;

    #[test]
    fn booleans_accept_lower_title_and_upper_case() {
        for word in ["on", "Yes", "TRUE"] {
            assert_eq!(resolve(word), json!(true));
        }
        for word in ["off", "No", "FALSE"] {
            assert_eq!(resolve(word), json!(false));
        }
        for word in ["y", "n", "Y", "oN", "tRue"] {
            assert_eq!(resolve(word), json!(word));
        }
    }

    #[test]
    fn integers_parse_in_bases_2_8_10_and_16() {
        for (word, value) in [("0644", 420), ("017", 15), ("0", 0), ("-12", -12), ("+7", 7), ("1_000", 1000), ("0x1F", 31), ("0b101", 5)] {
            assert_eq!(resolve(word), json!(value), "{word}");
        }
        for word in ["08", "0o644", "0x", "99999999999999999999999", "--1", "1a"] {
            assert_eq!(resolve(word), json!(word));
        }
        assert_eq!(resolve("18446744073709551615"), json!(u64::MAX));
    }

    #[test]
    fn colon_separated_numbers_parse_as_base_60() {
        for (word, value) in [("1:30", json!(90)), ("12:30:45", json!(45045)), ("-1:0", json!(-60)), ("0:30.5", json!(30.5))] {
            assert_eq!(resolve(word), value, "{word}");
        }
        for word in ["1:60", "0:30", "01:30", "1:", ":30", "1:300", "10.0.0.1:5432", "::1", "9223372036854775807:1", "1:2.x"] {
            assert_eq!(resolve(word), json!(word));
        }
    }

    #[test]
    fn floats_require_dot() {
        for (word, value) in [("1.5", 1.5), (".5", 0.5), ("1.", 1.0), ("-1.5e+3", -1500.0), ("1_0.5", 10.5)] {
            assert_eq!(resolve(word), json!(value), "{word}");
        }
        for word in ["1e3", "1.0e3", ".", "-.5", "1.2.3", ".inf", "1.5e+", "2024-01-01"] {
            assert_eq!(resolve(word), json!(word));
        }
    }
}
