//! Sets of standby names, and parsing and formatting of `synchronous_standby_names`.

use std::collections::BTreeMap;
use std::fmt;

use dcs_core::model::MemberName;

/// A set of standby names. Names are compared case-insensitively, as in PostgreSQL, and keep their spelling.
#[derive(Clone, Debug, Default)]
pub struct Names(BTreeMap<String, MemberName>);

impl Names {
    /// Whether the set contains `name`.
    pub fn contains(&self, name: &str) -> bool {
        self.0.contains_key(&name.to_lowercase())
    }

    /// Adds `name`. A name that is already present keeps its spelling.
    pub fn insert(&mut self, name: MemberName) {
        self.0.entry(name.as_str().to_lowercase()).or_insert(name);
    }

    /// Returns the number of names.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the names in case-insensitive order.
    pub fn iter(&self) -> impl Iterator<Item = &MemberName> {
        self.0.values()
    }

    /// Returns the names in case-sensitive order, as in `/sync`.
    pub fn sorted(&self) -> Vec<MemberName> {
        let mut names: Vec<MemberName> = self.0.values().cloned().collect();
        names.sort();
        names
    }

    /// Returns the names that are in either set.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        self.iter().chain(other.iter()).cloned().collect()
    }

    /// Returns the names that are in both sets.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        self.filtered(|key| other.0.contains_key(key))
    }

    /// Returns the names that are not in `other`.
    #[must_use]
    pub fn difference(&self, other: &Self) -> Self {
        self.filtered(|key| !other.0.contains_key(key))
    }

    /// Returns the set without `name`.
    #[must_use]
    pub fn without(&self, name: &str) -> Self {
        let removed = name.to_lowercase();
        self.filtered(|key| *key != removed)
    }

    /// Returns the set with `name` added.
    #[must_use]
    pub fn with(&self, name: &MemberName) -> Self {
        let mut names = self.clone();
        names.insert(name.clone());
        names
    }

    /// Whether every name is also in `other`.
    pub fn is_subset(&self, other: &Self) -> bool {
        self.0.keys().all(|key| other.0.contains_key(key))
    }

    fn filtered(&self, keep: impl Fn(&String) -> bool) -> Self {
        Self(self.0.iter().filter(|(key, _)| keep(key)).map(|(key, name)| (key.clone(), name.clone())).collect())
    }

    /// Formats the set as `['a', 'b']`, the way Patroni logs lists.
    pub fn as_list(&self) -> String {
        let names: Vec<String> = self.sorted().iter().map(|name| format!("'{name}'")).collect();
        format!("[{}]", names.join(", "))
    }
}

impl PartialEq for Names {
    fn eq(&self, other: &Self) -> bool {
        self.0.keys().eq(other.0.keys())
    }
}

impl Eq for Names {}

impl FromIterator<MemberName> for Names {
    fn from_iter<I: IntoIterator<Item = MemberName>>(names: I) -> Self {
        let mut set = Self::default();
        names.into_iter().for_each(|name| set.insert(name));
        set
    }
}

/// Formats the set as `a, b`.
impl fmt::Display for Names {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<String> = self.sorted().iter().map(ToString::to_string).collect();
        f.write_str(&names.join(", "))
    }
}

/// The method by which `synchronous_standby_names` chooses standbys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Kind {
    /// The value is empty, so commits do not wait.
    #[default]
    Off,
    /// Commits wait for the first `number` standbys that are connected (`FIRST`).
    Priority,
    /// Commits wait for any `number` standbys (`ANY`).
    Quorum,
}

/// A parsed `synchronous_standby_names`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StandbyNames {
    /// The method of choosing standbys.
    pub kind: Kind,
    /// The number of standbys that a commit waits for.
    pub number: usize,
    /// The listed names, excluding `*`.
    pub names: Names,
    /// Whether `*` is listed, which matches any standby.
    pub everybody: bool,
}

/// An invalid `synchronous_standby_names`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("Unparsable synchronous_standby_names value '{text}': {problem}")]
pub struct Unparsable {
    /// The invalid value.
    pub text: String,
    /// The syntax error.
    pub problem: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Token {
    /// A bare word.
    Word(String),
    /// A name in double quotes.
    Quoted(String),
    Number(usize),
    Star,
    Comma,
    Open,
    Close,
}

fn tokens(text: &str) -> Result<Vec<Token>, &'static str> {
    let mut tokens = Vec::new();
    let mut rest = text.chars().peekable();
    while let Some(character) = rest.next() {
        tokens.push(match character {
            ' ' | '\t' | '\n' | '\r' | '\u{b}' | '\u{c}' => continue,
            ',' => Token::Comma,
            '(' => Token::Open,
            ')' => Token::Close,
            '*' => Token::Star,
            '"' => {
                let mut name = String::new();
                loop {
                    match rest.next() {
                        Some('"') if rest.next_if_eq(&'"').is_some() => name.push('"'),
                        Some('"') => break,
                        Some(character) => name.push(character),
                        None => return Err("unterminated quoted name"),
                    }
                }
                Token::Quoted(name)
            }
            '0'..='9' => {
                let mut number = character.to_string();
                while let Some(digit) = rest.next_if(char::is_ascii_digit) {
                    number.push(digit);
                }
                Token::Number(number.parse().map_err(|_| "a number that is too large")?)
            }
            character if is_name_start(character) => {
                let mut name = character.to_string();
                while let Some(character) = rest.next_if(|character| is_name_part(*character)) {
                    name.push(character);
                }
                Token::Word(name)
            }
            _ => return Err("unexpected character"),
        });
    }
    Ok(tokens)
}

fn is_name_start(character: char) -> bool {
    character.is_ascii_alphabetic() || character == '_' || !character.is_ascii()
}

fn is_name_part(character: char) -> bool {
    is_name_start(character) || character.is_ascii_digit() || character == '$'
}

impl StandbyNames {
    /// Parses `text` by PostgreSQL's grammar.
    ///
    /// # Errors
    ///
    /// PostgreSQL would reject `text` too.
    pub fn parse(text: &str) -> Result<Self, Unparsable> {
        let failed = |problem| Unparsable { text: text.to_owned(), problem };
        let tokens = tokens(text).map_err(failed)?;
        let is = |token: &Token, word: &str| matches!(token, Token::Word(found) if found.eq_ignore_ascii_case(word));
        let (kind, number, list) = match tokens.as_slice() {
            [] => return Ok(Self::default()),
            [word, Token::Number(number), Token::Open, list @ .., Token::Close] if is(word, "any") => (Kind::Quorum, *number, list),
            [word, Token::Number(number), Token::Open, list @ .., Token::Close] if is(word, "first") => (Kind::Priority, *number, list),
            [Token::Number(number), Token::Open, list @ .., Token::Close] => (Kind::Priority, *number, list),
            list => (Kind::Priority, 1, list),
        };
        let mut parsed = Self { kind, number, ..Self::default() };
        if list.len().is_multiple_of(2) {
            return Err(failed("a name is missing"));
        }
        for (index, token) in list.iter().enumerate() {
            match token {
                Token::Comma if index % 2 == 1 => {}
                _ if index % 2 == 1 => return Err(failed("a comma is missing")),
                Token::Star => parsed.everybody = true,
                // PostgreSQL compares the name with `*` after it has removed the quotes.
                Token::Quoted(name) if name == "*" => parsed.everybody = true,
                Token::Word(name) | Token::Quoted(name) => parsed.names.insert(MemberName::from(name.as_str())),
                _ => return Err(failed("a name is missing")),
            }
        }
        Ok(parsed)
    }

    /// Returns the standbys that commits are known to wait for. Empty if `*` is listed, because any standby may then acknowledge.
    pub fn named(&self) -> Names {
        if self.everybody { Names::default() } else { self.names.without(PLACEHOLDER) }
    }

    /// Returns how many of [`Self::named`] a commit waits for.
    pub fn number_of_named(&self) -> usize {
        self.number.min(self.named().len())
    }
}

/// The wildcard that matches any standby.
pub const EVERYBODY: &str = "*";

/// The name that strict mode waits for while there is no standby. Unlike `*`, it matches no WAL receiver by accident.
pub(crate) const PLACEHOLDER: &str = "__patroni_strict_sync_replica_placeholder__";

/// Returns `name`, quoted if PostgreSQL would otherwise parse it differently.
fn quote_if_needed(name: &str) -> String {
    let mut characters = name.chars();
    let plain = characters.next().is_some_and(|first| first.is_ascii_alphabetic() || first == '_')
        && characters.all(|character| character.is_ascii_alphanumeric() || character == '_' || character == '$')
        && !["first", "any"].iter().any(|word| name.eq_ignore_ascii_case(word));
    if plain { name.to_owned() } else { postgres_protocol::escape::escape_identifier(name) }
}

fn list(names: &Names) -> String {
    let names: Vec<String> = names.sorted().iter().map(|name| quote_if_needed(name.as_str())).collect();
    names.join(",")
}

/// Returns the value that makes commits wait for all of `names`.
pub fn all_of(names: &Names) -> String {
    match names.len() {
        0 | 1 => list(names),
        number => format!("{number} ({})", list(names)),
    }
}

/// Returns the value that makes commits wait for any `number` of `names`, or for a placeholder if `names` is empty.
pub fn any_of(number: usize, names: &Names) -> String {
    match (number, names.is_empty()) {
        (0, _) => String::new(),
        (_, true) => format!("ANY {number} ({PLACEHOLDER})"),
        (_, false) => format!("ANY {number} ({})", list(names)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::sync::testing::names;

    fn parse_fields(text: &str) -> Option<(Kind, usize, String, bool)> {
        let parsed = StandbyNames::parse(text).ok()?;
        Some((parsed.kind, parsed.number, parsed.names.to_string(), parsed.everybody))
    }

    /// Must hold: P17-7
    #[test]
    fn every_syntax_form_is_parsed_or_rejected() {
        let cases = [
            ("", Some((Kind::Off, 0, "", false))),
            ("  \t", Some((Kind::Off, 0, "", false))),
            ("a", Some((Kind::Priority, 1, "a", false))),
            ("a, \"b-c\", *", Some((Kind::Priority, 1, "a, b-c", true))),
            ("*", Some((Kind::Priority, 1, "", true))),
            ("\"*\"", Some((Kind::Priority, 1, "", true))),
            ("2 (a,b)", Some((Kind::Priority, 2, "a, b", false))),
            ("FiRsT 2 (\"a b\", c)", Some((Kind::Priority, 2, "a b, c", false))),
            ("aNy 1(a,b)", Some((Kind::Quorum, 1, "a, b", false))),
            ("ANY 1 (*)", Some((Kind::Quorum, 1, "", true))),
            ("\"a\"\"b\"", Some((Kind::Priority, 1, "a\"b", false))),
            ("any", Some((Kind::Priority, 1, "any", false))),
            ("first, b", Some((Kind::Priority, 1, "b, first", false))),
            ("_x$1", Some((Kind::Priority, 1, "_x$1", false))),
            ("a,", None),
            (",a", None),
            ("a b", None),
            ("1", None),
            ("ANY 4(\"a\" b)", None),
            ("2 (,)", None),
            ("2 ()", None),
            ("2 (a", None),
            ("\"a", None),
            ("a-b", None),
            ("(a)", None),
            ("99999999999999999999999 (a)", None),
        ];
        for (text, expected) in cases {
            let expected = expected.map(|(kind, number, names, everybody)| (kind, number, names.to_owned(), everybody));
            assert_eq!(parse_fields(text), expected, "{text}");
        }
    }

    /// Must hold: P17-7
    #[test]
    fn parse_error_quotes_invalid_value() {
        let error = StandbyNames::parse("a,").expect_err("the value ends with a comma");
        assert!(error.to_string().starts_with("Unparsable synchronous_standby_names value 'a,': "), "{error}");
    }

    /// Must hold: P17-1, P17-2
    #[test]
    fn all_of_and_any_of_format_expected_values() {
        let cases = [
            (all_of(&names("")), ""),
            (all_of(&names("a")), "a"),
            (all_of(&names("b a")), "2 (a,b)"),
            (all_of(&names("pg-2.x pg-1.x")), "2 (\"pg-1.x\",\"pg-2.x\")"),
            (all_of(&names("Any")), "\"Any\""),
            (any_of(0, &names("")), ""),
            (any_of(0, &names("a")), ""),
            (any_of(1, &names("a b")), "ANY 1 (a,b)"),
            (any_of(2, &names("first x\"y")), "ANY 2 (\"first\",\"x\"\"y\")"),
            (any_of(1, &names("")), "ANY 1 (__patroni_strict_sync_replica_placeholder__)"),
        ];
        for (text, expected) in cases {
            assert_eq!(text, expected);
        }
    }

    #[test]
    fn names_ignore_case_and_keep_spelling() {
        let mut set = names("Alpha beta");
        set.insert(MemberName::from("ALPHA"));
        assert_eq!((set.len(), set.to_string().as_str()), (2, "Alpha, beta"));
        assert!(set.contains("alphA") && set == names("alpha Beta"));
        assert_eq!(set.as_list(), "['Alpha', 'beta']");
        assert_eq!(set.difference(&names("BETA")), names("alpha"));
        assert_eq!(set.without("BETA"), names("alpha"));
    }

    proptest::proptest! {
        #[test]
        fn formatted_value_round_trips(list in proptest::collection::btree_set("[ -~äß]{1,8}", 0..5), number in 0_usize..4) {
            let set: Names = list.iter().filter(|name| *name != "*").map(|name| MemberName::from(name.as_str())).collect();
            let all = StandbyNames::parse(&all_of(&set)).expect("a valid value");
            proptest::prop_assert_eq!(&all.names, &set);
            proptest::prop_assert_eq!(all.number, set.len());
            let any = StandbyNames::parse(&any_of(number, &set)).expect("a valid value");
            if number > 0 {
                proptest::prop_assert_eq!((any.kind, any.number, &any.named(), any.everybody), (Kind::Quorum, number, &set, false));
            } else {
                proptest::prop_assert_eq!(any, StandbyNames::default());
            }
        }

        #[test]
        fn parser_never_panics(text in "[ -~\"(),*äß]{0,40}") {
            let _ = StandbyNames::parse(&text);
        }
    }
}
