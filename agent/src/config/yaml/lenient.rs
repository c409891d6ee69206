//! Two forms that PyYAML reads and the YAML specification forbids: a comment directly after a quote or a bracket, and quoted text that
//! continues at its key's indentation. Both become valid with more spaces, which change no value and no line number.

use serde_saphyr::granit_parser::{ErrorKind, Parser};

/// Each repair parses the text again up to that place. This limits the total, in bytes.
const MOST_SCANNED: usize = 32 << 20;

/// `text` with the missing spaces, if it needs some and has no other syntax error.
pub(super) fn repaired(text: &str) -> Option<String> {
    let mut repaired = text.to_owned();
    let mut scanned = 0;
    while scanned < MOST_SCANNED {
        let mut column = 0;
        let first_error = Parser::new_from_str(&repaired).find_map(|event| event.map(|(_, span)| column = span.start.col()).err());
        let Some(error) = first_error else { return (repaired.len() > text.len()).then_some(repaired) };
        let spaces = match error.kind() {
            ErrorKind::CommentNotSeparated => 1,
            ErrorKind::InvalidQuotedScalarIndent => column.min(100) + 2,
            _ => return None,
        };
        let (at, _) = repaired.char_indices().nth(error.marker().index())?;
        repaired.insert_str(at, &" ".repeat(spaces));
        scanned += repaired.len();
    }
    None
}
