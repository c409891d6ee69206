//! Suggests a correction for a misspelled name.

/// Returns the known name that is closest to `key`, if it is at most `max_edits` edits away.
pub(super) fn nearest<'a>(key: &str, known: impl Iterator<Item = &'a str>, max_edits: usize) -> Option<&'a str> {
    // Each letter that only one of the two names contains costs an edit. That rules out most names cheaply.
    let missing = |from: &str, other: &str| from.chars().filter(|letter| !other.contains(*letter)).count();
    known
        .filter(|name| name.len().abs_diff(key.chars().count()) <= max_edits && missing(key, name).max(missing(name, key)) <= max_edits)
        .map(|name| (strsim::damerau_levenshtein(key, name), name))
        .filter(|(distance, _)| *distance <= max_edits)
        .min()
        .map(|(_, name)| name)
}
