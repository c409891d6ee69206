//! Removes credentials from text that other programs have printed.

use dcs_core::options::hide_in_urls;

const HIDDEN: &str = "***";

/// A name that contains one of these words denotes a secret.
const SECRET_WORDS: [&str; 7] = ["passw", "passphrase", "secret", "token", "credential", "signature", "authorization"];

/// A name whose last part is one of these also denotes a secret, as in `--repo1-cipher-pass` or `AZURE_ACCOUNT_KEY`.
const SECRET_ENDINGS: [&str; 6] = ["pass", "pwd", "key", "apikey", "accountkey", "sig"];

/// The minimum length of an environment variable's value that is redacted. A shorter value would match ordinary words.
const MIN_SECRET_LENGTH: usize = 6;

/// Returns `text` without the credentials in URLs, and without the values of options that name a secret.
pub fn without_credentials(text: &str) -> String {
    hide_values(&hide_in_urls(text))
}

/// Returns a program's `output` without credentials, including the secret values among its environment `variables`.
pub(crate) fn redact(output: &str, variables: impl Iterator<Item = (String, String)>) -> String {
    let mut text = output.to_owned();
    for (name, value) in variables {
        let is_path = value.starts_with('/');
        if is_secret_name(&name) && value.len() >= MIN_SECRET_LENGTH && !is_path {
            text = text.replace(&value, HIDDEN);
        }
    }
    without_credentials(&text)
}

fn is_secret_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let ending = name.rsplit(['-', '_']).next().unwrap_or_default();
    SECRET_WORDS.iter().any(|word| name.contains(word)) || SECRET_ENDINGS.contains(&ending)
}

fn is_name_char(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '_' | '-')
}

fn hide_values(text: &str) -> String {
    let mut kept = String::new();
    let mut rest = text;
    while let Some(start) = rest.find(is_name_char) {
        let end = rest[start..].find(|character| !is_name_char(character)).map_or(rest.len(), |length| start + length);
        let name = &rest[start..end];
        kept.push_str(&rest[..end]);
        rest = &rest[end..];
        if let Some(value) = secret_after(name, rest) {
            kept.push_str(&rest[..rest.len() - value.len()]);
            kept.push_str(HIDDEN);
            rest = after_value(value);
        }
    }
    kept + rest
}

/// Returns the suffix of `rest` that begins with the value of `name`, if `name` denotes a secret.
fn secret_after<'a>(name: &str, rest: &'a str) -> Option<&'a str> {
    if !is_secret_name(name) {
        return None;
    }
    // In prose, as in "the key: it is damaged", a colon introduces no value.
    let is_label = ["password", "secret", "token", "authorization"].iter().any(|label| name.to_ascii_lowercase().ends_with(label));
    let separated = rest.trim_start_matches(['"', '\'']).trim_start_matches(' ');
    let value = match separated.chars().next()? {
        '=' => &separated[1..],
        ':' if is_label => &separated[1..],
        '-' => return None,
        _ if name.starts_with("--") && rest.starts_with(' ') => rest,
        _ => return None,
    };
    let value = value.trim_start_matches(' ');
    let value = ["Bearer ", "Basic "].iter().find_map(|scheme| value.strip_prefix(scheme)).unwrap_or(value);
    (!value.is_empty()).then_some(value)
}

fn after_value(value: &str) -> &str {
    let Some(quote) = value.chars().next().filter(|first| matches!(first, '"' | '\'')) else {
        return value.trim_start_matches(|character: char| !character.is_whitespace());
    };
    let mut characters = value[1..].chars();
    while let Some(character) = characters.next() {
        if character == quote {
            break;
        }
        if character == '\\' {
            characters.next();
        }
    }
    characters.as_str()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn redacted(text: &str) -> String {
        let variables = [("AWS_SECRET_ACCESS_KEY", "Sesame4711"), ("PGPASSFILE", "/srv/pgpass"), ("PGUSER", "postgres")];
        redact(text, variables.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())))
    }

    #[test]
    fn credentials_are_removed() {
        for (given, wanted) in [
            ("ERROR: cannot list https://backup:hunter2@host/base", "ERROR: cannot list https://***@host/base"),
            (r"host=a password='it\'s mine' user=b", "host=a password=*** user=b"),
            ("--repo1-s3-key-secret=hunter2 --repo1-cipher-pass hunter2 x", "--repo1-s3-key-secret=*** --repo1-cipher-pass *** x"),
            ("GET https://host/a?sv=1&sig=hunter2 failed", "GET https://host/a?sv=1&sig=*** failed"),
            (r#"{"token": "hunter2"} Authorization: Bearer hunter2"#, r#"{"token": ***} Authorization: Bearer ***"#),
            ("access denied for Sesame4711.", "access denied for ***."),
        ] {
            assert_eq!(redacted(given), wanted);
        }
    }

    #[test]
    fn ordinary_errors_are_unchanged() {
        for text in [
            r#"password authentication failed for user "postgres""#,
            "fe_sendauth: no password supplied; see /srv/pgpass",
            "Key (id)=(5) already exists",
            "cannot read the key: it is damaged",
            "pg_dump --no-password --file=x",
        ] {
            assert_eq!(redacted(text), text);
        }
    }

    proptest! {
        #[test]
        fn password_is_removed_after_any_prefix(before in "[^'\"]{0,40}") {
            let found = redacted(&format!("{before} x password=hunter2"));
            prop_assert!(!found.contains("hunter2"), "{found}");
        }
    }
}
