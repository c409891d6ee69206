//! Finds YAML tags that Patroni's loader refuses.
//!
//! `password: !Secret123` is a tag on an empty value. The YAML library ignores unknown tags, which would drop the password.

use serde_saphyr::granit_parser::{Marker, Parser, Tag};

/// The tags that PyYAML's safe loader accepts, each written with `!!`, as in `!!str`.
const STANDARD: [&str; 14] =
    ["binary", "bool", "float", "int", "map", "merge", "null", "omap", "pairs", "seq", "set", "str", "timestamp", "value"];

/// Returns the line and column of the first unknown or malformed tag, both counted from 1.
pub(super) fn first_unknown(text: &str) -> Option<(usize, usize)> {
    if !text.contains('!') {
        return None;
    }
    for event in Parser::new_from_str(text) {
        let at = match event {
            Ok((event, span)) if event.tag().is_some_and(|tag| !is_standard(tag)) => span.tag_start().unwrap_or(span.start),
            Ok(_) => continue,
            Err(error) if is_in_tag(text, error.marker()) => *error.marker(),
            // The main pass reports every other syntax error.
            Err(_) => return None,
        };
        return Some((at.line(), at.col() + 1));
    }
    None
}

fn is_standard(tag: &Tag) -> bool {
    let name = [tag.handle(), tag.suffix()].concat();
    name == "!" || name.strip_prefix("tag:yaml.org,2002:").is_some_and(|name| STANDARD.contains(&name))
}

/// Whether the word at `at` begins with `!`, as `!Secret{1` and `!Sec!ret` do.
fn is_in_tag(text: &str, at: &Marker) -> bool {
    let line = text.lines().nth(at.line().saturating_sub(1)).unwrap_or_default();
    let prefix: String = line.chars().take(at.col() + 1).collect();
    prefix.split_whitespace().next_back().is_some_and(|word| word.trim_start_matches(['[', '{']).starts_with('!'))
}
