//! Quoting for the printed commands. Pure.

pub(super) use crate::config::quoted;

/// A basic regular expression, for use between `|` signs, that matches `text`.
pub(super) fn pattern(text: &str) -> String {
    escaped(text, r"\.*[]^$|")
}

/// The replacement of a `sed` command, between `|` signs, that yields `text`.
pub(super) fn replacement(text: &str) -> String {
    escaped(text, r"\&|").replace('\n', r"\n")
}

fn escaped(text: &str, special: &str) -> String {
    let mut result = String::new();
    for letter in text.chars() {
        if special.contains(letter) {
            result.push('\\');
        }
        result.push(letter);
    }
    result
}
