//! Quoting for the printed commands. Pure.

/// `word` as one argument of a shell command.
pub(super) fn quoted(word: &str) -> String {
    let is_plain = word.chars().all(|letter| letter.is_ascii_alphanumeric() || "/._-:".contains(letter));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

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
