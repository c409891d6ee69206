//! Splits the INI files of pgBackRest, PgBouncer and AWS into lines.
//!
//! A value is the whole text after `=`: a passphrase keeps its quotes, backslashes and `#`. A key may repeat.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Line<'a> {
    Section(&'a str),
    Setting(&'a str, &'a str),
    Other(&'a str),
}

/// Returns the lines that are neither blank nor comments, with their numbers.
pub(crate) fn significant_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let lines = (1..).zip(text.trim_start_matches('\u{feff}').lines().map(str::trim));
    lines.filter(|(_, line)| !line.is_empty() && !line.starts_with(['#', ';']))
}

pub(crate) fn parse(text: &str) -> impl Iterator<Item = (usize, Line<'_>)> {
    significant_lines(text).map(|(number, line)| (number, classify(line)))
}

fn classify(line: &str) -> Line<'_> {
    if let Some(rest) = line.strip_prefix('[') {
        return rest.strip_suffix(']').map_or(Line::Other(line), Line::Section);
    }
    match line.split_once('=') {
        // `%include FILE` is a directive of PgBouncer, and the file's name may contain `=`.
        Some((key, value)) if !line.starts_with('%') => Line::Setting(key.trim(), value.trim()),
        _ => Line::Other(line),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_stay_literal_and_keys_repeat() {
        let text = "\u{feff}[global]\r\n# comment\r\n\r\npass = \"a\\b\" # c=d\r\npass=\r\n%include /a=b\r\n[open=";
        let expected = [
            (1, Line::Section("global")),
            (4, Line::Setting("pass", "\"a\\b\" # c=d")),
            (5, Line::Setting("pass", "")),
            (6, Line::Other("%include /a=b")),
            (7, Line::Other("[open=")),
        ];
        assert_eq!(Vec::from_iter(parse(text)), expected);
    }
}
