//! Accepts two forms that PyYAML reads and the YAML specification forbids: a comment directly after a quote or a bracket, and quoted text
//! that continues at its key's indentation. Inserting spaces makes both valid, and changes no value and no line number.

use serde_saphyr::granit_parser::{ErrorKind, Parser};

/// The limit on the total bytes parsed, because each repair parses the text again from the start.
const MAX_SCANNED_BYTES: usize = 32 << 20;

/// Returns `text` with the missing spaces inserted, if it needs some and has no other syntax error.
pub(super) fn repaired(text: &str) -> Option<String> {
    let mut repaired = text.to_owned();
    let mut scanned = 0;
    while scanned < MAX_SCANNED_BYTES {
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
