//! Redacts passwords from configuration text that is quoted in messages.
//!
//! The quoted text is malformed, so secrets are recognized by the key names before them rather than by structure.

pub(crate) use dcs_core::options::hide_in_urls;

/// The replacement text for a secret.
const HIDDEN: &str = "***";

/// A key that contains one of these words holds a secret.
const SECRET_WORDS: [&str; 7] = ["passw", "token", "auth", "digest", "secret", "cipher-pass", "encryption_key"];

/// Whether `text` contains the name of a secret setting.
fn names_secret(text: &str) -> bool {
    // `server_tokens` is not a secret.
    let text = text.to_ascii_lowercase().replace("server_tokens", "");
    SECRET_WORDS.iter().any(|word| text.contains(word))
}

/// Returns the `value` of `key`, with secrets redacted.
pub(super) fn hide_under(key: &str, value: &str) -> String {
    // Operators sometimes write `user:password` or a list instead of this section.
    let is_secret = if key == "authentication" { value.contains(':') } else { names_secret(key) };
    if is_secret { HIDDEN.to_owned() } else { hide(value) }
}

/// Returns `text` redacted from its first secret to the end, and with the credentials in URLs redacted.
pub(super) fn hide(text: &str) -> String {
    let lower = text.to_ascii_lowercase();
    let value_of = |(at, _): (usize, &str)| {
        let after_key = lower[at..].trim_start_matches(|c: char| c.is_alphanumeric() || matches!(c, '_' | '-' | '"' | '\''));
        let value = after_key.trim_start_matches([':', ';', '=', ' ', '\t']);
        (value.len() < after_key.len() && !value.is_empty()).then_some(text.len() - value.len())
    };
    match SECRET_WORDS.iter().flat_map(|word| lower.match_indices(*word)).filter_map(value_of).min() {
        Some(value) => hide_in_urls(&text[..value]) + HIDDEN,
        None => hide_in_urls(text),
    }
}

/// Returns the last of `lines` with secrets redacted. `lines` is the start of a YAML text, whose last line may continue an earlier value.
pub(super) fn hide_in_last(lines: &[&str]) -> String {
    let Some((line, above)) = lines.split_last() else { return String::new() };
    let indentation = |line: &str| line.len() - line.trim_start().len();
    let is_content = |line: &str| line.trim_start().starts_with(|first| first != '#');
    let has_key = line.contains(": ") || line.trim_end().ends_with(':');
    let mut above = above.iter().rev().filter(|other| is_content(other));
    // The line may be the value of the previous key, with its indentation missing.
    let follows_secret = !has_key && above.clone().next().is_some_and(|previous| names_secret(previous));
    let parent = above.find(|other| indentation(other) < indentation(line));
    let is_within_secret = parent.is_some_and(|parent| names_secret(parent) && !(has_key && parent.trim() == "authentication:"));
    if follows_secret || is_within_secret { format!("{}{HIDDEN}", &line[..indentation(line)]) } else { hide(line) }
}

#[cfg(test)]
mod tests {
    use proptest::proptest;

    use super::*;

    #[test]
    fn redaction_hides_secret_and_keeps_preceding_text() {
        for (text, shown) in [
            ("password: x", "password: ***"),
            ("password:x", "password:***"),
            ("password x", "password ***"),
            ("[{'username': 'a', 'password': 'x'}]", "[{'username': 'a', 'password': ***"),
            ("command: PGPASSWORD=x psql", "command: PGPASSWORD=***"),
            ("- host all all all ldap ldapbindpasswd=x", "- host all all all ldap ldapbindpasswd=***"),
            ("https://u:x@y/z@h:1, http://i:2", "https://***@h:1, http://i:2"),
            ("{url:https://h,password:x@y}", "{url:https://h,password:***"),
            ("`u:x@h:1` is no host of a@b", "`***@h:1` is no host of a@b"),
            ("authentication:", "authentication:"),
            ("cacert: /etc/auth/ca.crt", "cacert: /etc/auth/ca.crt"),
        ] {
            assert_eq!(hide(text), shown);
        }
    }

    #[test]
    fn secret_on_continuation_line_is_redacted() {
        assert_eq!(hide_in_last(&["password: >-", "", "  x: y"]), "  ***");
        assert_eq!(hide_in_last(&["password:", "# new since May", "  x"]), "  ***");
        assert_eq!(hide_in_last(&["password:", "x"]), "***");
        assert_eq!(hide_in_last(&["auth_data:", "  scheme: u:x"]), "  ***");
        assert_eq!(hide_in_last(&["authentication:", "  username: a"]), "  username: a");
        assert_eq!(hide_in_last(&["password: x", "name: a"]), "name: a");
    }

    proptest! {
        #[test]
        fn redaction_never_splits_multibyte_character(text in "(PASSW|auth|://|[@: \n\u{a0}İß]){0,20}") {
            hide_in_last(&text.lines().collect::<Vec<_>>());
        }
    }
}
