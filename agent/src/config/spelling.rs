//! Suggests a correction for a misspelled name.

/// The known name that `key` is probably a typo of: at most `allowed` edits away.
pub(super) fn nearest<'a>(key: &str, known: impl Iterator<Item = &'a str>, allowed: usize) -> Option<&'a str> {
    // Each letter that only one of them has costs an edit. That rules out most names cheaply.
    let missing = |from: &str, other: &str| from.chars().filter(|letter| !other.contains(*letter)).count();
    known
        .filter(|name| name.len().abs_diff(key.chars().count()) <= allowed && missing(key, name).max(missing(name, key)) <= allowed)
        .map(|name| (strsim::damerau_levenshtein(key, name), name))
        .filter(|(distance, _)| *distance <= allowed)
        .min()
        .map(|(_, name)| name)
}
