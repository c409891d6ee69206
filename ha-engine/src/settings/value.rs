//! Parses, formats and compares configuration values as PostgreSQL and operators write them. The rules are those of PostgreSQL's own
//! parser (`guc.c`), including its rounding.

use dcs_core::codec::python;
use serde_json::Value;

/// Parses a boolean keyword, ignoring case. Returns `None` if `text` is not one.
///
/// ```
/// use ha_engine::settings::value::bool_word;
///
/// assert_eq!(bool_word("Yes"), Some(true));
/// assert_eq!(bool_word("0"), Some(false));
/// assert_eq!(bool_word("y"), None);
/// ```
pub fn bool_word(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "on" | "true" | "yes" | "1" => Some(true),
        "off" | "false" | "no" | "0" => Some(false),
        _ => None,
    }
}

/// Parses an integer. A unit is accepted only if there is a base unit to convert to (`kB`, `8kB`, `min`, …). Fractions are rounded half
/// to even, and values out of range saturate.
///
/// ```
/// use ha_engine::settings::value::parse_int;
///
/// assert_eq!(parse_int("0x10", None), Some(16));
/// assert_eq!(parse_int("128MB", Some("8kB")), Some(16384));
/// assert_eq!(parse_int("128MB", None), None);
/// assert_eq!(parse_int("1gb", Some("kB")), None);
/// ```
pub fn parse_int(text: &str, base_unit: Option<&str>) -> Option<i64> {
    let text = text.trim();
    let integer = integer_prefix(text);
    let rest = integer.map_or(text, |(_, rest)| rest);
    let fractional = if integer.is_some() { rest.starts_with(['.', 'e', 'E']) } else { rest.starts_with('.') };
    let (number, unit) = if fractional {
        let (number, rest) = real_prefix(text)?;
        (Number::Real(number), rest.trim())
    } else {
        let (number, rest) = integer?;
        (Number::Integer(number), rest.trim())
    };
    let real = match (number, unit) {
        (Number::Integer(number), "") => return Some(number),
        (Number::Real(number), "") => number,
        (Number::Integer(number), unit) => to_base_unit(number as f64, unit, base_unit?)?,
        (Number::Real(number), unit) => to_base_unit(number, unit, base_unit?)?,
    };
    let rounded = real.round_ties_even();
    // The cast from a float saturates, and digits never parse as NaN.
    rounded.is_finite().then_some(rounded as i64)
}

/// Parses a decimal floating-point number, with the unit rules of `parse_int`.
pub fn parse_real(text: &str, base_unit: Option<&str>) -> Option<f64> {
    let (number, rest) = real_prefix(text.trim())?;
    match rest.trim() {
        "" => Some(number),
        unit => to_base_unit(number, unit, base_unit?),
    }
}

/// Formats a setting in human-readable form, with the largest unit that divides it exactly. Non-numeric text, zero and values of other
/// types are returned unchanged.
///
/// ```
/// use ha_engine::settings::value::human;
///
/// assert_eq!(human("16384", "integer", Some("8kB")), "128MB");
/// assert_eq!(human("2.5", "real", Some("ms")), "2500us");
/// ```
pub fn human(setting: &str, vartype: &str, unit: Option<&str>) -> String {
    let converted = match (vartype, unit) {
        ("integer", Some(unit)) => parse_int(setting, None).filter(|number| *number != 0).and_then(|number| human_int(number, unit)),
        ("real", Some(unit)) => parse_real(setting, None).filter(|number| *number != 0.0).and_then(|number| human_real(number, unit)),
        _ => None,
    };
    converted.unwrap_or_else(|| setting.to_owned())
}

/// Whether the running value (`pg_settings.setting`, in base units) and a configured value are equivalent. A value that cannot be parsed
/// is never equal to another.
pub fn settings_equal(vartype: &str, unit: Option<&str>, setting: &str, configured: &str) -> bool {
    match vartype {
        "bool" => same(bool_word(setting), bool_word(configured)),
        "integer" => same(parse_int(setting, None), parse_int(configured, unit)),
        "real" => same(parse_real(setting, None), parse_real(configured, unit)),
        "enum" => setting.to_lowercase() == configured.to_lowercase(),
        _ => setting == configured,
    }
}

/// Whether two configured values of one parameter are equivalent.
pub fn configured_equal(vartype: &str, unit: Option<&str>, left: &str, right: &str) -> bool {
    left == right
        || match vartype {
            "bool" => same(bool_word(left), bool_word(right)),
            "integer" => same(parse_int(left, unit), parse_int(right, unit)),
            "real" => same(parse_real(left, unit), parse_real(right, unit)),
            "enum" => left.to_lowercase() == right.to_lowercase(),
            _ => false,
        }
}

/// Returns the text of a parameter value for PostgreSQL. Booleans become `on` and `off`, and null becomes `None`.
pub fn guc_text(value: &Value) -> Option<String> {
    match value {
        Value::Null => None,
        Value::Bool(true) => Some("on".to_owned()),
        Value::Bool(false) => Some("off".to_owned()),
        other => Some(python::text(other)),
    }
}

/// A port that is not a number between 0 and 65535.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a port")]
pub struct NotAPort(pub String);

/// Splits `host:port` at the last colon. Brackets around IPv6 addresses are removed, and several hosts remain one comma-separated string.
///
/// ```
/// use ha_engine::settings::value::split_host_port;
///
/// assert_eq!(split_host_port("[::1],10.0.0.1:5433", 5432), Ok(("::1,10.0.0.1".to_owned(), 5433)));
/// assert_eq!(split_host_port("db", 5432), Ok(("db".to_owned(), 5432)));
/// ```
///
/// # Errors
///
/// The part after the colon is not a port.
pub fn split_host_port(text: &str, default_port: u16) -> Result<(String, u16), NotAPort> {
    // A trailing bracket closes an IPv6 address, so the colons before it are not port separators.
    let (hosts, port) = match text.rsplit_once(':') {
        Some((hosts, port)) if !port.trim_end().ends_with(']') => (hosts, port.trim().parse().map_err(|_| NotAPort(port.to_owned()))?),
        _ => (text, default_port),
    };
    if !hosts.contains(':') {
        return Ok((hosts.to_owned(), port));
    }
    let hosts: Vec<&str> = hosts.split(',').map(|host| host.trim().trim_matches(['[', ']'])).collect();
    Ok((hosts.join(","), port))
}

enum Number {
    Integer(i64),
    Real(f64),
}

fn same<T: PartialEq>(left: Option<T>, right: Option<T>) -> bool {
    left.is_some() && left == right
}

/// Parses the integer at the start of `text`, like C's `strtol` with base 0. Returns it with the remaining text.
fn integer_prefix(text: &str) -> Option<(i64, &str)> {
    let (negative, digits) = match text.as_bytes().first()? {
        b'-' => (true, &text[1..]),
        b'+' => (false, &text[1..]),
        _ => (false, text),
    };
    let (radix, digits) = match digits.strip_prefix("0x") {
        Some(hex) if hex.starts_with(|c: char| c.is_ascii_hexdigit()) => (16, hex),
        _ if digits.starts_with('0') => (8, digits),
        _ => (10, digits),
    };
    let end = digits.find(|c: char| !c.is_digit(radix)).unwrap_or(digits.len());
    if end == 0 {
        return None;
    }
    let magnitude = digits[..end]
        .chars()
        .fold(0i64, |sum, digit| sum.saturating_mul(i64::from(radix)).saturating_add(i64::from(digit.to_digit(radix).unwrap_or(0))));
    Some((if negative { -magnitude } else { magnitude }, &digits[end..]))
}

/// Parses the decimal floating-point number at the start of `text`. Returns it with the remaining text.
fn real_prefix(text: &str) -> Option<(f64, &str)> {
    let bytes = text.as_bytes();
    let digits = |from: usize| bytes[from..].iter().take_while(|byte| byte.is_ascii_digit()).count();
    let sign = usize::from(matches!(bytes.first(), Some(b'-' | b'+')));
    let whole = digits(sign);
    let mut end = sign + whole;
    let mut has_digits = whole > 0;
    if bytes.get(end) == Some(&b'.') {
        let fraction = digits(end + 1);
        if fraction > 0 {
            has_digits = true;
            end += 1 + fraction;
        }
    }
    if !has_digits {
        return None;
    }
    if matches!(bytes.get(end), Some(b'e' | b'E')) {
        let sign = usize::from(matches!(bytes.get(end + 1), Some(b'-' | b'+')));
        let exponent = digits(end + 1 + sign);
        if exponent > 0 {
            end += 1 + sign + exponent;
        }
    }
    Some((text[..end].parse().ok()?, &text[end..]))
}

/// Units, largest first, each with its size in the smallest one.
const MEMORY: [(&str, f64); 5] = [("TB", 1_099_511_627_776.0), ("GB", 1_073_741_824.0), ("MB", 1_048_576.0), ("kB", 1024.0), ("B", 1.0)];
const TIME: [(&str, f64); 6] =
    [("d", 86_400_000_000.0), ("h", 3_600_000_000.0), ("min", 60_000_000.0), ("s", 1_000_000.0), ("ms", 1000.0), ("us", 1.0)];

/// Returns the unit table (memory or time) of a base unit such as `8kB` or `ms`, and the base unit's size in the table's smallest unit.
fn family(base_unit: &str) -> Option<(&'static [(&'static str, f64)], f64)> {
    let (multiplier, name) = integer_prefix(base_unit.trim()).unwrap_or((1, base_unit.trim()));
    let units: &[(&str, f64)] = match name {
        "B" | "kB" | "MB" => &MEMORY,
        "ms" | "s" | "min" => &TIME,
        _ => return None,
    };
    let (_, size) = units.iter().find(|(unit, _)| *unit == name)?;
    (multiplier > 0).then_some((units, size * multiplier as f64))
}

fn to_base_unit(number: f64, unit: &str, base_unit: &str) -> Option<f64> {
    let (units, base) = family(base_unit)?;
    let position = units.iter().position(|(name, _)| *name == unit)?;
    let converted = number * (units[position].1 / base);
    // Like PostgreSQL, first round a fractional value such as `30.1GB` to a multiple of the next smaller unit.
    Some(match units.get(position + 1) {
        Some((_, smaller)) => {
            let step = smaller / base;
            (converted / step).round_ties_even() * step
        }
        None => converted,
    })
}

fn human_int(number: i64, base_unit: &str) -> Option<String> {
    let (units, base) = family(base_unit)?;
    let total = i128::from(number) * base as i128;
    let name = base_unit.trim_start_matches(|c: char| c.is_ascii_digit());
    units.iter().find_map(|(unit, size)| {
        let size = *size as i128;
        // The base unit always matches, so no smaller unit is ever printed.
        (total % size == 0 || *unit == name).then(|| format!("{}{unit}", total / size))
    })
}

fn human_real(number: f64, base_unit: &str) -> Option<String> {
    let (units, base) = family(base_unit)?;
    let mut last = None;
    for (unit, size) in units {
        let value = number * (base / size);
        last = Some(format!("{}{unit}", format_g(value)));
        if value > 0.0 && (value.round_ties_even() / value - 1.0).abs() <= 1e-8 {
            break;
        }
    }
    last
}

/// Formats `value` like C's `%g`: six significant digits, no trailing zeros.
fn format_g(value: f64) -> String {
    if value == 0.0 || !value.is_finite() {
        return format!("{value}");
    }
    let scientific = format!("{value:.5e}");
    let Some((mantissa, exponent)) = scientific.split_once('e') else { return scientific };
    let exponent: i32 = exponent.parse().unwrap_or(0);
    let strip = |digits: &str| match digits.contains('.') {
        true => digits.trim_end_matches('0').trim_end_matches('.').to_owned(),
        false => digits.to_owned(),
    };
    if (-4..6).contains(&exponent) {
        strip(&format!("{value:.*}", usize::try_from(5 - exponent).unwrap_or(0)))
    } else {
        let sign = if exponent < 0 { '-' } else { '+' };
        format!("{}e{sign}{:02}", strip(mantissa), exponent.abs())
    }
}

#[cfg(test)]
mod tests;
