//! What Patroni complains of in its log.

use std::collections::BTreeMap;

use tests::Node;

/// The levels that are worth a look, as they stand in a line.
const LEVELS: [&str; 3] = [" WARNING: ", " ERROR: ", " CRITICAL: "];

/// Every complaint of Patroni on a node, in the form that it has for any node, place and time; with the line that it was first seen in.
pub(super) fn complaints(node: &Node) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    // PostgreSQL writes into the same file, with a dot before its milliseconds.
    let of_patroni = |line: &&str| line.as_bytes().get("2026-12-18 15:55:43".len()) == Some(&b',') || line.starts_with("Traceback");
    for line in node.read_log().lines().filter(of_patroni) {
        if let Some(level) = LEVELS.iter().find(|level| line.contains(*level)) {
            let (_, text) = line.split_once(level).unwrap_or_default();
            found
                .entry(format!("{}: {}", level.trim_matches([' ', ':']), general(text)))
                .or_insert_with(|| format!("{}: {line}", node.name));
        } else if line.starts_with("Traceback") {
            found.entry(line.to_owned()).or_insert_with(|| format!("{}: {line}", node.name));
        }
    }
    found
}

/// The text without what belongs to one run: every word with a digit in it (names, addresses, positions, times) is one and the same.
fn general(text: &str) -> String {
    let word = |character: char| character.is_alphanumeric() || matches!(character, '_' | '-' | '.' | ':' | '/' | '+');
    let mut general = String::new();
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let end = if word(first) { rest.find(|character| !word(character)).unwrap_or(rest.len()) } else { first.len_utf8() };
        let (piece, after) = rest.split_at(end);
        general.push_str(if piece.contains(|character: char| character.is_ascii_digit()) { "#" } else { piece });
        rest = after;
    }
    general
}

#[test]
fn complaints_of_the_same_kind_are_the_same() {
    assert_eq!(general("Request failed to pg1: GET http://127.1.2.3:8008/patroni (timeout=2)"), "Request failed to # GET # (timeout=#)");
}
