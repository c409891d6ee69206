//! The diff that `edit-config` shows.

use similar::TextDiff;

/// Returns a unified diff with three lines of context and no file names in its header.
pub(crate) fn unified(before: &str, after: &str) -> String {
    let (before, after) = (with_final_newline(before), with_final_newline(after));
    let diff = TextDiff::from_lines(before.as_str(), after.as_str());
    let body = diff.unified_diff().context_radius(3).to_string();
    if body.is_empty() { body } else { format!("--- \n+++ \n{body}") }
}

/// Returns `text` with exactly one trailing newline.
fn with_final_newline(text: &str) -> String {
    format!("{}\n", text.trim_end_matches('\n'))
}

/// Colors a diff for a terminal: added lines green, removed lines red, hunk headers cyan and the file header yellow.
pub(crate) fn coloured(diff: &str) -> String {
    let paint = |line: &str| match line.as_bytes().first() {
        _ if line.starts_with("--- ") || line.starts_with("+++ ") => format!("\x1b[33m{line}\x1b[0m\n"),
        Some(b'+') => format!("\x1b[32m{line}\x1b[0m\n"),
        Some(b'-') => format!("\x1b[31m{line}\x1b[0m\n"),
        Some(b'@') => format!("\x1b[36m{line}\x1b[0m\n"),
        _ => format!("{line}\n"),
    };
    diff.lines().map(paint).collect()
}

#[cfg(test)]
mod tests {
    use super::{coloured, unified};

    #[test]
    fn diff_has_no_file_names_and_three_context_lines() {
        let before = "a\nb\nc\nd\ne\nf\ng\nh\n";
        let after = "a\nb\nc\nd\ne\nF\ng\nh";
        assert_eq!(unified(before, after), "--- \n+++ \n@@ -3,6 +3,6 @@\n c\n d\n e\n-f\n+F\n g\n h\n");
        assert_eq!(unified("a\n", "a"), "");
    }

    #[test]
    fn one_line_diff_has_short_hunk_header() {
        assert_eq!(unified("{}\n", "ttl: 31\n"), "--- \n+++ \n@@ -1 +1 @@\n-{}\n+ttl: 31\n");
    }

    #[test]
    fn added_and_removed_lines_are_colored() {
        assert_eq!(coloured("@@ -1 +1 @@\n-a\n+b\n c\n"), "\x1b[36m@@ -1 +1 @@\x1b[0m\n\x1b[31m-a\x1b[0m\n\x1b[32m+b\x1b[0m\n c\n");
    }
}
