//! Splits a command line into arguments as a POSIX shell would, without running one.

/// A quote that is not closed, or a backslash at the very end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unbalanced {
    /// A quote is not closed.
    #[error("unterminated quote")]
    Quote,
    /// Nothing follows the last backslash.
    #[error("trailing backslash")]
    Escape,
}

/// Splits `text` into words. Text in single quotes is literal. In double quotes, a backslash escapes `"` and `\`. Outside quotes, a
/// backslash escapes any character. `#` is an ordinary character.
///
/// # Errors
///
/// A quote is not closed, or nothing follows the last backslash.
pub fn split(text: &str) -> Result<Vec<String>, Unbalanced> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match character {
            ' ' | '\t' | '\r' | '\n' => words.extend(word.take()),
            '\'' => {
                let word = word.get_or_insert_default();
                loop {
                    match characters.next().ok_or(Unbalanced::Quote)? {
                        '\'' => break,
                        inside => word.push(inside),
                    }
                }
            }
            '"' => {
                let word = word.get_or_insert_default();
                loop {
                    match characters.next().ok_or(Unbalanced::Quote)? {
                        '"' => break,
                        '\\' => match characters.next().ok_or(Unbalanced::Escape)? {
                            escaped @ ('"' | '\\') => word.push(escaped),
                            other => word.extend(['\\', other]),
                        },
                        inside => word.push(inside),
                    }
                }
            }
            '\\' => {
                let escaped = characters.next().ok_or(Unbalanced::Escape)?;
                word.get_or_insert_default().push(escaped);
            }
            plain => word.get_or_insert_default().push(plain),
        }
    }
    words.extend(word);
    Ok(words)
}

/// Removes the quotes if `text` is one quoted word. Any other text is returned unchanged.
pub fn unquote(text: &str) -> String {
    match split(text) {
        Ok(words) if words.len() == 1 => words.into_iter().next().unwrap_or_default(),
        _ => text.to_owned(),
    }
}

/// Quotes `word` as one argument of a shell command.
#[doc(hidden)]
pub fn quote(word: &str) -> String {
    let is_plain = word.chars().all(|letter| letter.is_ascii_alphanumeric() || "/._-:=".contains(letter));
    if is_plain && !word.is_empty() { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{Unbalanced, split, unquote};

    #[test]
    fn words_are_split_by_shell_rules() {
        let cases: &[(&str, &[&str])] = &[
            ("", &[]),
            ("  a  b\t c\n", &["a", "b", "c"]),
            ("'a b' \"c d\"", &["a b", "c d"]),
            (r#"a\ b "c\"d\\e\f" 'g\h'"#, &["a b", r#"c"d\e\f"#, r"g\h"]),
            (r#"--x="y z"'!'"#, &["--x=y z!"]),
            ("'' \"\"", &["", ""]),
            ("a #b", &["a", "#b"]),
        ];
        for (text, words) in cases {
            let expected: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
            assert_eq!(split(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn unterminated_quote_or_escape_is_rejected() {
        assert_eq!(split("a 'b"), Err(Unbalanced::Quote));
        assert_eq!(split("a \"b"), Err(Unbalanced::Quote));
        assert_eq!(split("a \\"), Err(Unbalanced::Escape));
    }

    #[test]
    fn unquote_strips_quotes_only_from_single_word() {
        assert_eq!(unquote("\"bar baz\""), "bar baz");
        assert_eq!(unquote("\"a multi\" \"quoted string\""), "\"a multi\" \"quoted string\"");
        assert_eq!(unquote("unbalanced \"quoted string"), "unbalanced \"quoted string");
        assert_eq!(unquote(""), "");
        assert_eq!(unquote("plain"), "plain");
    }

    proptest! {
        #[test]
        fn garbage_never_panics(text in any::<String>()) {
            let _ = split(&text);
            let _ = unquote(&text);
        }

        #[test]
        fn single_quoted_word_is_preserved(word in "[^']{1,20}") {
            prop_assert_eq!(split(&format!("'{word}'")), Ok(vec![word]));
        }
    }
}
