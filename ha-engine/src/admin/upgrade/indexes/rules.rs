//! The rules that differ between major versions, and the indexes that depend on them. Performs no I/O.
//!
//! `pg_upgrade` keeps an index's entries, and the new version searches them under its own rules. The release notes list only some of
//! these changes, so the list is also based on comparing the versions' results. The upgrade drills search every index that is not reported.

use std::collections::BTreeSet;

/// The features that an index, or a stored column in it, depends on.
#[derive(Clone, Debug, Default)]
pub(super) struct Usage {
    /// The names of the index's operator classes, functions and type output functions, and the words in user-defined functions.
    pub(super) words: BTreeSet<String>,
    /// Whether the index calls a user-defined function, whose collations and search configurations are unknown.
    pub(super) calls_user_function: bool,
    /// Whether `simple` is the only text search configuration that the index names.
    pub(super) has_only_simple_search: bool,
    /// Whether the index has a type whose equal values can differ in representation, which B-tree deduplication did not account for.
    pub(super) has_inexact_equality: bool,
    /// Whether one of the index's collations takes its case mappings from PostgreSQL's own Unicode tables.
    pub(super) has_builtin_collation: bool,
    /// Whether the new programs have a different version of one of the index's collations.
    pub(super) has_changed_collation: bool,
}

/// The locale and the encoding of a database.
#[derive(Clone, Copy, Debug)]
pub(super) struct Database {
    pub(super) has_libc_provider: bool,
    pub(super) has_builtin_collation: bool,
    pub(super) is_multibyte: bool,
    /// Whether a text search configuration uses an `unaccent` dictionary.
    pub(super) unaccents_searches: bool,
}

struct Rule {
    /// The releases that changed the rule.
    changed_in: &'static [u32],
    subject: &'static str,
    applies: fn(&Usage, Database) -> bool,
}

const RULES: [Rule; 8] = [
    Rule {
        changed_in: &[180_000, 190_000],
        subject: "how full-text search and pg_trgm read letters with the ICU and builtin providers",
        applies: |usage, database| !database.has_libc_provider && (usage.searches_text() || usage.mentions(&["trgm"])),
    },
    Rule {
        changed_in: &[180_000, 190_000],
        subject: "the stemmers of full-text search",
        applies: |usage, _| usage.searches_text() && (!usage.has_only_simple_search || usage.calls_user_function),
    },
    Rule {
        changed_in: &[180_000, 190_000],
        subject: "the Unicode version of the builtin provider",
        applies: |usage, database| {
            let uses_database_collation = usage.mentions(&["citext", "ltree"]) || usage.calls_user_function;
            (usage.has_builtin_collation && usage.classifies_letters()) || (database.has_builtin_collation && uses_database_collation)
        },
    },
    Rule {
        changed_in: &[150_000, 160_000, 180_000, 190_000],
        subject: "the Unicode version of normalize()",
        applies: |usage, _| usage.calls(&["normalize", "normalized", "is_normalized", "unicode_assigned"]),
    },
    Rule {
        changed_in: &[140_000, 150_000, 170_000, 180_000, 190_000],
        subject: "the rules of unaccent",
        applies: |usage, database| {
            usage.mentions(&["unaccent"]) || (database.unaccents_searches && usage.searches_text() && !usage.has_only_simple_search)
        },
    },
    Rule {
        changed_in: &[180_002],
        subject: "how ltree folds case",
        applies: |usage, database| usage.mentions(&["ltree"]) && (database.is_multibyte || !database.has_libc_provider),
    },
    Rule {
        changed_in: &[190_000],
        subject: "how fuzzystrmatch reads letters",
        applies: |usage, _| usage.mentions(&["metaphone", "soundex"]),
    },
    Rule {
        changed_in: &[190_000],
        subject: "B-tree deduplication for bpchar and oidvector",
        applies: |usage, _| usage.has_inexact_equality,
    },
];

/// Returns why an upgrade between these releases, such as 170_010 and 180_006, makes an index with this `usage` outdated, if it does.
pub(super) fn reason(usage: &Usage, database: Database, (from, to): (u32, u32)) -> Option<String> {
    if usage.has_changed_collation {
        return Some(format!("PostgreSQL {} has another version of a collation than the one that sorted the text", to / 10_000));
    }
    RULES.iter().find_map(|rule| {
        let release = rule.changed_in.iter().find(|release| from < **release && **release <= to)?;
        (rule.applies)(usage, database).then(|| format!("PostgreSQL {} changes {}", release / 10_000, rule.subject))
    })
}

impl Usage {
    fn calls(&self, names: &[&str]) -> bool {
        names.iter().any(|name| self.words.contains(*name))
    }

    fn mentions(&self, parts: &[&str]) -> bool {
        self.words.iter().any(|word| parts.iter().any(|part| word.contains(part)))
    }

    fn searches_text(&self) -> bool {
        self.mentions(&["tsvectorout", "to_tsvector", "to_tsquery"])
    }

    /// Whether the index depends on letter case or character classes. `~` and `ILIKE` use functions like `textregexeq` and `texticlike`.
    fn classifies_letters(&self) -> bool {
        self.calls(&["lower", "upper", "initcap", "casefold", "substring"])
            || self.mentions(&["regex", "iclike", "icnlike"])
            || self.calls_user_function
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIBC: Database =
        Database { has_libc_provider: true, has_builtin_collation: false, is_multibyte: true, unaccents_searches: false };
    const ICU: Database = Database { has_libc_provider: false, ..LIBC };
    const BUILTIN: Database = Database { has_builtin_collation: true, ..ICU };

    fn usage(words: &str) -> Usage {
        Usage { words: words.split(' ').map(str::to_owned).collect(), ..Usage::default() }
    }

    #[test]
    fn index_is_outdated_only_if_it_uses_a_changed_rule() {
        let builtin = |words| Usage { has_builtin_collation: true, ..usage(words) };
        let simple = Usage { has_only_simple_search: true, ..usage("to_tsvector tsvectorout") };
        let (to_17, to_18, to_19) = ((160_014, 170_010), (170_010, 180_006), (180_006, 190_000));
        for (usage, database, versions, expected) in [
            (usage("gin_trgm_ops"), ICU, to_18, Some("18 changes how full-text")),
            (usage("gist_trgm_ops"), BUILTIN, to_19, Some("19 changes how full-text")),
            (usage("gin_trgm_ops"), ICU, to_17, None),
            (usage("gin_trgm_ops"), LIBC, to_18, None),
            (simple.clone(), ICU, to_18, Some("full-text")),
            (simple, LIBC, to_18, None),
            (usage("tsvectorout"), LIBC, (130_023, 190_000), Some("18 changes the stemmers")),
            (usage("tsvectorout"), LIBC, to_17, None),
            (usage("tsvectorout"), Database { unaccents_searches: true, ..LIBC }, to_17, Some("unaccent")),
            (builtin("text_ops lower"), LIBC, to_18, Some("builtin provider")),
            (builtin("texticregexeq"), BUILTIN, to_19, Some("builtin provider")),
            (builtin("text_ops md5"), BUILTIN, to_18, None),
            (usage("text_ops lower"), BUILTIN, to_18, None),
            (usage("text_ops lower"), ICU, to_18, None),
            (usage("citext_ops"), BUILTIN, to_18, Some("builtin provider")),
            (usage("citext_ops"), LIBC, to_18, None),
            (usage("normalize"), LIBC, (140_023, 150_018), Some("normalize")),
            (usage("normalize"), LIBC, to_17, None),
            (usage("f_unaccent"), LIBC, (150_018, 160_014), None),
            (usage("gist_ltree_ops"), LIBC, (180_001, 190_000), Some("ltree")),
            (usage("gist_ltree_ops"), LIBC, to_19, None),
            (usage("gist_ltree_ops"), Database { is_multibyte: false, ..LIBC }, to_18, None),
            (usage("dmetaphone_alt"), LIBC, to_19, Some("fuzzystrmatch")),
            (Usage { has_inexact_equality: true, ..usage("bpchar_ops") }, LIBC, to_19, Some("deduplication")),
            (usage("bpchar_ops"), LIBC, to_19, None),
            (Usage { has_changed_collation: true, ..usage("text_ops") }, LIBC, to_17, Some("another version of a collation")),
        ] {
            match (reason(&usage, database, versions), expected) {
                (Some(reason), Some(expected)) => assert!(reason.contains(expected), "{reason} for {usage:?}"),
                (reason, _) => assert_eq!(reason.as_deref(), expected, "{usage:?} in {database:?}, {versions:?}"),
            }
        }
    }
}
