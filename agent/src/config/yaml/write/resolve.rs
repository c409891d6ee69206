//! YAML 1.1 resolution of plain scalars, and number formatting.

use dcs_core::codec::python;
use serde_json::Number;

/// Whether unquoted `text` is read back as a string, and not as a number, a boolean, a date, a null or a special token such as `<<`.
pub(super) fn reads_as_string(text: &str) -> bool {
    !(is_keyword(text) || is_integer(text) || is_float(text) || is_timestamp(text))
}

fn is_keyword(text: &str) -> bool {
    const BOOLEANS: [&str; 6] = ["yes", "no", "true", "false", "on", "off"];
    let usual_case = |word: &&str| {
        let mut capital = (*word).to_owned();
        capital[..1].make_ascii_uppercase();
        text == *word || text == capital || text == word.to_ascii_uppercase()
    };
    matches!(text, "" | "~" | "null" | "Null" | "NULL" | "<<" | "=" | "!" | "&" | "*") || BOOLEANS.iter().any(usual_case)
}

fn is_integer(text: &str) -> bool {
    let digits = unsigned(text);
    if let Some(binary) = digits.strip_prefix("0b") {
        return all(binary, |byte| matches!(byte, b'0' | b'1' | b'_'));
    }
    if let Some(hexadecimal) = digits.strip_prefix("0x") {
        return all(hexadecimal, |byte| byte.is_ascii_hexdigit() || byte == b'_');
    }
    if digits == "0" {
        return true;
    }
    if let Some(octal) = digits.strip_prefix('0') {
        return all(octal, |byte| matches!(byte, b'0'..=b'7' | b'_'));
    }
    let (head, sexagesimal) = split_sexagesimal(digits);
    is_grouped(head) && sexagesimal.is_none_or(|tail| tail)
}

fn is_float(text: &str) -> bool {
    let digits = unsigned(text);
    if matches!(digits, ".inf" | ".Inf" | ".INF") || matches!(text, ".nan" | ".NaN" | ".NAN") {
        return true;
    }
    let (mantissa, exponent) = match digits.find(['e', 'E']) {
        Some(at) => (&digits[..at], Some(&digits[at + 1..])),
        None => (digits, None),
    };
    let exponent_fits =
        exponent.is_none_or(|exponent| exponent.strip_prefix(['-', '+']).is_some_and(|power| all(power, |byte| byte.is_ascii_digit())));
    let Some((whole, fraction)) = mantissa.split_once('.') else { return false };
    let fraction_fits = fraction.bytes().all(|byte| byte.is_ascii_digit() || byte == b'_');
    if whole.is_empty() {
        // `.5` is a float, but `+.5` and `._5` are not.
        let signed = digits.len() != text.len();
        return !signed && fraction.starts_with(|c: char| c.is_ascii_digit()) && fraction_fits && exponent_fits;
    }
    let (head, sexagesimal) = split_sexagesimal(whole);
    match sexagesimal {
        None => is_grouped(head) && fraction_fits && exponent_fits,
        Some(tail) => is_grouped(head) && tail && fraction_fits && exponent.is_none(),
    }
}

/// Splits a value such as `12:30:45` at its first colon. Returns the head and, if there is a colon, whether the other parts are below 60.
pub(in crate::config::yaml) fn split_sexagesimal(digits: &str) -> (&str, Option<bool>) {
    let Some((head, tail)) = digits.split_once(':') else { return (digits, None) };
    let below_sixty = |part: &str| match part.as_bytes() {
        [ones] => ones.is_ascii_digit(),
        [tens, ones] => matches!(tens, b'0'..=b'5') && ones.is_ascii_digit(),
        _ => false,
    };
    (head, Some(tail.split(':').all(below_sixty)))
}

fn is_grouped(digits: &str) -> bool {
    digits.starts_with(|c: char| c.is_ascii_digit()) && digits.bytes().all(|byte| byte.is_ascii_digit() || byte == b'_')
}

fn unsigned(text: &str) -> &str {
    text.strip_prefix(['-', '+']).unwrap_or(text)
}

fn all(text: &str, fits: impl Fn(u8) -> bool) -> bool {
    !text.is_empty() && text.bytes().all(fits)
}

/// Whether `text` is a date such as `2024-01-01`, or a date with a time.
fn is_timestamp(text: &str) -> bool {
    let mut rest = Scanner(text);
    let day_only = text.len() == 10;
    let date = rest.digits(4, 4)
        && rest.one(b"-")
        && rest.digits(if day_only { 2 } else { 1 }, 2)
        && rest.one(b"-")
        && rest.digits(if day_only { 2 } else { 1 }, 2);
    if !date {
        return false;
    }
    if rest.0.is_empty() {
        return day_only;
    }
    let separated = rest.one(b"Tt") || rest.blanks() > 0;
    let time = separated && rest.digits(1, 2) && rest.one(b":") && rest.digits(2, 2) && rest.one(b":") && rest.digits(2, 2);
    if !time {
        return false;
    }
    if rest.one(b".") {
        rest.digits(0, usize::MAX);
    }
    if rest.0.is_empty() {
        return true;
    }
    rest.blanks();
    if rest.one(b"Z") {
        return rest.0.is_empty();
    }
    let offset = rest.one(b"-+") && rest.digits(1, 2);
    offset && (rest.0.is_empty() || (rest.one(b":") && rest.digits(2, 2) && rest.0.is_empty()))
}

/// Consumes a string from the left.
struct Scanner<'a>(&'a str);

impl Scanner<'_> {
    /// Consumes up to `max` digits. Returns `false` and consumes nothing if there are fewer than `min`.
    fn digits(&mut self, min: usize, max: usize) -> bool {
        let count = self.0.bytes().take_while(u8::is_ascii_digit).count().min(max);
        if count < min {
            return false;
        }
        self.0 = &self.0[count..];
        true
    }

    fn one(&mut self, of: &[u8]) -> bool {
        let found = self.0.bytes().next().is_some_and(|byte| of.contains(&byte));
        if found {
            self.0 = &self.0[1..];
        }
        found
    }

    fn blanks(&mut self) -> usize {
        let count = self.0.bytes().take_while(|byte| matches!(byte, b' ' | b'\t')).count();
        self.0 = &self.0[count..];
        count
    }
}

/// Formats a number so that YAML 1.1 reads it back: a float always has a decimal point.
pub(super) fn number_text(number: &Number) -> String {
    let text = python::number(number);
    match text.split_once('e') {
        Some((mantissa, exponent)) if !mantissa.contains('.') => format!("{mantissa}.0e{exponent}"),
        _ => text,
    }
}
