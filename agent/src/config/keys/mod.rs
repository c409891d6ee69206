//! The configuration keys. One [`table`] says which keys exist, what `--validate-config` requires of them, and which have a variable.

mod table;

pub(super) use self::table::{AUTHENTICATION_KEYS, KEYS_BY_ROLE, dynamic, is_postgresql_setting, root};

/// The lowest `ttl` that Patroni accepts, in seconds. Only `quorate.low_ttl` allows less.
pub(crate) const STANDARD_MIN_TTL: u16 = 20;

#[derive(Clone, Debug)]
pub(super) struct Key {
    pub(super) name: &'static str,
    pub(super) presence: Presence,
    pub(super) rule: Rule,
    /// Whether a `PATRONI_*` variable sets it. The variables of a store's options are recognized by their suffix instead.
    pub(super) has_variable: bool,
}

/// What `--validate-config` requires of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    /// Nothing, even of its value. Patroni does not validate it, and the agent reports a problem when it reads the key.
    Unchecked,
    Required,
    Optional,
    /// It is checked as an empty string if it is absent.
    OrEmpty,
    /// At least one of the adjacent keys with this presence is set.
    OneOf,
    /// At most one of the adjacent keys with this presence is set.
    AtMostOneOf,
}

/// A constraint on a value.
#[derive(Clone, Debug)]
pub(super) enum Rule {
    Anything,
    /// The value has this type.
    Is(Type),
    /// The value has this type, if one is given, and passes the check.
    Passes(Option<Type>, Check),
    /// A number within bounds, optionally with a unit.
    Number {
        strictly: bool,
        least: Option<i64>,
        most: Option<i64>,
        unit: Option<&'static str>,
        aligned: Option<i64>,
    },
    /// One of a fixed set of strings.
    Choice {
        words: &'static [&'static str],
        exactly: bool,
    },
    /// A mapping with these keys.
    Section(Vec<Key>, OtherKeys),
    /// A non-empty list whose items all satisfy this rule.
    Each(Box<Rule>),
    /// The value satisfies at least one of these rules.
    Either(Vec<Rule>),
    /// A directory with PostgreSQL's programs. An empty string means `PATH`.
    BinDirectory,
}

/// The meaning of the keys that a section does not list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OtherKeys {
    /// They are ignored, with a warning.
    Unknown,
    /// They may hold the options of a command, under a name that the operator chooses.
    Methods,
    /// The operator chooses them, as with tags and parameters.
    Free,
}

/// The JSON types.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Type {
    Text,
    Boolean,
    Integer,
    List,
    Mapping,
}

/// A check that `validate` implements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Check {
    ConnectAddress,
    ConsulHost,
    DataDir,
    Ipv4,
    Ipv6,
    Listen,
    ListenOnSeveral,
    LogFormat,
    Program,
    Reachable,
    ReachableList,
    ResolvableList,
    SynchronousMode,
    WatchdogMode,
}

impl Rule {
    /// Returns the keys of a section, or `None` if the value may have any keys.
    pub(super) fn known_keys(&self) -> Option<&[Key]> {
        match self {
            Self::Section(keys, OtherKeys::Unknown | OtherKeys::Methods) => Some(keys),
            _ => None,
        }
    }

    /// Returns every key below this rule that is not a section of known keys, with its path.
    pub(super) fn settings(&self) -> Vec<(Vec<&'static str>, &Key)> {
        let mut found = Vec::new();
        for key in self.known_keys().unwrap_or_default() {
            if key.rule.known_keys().is_none() {
                found.push((vec![key.name], key));
            }
            found.extend(key.rule.settings().into_iter().map(|(path, inner)| ([vec![key.name], path].concat(), inner)));
        }
        found
    }
}
