//! Chooses the style of a string: plain, single-quoted or double-quoted.

use super::resolve;

/// The context of a string.
#[derive(Clone, Copy, Debug)]
pub(super) struct Position {
    /// Whether the string is a mapping key on the same line as its value.
    pub key: bool,
    /// Whether the string is inside `{}` or `[]`.
    pub flow: bool,
}

/// The quoting style of a string.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    /// Without quotes.
    Plain,
    /// `'like this'`.
    Single,
    /// `"like this"`, with escapes.
    Double,
}

/// Properties of a string that rule out styles.
#[derive(Default)]
struct Analysis {
    outer_blank: bool,
    blank_before_break: bool,
    blank_after_break: bool,
    breaks: bool,
    unprintable: bool,
    /// Whether the string contains a character that is YAML syntax outside `{}` and `[]`.
    block_indicator: bool,
    /// Whether the string contains a character that is YAML syntax inside `{}` and `[]`.
    flow_indicator: bool,
}

/// Chooses the simplest style that reads back as the same string.
pub(super) fn shape(text: &str, position: Position) -> Shape {
    if text.is_empty() {
        return Shape::Single;
    }
    let analysis = analyze(text);
    let has_indicator = if position.flow { analysis.flow_indicator } else { analysis.block_indicator };
    let quote_free = !(has_indicator
        || analysis.outer_blank
        || analysis.blank_before_break
        || analysis.blank_after_break
        || analysis.breaks
        || analysis.unprintable);
    let single_quotable = !(analysis.blank_before_break || analysis.blank_after_break || analysis.unprintable);
    if quote_free && resolve::reads_as_string(text) {
        Shape::Plain
    } else if single_quotable && !(position.key && analysis.breaks) {
        Shape::Single
    } else {
        Shape::Double
    }
}

fn analyze(text: &str) -> Analysis {
    let mut analysis = Analysis::default();
    if text.starts_with("---") || text.starts_with("...") {
        analysis.block_indicator = true;
        analysis.flow_indicator = true;
    }
    let characters: Vec<char> = text.chars().collect();
    let last = characters.len() - 1;
    for (index, &character) in characters.iter().enumerate() {
        let before = index.checked_sub(1).map(|before| characters[before]);
        let blank_before = before.is_none_or(is_separator);
        let blank_after = characters.get(index + 1).copied().is_none_or(is_separator);
        let (block, flow) = is_indicator(character, index == 0, blank_before, blank_after);
        analysis.block_indicator |= block;
        analysis.flow_indicator |= flow;
        analysis.unprintable |= !printable(character);
        let outer = index == 0 || index == last;
        if character == ' ' {
            analysis.outer_blank |= outer;
            analysis.blank_after_break |= before.is_some_and(is_break);
        } else if is_break(character) {
            analysis.breaks = true;
            analysis.outer_blank |= outer;
            analysis.blank_before_break |= before == Some(' ');
        }
    }
    analysis
}

/// Whether the character is YAML syntax at its position: first outside, then inside flow collections.
fn is_indicator(character: char, first: bool, blank_before: bool, blank_after: bool) -> (bool, bool) {
    match character {
        '#' | ',' | '[' | ']' | '{' | '}' | '&' | '*' | '!' | '|' | '>' | '\'' | '"' | '%' | '@' | '`' if first => (true, true),
        '-' if first => (blank_after, blank_after),
        '?' if first => (blank_after, true),
        ':' => (blank_after, true),
        ',' | '?' | '[' | ']' | '{' | '}' => (false, true),
        '#' => (blank_before, blank_before),
        _ => (false, false),
    }
}

/// Whether the character is a YAML 1.1 line break.
pub(super) fn is_break(character: char) -> bool {
    matches!(character, '\n' | '\u{85}' | '\u{2028}' | '\u{2029}')
}

fn is_separator(character: char) -> bool {
    is_break(character) || matches!(character, '\0' | ' ' | '\t' | '\r')
}

/// Whether the character may appear unescaped. As in PyYAML, the last code point may not. Unlike in PyYAML, neither may the line breaks
/// that YAML 1.2 dropped, because a 1.2 parser would miss the end of the line.
fn printable(character: char) -> bool {
    let unicode = matches!(character, '\u{a0}'..='\u{2027}' | '\u{202a}'..='\u{d7ff}' | '\u{e000}'..='\u{fffd}' | '\u{10000}'..='\u{10fffe}')
        && character != '\u{feff}';
    unicode || matches!(character, '\n' | ' '..='~')
}

/// Returns the double-quoted escape of a character, if it needs one.
pub(super) fn escape(character: char) -> Option<String> {
    let short = match character {
        '\0' => '0',
        '\u{7}' => 'a',
        '\u{8}' => 'b',
        '\t' => 't',
        '\n' => 'n',
        '\u{b}' => 'v',
        '\u{c}' => 'f',
        '\r' => 'r',
        '\u{1b}' => 'e',
        '"' => '"',
        '\\' => '\\',
        '\u{85}' => 'N',
        '\u{2028}' => 'L',
        '\u{2029}' => 'P',
        ' '..='~' => return None,
        '\u{feff}' => return Some("\\uFEFF".to_owned()),
        '\u{a0}'..='\u{d7ff}' | '\u{e000}'..='\u{fffd}' => return None,
        other => {
            let code = u32::from(other);
            return Some(match code {
                0..=0xff => format!("\\x{code:02X}"),
                0x100..=0xffff => format!("\\u{code:04X}"),
                _ => format!("\\U{code:08X}"),
            });
        }
    };
    Some(format!("\\{short}"))
}

/// Splits the text into runs of spaces, runs of line breaks and runs of other characters. A single space is its own piece, so that a line
/// can be folded there.
pub(super) fn words(text: &str) -> impl Iterator<Item = &str> {
    let class = |character: char| match character {
        ' ' => 0,
        _ if is_break(character) => 1,
        _ => 2,
    };
    let mut rest = text;
    std::iter::from_fn(move || {
        let first = class(rest.chars().next()?);
        let end = rest.find(|character| class(character) != first).unwrap_or(rest.len());
        let (piece, tail) = rest.split_at(end);
        rest = tail;
        Some(piece)
    })
}
