//! Carries the difference between two generated versions of a file over to the user's copy, and keeps the user's edits. Pure.

use similar::{Algorithm, DiffTag, capture_diff_slices};

use super::render::{PARTNERS, RAFT_NAMES, TARGETS};

const LISTS: [&str; 3] = [PARTNERS, RAFT_NAMES, TARGETS];

/// The changes to one file.
#[derive(Debug)]
pub(super) struct Edits {
    lists: Vec<List>,
    pub(super) lines: Vec<LineEdit>,
}

/// A line that lists members. The user may have added items, and an earlier version may have left it incomplete.
#[derive(Debug)]
struct List {
    key: &'static str,
    old: String,
    new: String,
}

/// A line, and the lines that replace it.
#[derive(Clone, Debug)]
pub(super) struct LineEdit {
    pub(super) old: String,
    pub(super) new: Vec<String>,
}

/// The user's copy after the changes.
#[derive(Debug)]
pub(super) struct Edited {
    pub(super) text: String,
    /// The lines that could not be placed, because the user has changed what they replace.
    pub(super) unplaced: Vec<String>,
}

impl Edits {
    pub(super) fn between(before: &str, after: &str) -> Self {
        let list = |key| Some(List { key, old: line_of(before, key)?.to_owned(), new: line_of(after, key)?.to_owned() });
        let lists = Vec::from_iter(LISTS.into_iter().filter_map(list));
        let is_other = |line: &&str| !lists.iter().any(|list| line.starts_with(list.key));
        let before = Vec::from_iter(before.lines().filter(is_other));
        let after = Vec::from_iter(after.lines().filter(is_other));

        let mut lines = Vec::new();
        for change in capture_diff_slices(Algorithm::Myers, &before, &after) {
            let (tag, old, new) = change.as_tag_tuple();
            match tag {
                DiffTag::Equal => {}
                DiffTag::Delete | DiffTag::Replace => lines.extend(paired(&before[old], &after[new])),
                // New lines follow the line before them. The first line of a file never changes.
                DiffTag::Insert => {
                    let anchor = &before[old.start.saturating_sub(1)..old.start];
                    lines.extend(paired(anchor, &[anchor, &after[new]].concat()));
                }
            }
        }
        Self { lists, lines }
    }

    pub(super) fn apply(&self, text: &str) -> Edited {
        let mut lines = Vec::from_iter(text.lines().map(str::to_owned));
        let mut unplaced = Vec::new();
        for list in &self.lists {
            if !list.merge_into(&mut lines) && items(&list.old, list.key) != items(&list.new, list.key) {
                unplaced.push(list.new.clone());
            }
        }
        let pending = Vec::from_iter(self.lines.iter().filter(|edit| !edit.is_done(&lines)));
        // These edits depend on each other, so they are applied together or not at all.
        if pending.iter().all(|edit| edit.fits(&lines)) {
            let replace = |line: String| pending.iter().find(|edit| edit.old == line).map_or_else(|| vec![line], |edit| edit.new.clone());
            lines = lines.into_iter().flat_map(replace).collect();
        } else {
            unplaced.extend(pending.iter().flat_map(|edit| edit.new.iter().filter(|line| **line != edit.old).cloned()));
        }
        if text.lines().eq(&lines) {
            return Edited { text: text.to_owned(), unplaced };
        }
        let ending = if text.contains("\r\n") { "\r\n" } else { "\n" };
        Edited { text: lines.join(ending) + ending, unplaced }
    }
}

impl LineEdit {
    /// Whether the old line is unmistakable, and no new section would override one that the user has added.
    fn fits(&self, lines: &[String]) -> bool {
        let sections = Vec::from_iter(self.new.iter().filter(|line| **line != self.old).filter_map(|line| section_of(line)));
        let repeats_a_section = lines.iter().filter_map(|line| section_of(line)).any(|section| sections.contains(&section));
        lines.iter().filter(|line| **line == self.old).count() == 1 && !repeats_a_section
    }

    fn is_done(&self, lines: &[String]) -> bool {
        let has_new = self.new.iter().all(|line| lines.contains(line));
        has_new && (self.new.contains(&self.old) || !lines.contains(&self.old))
    }
}

impl List {
    /// Updates the list in `lines`, and keeps the items that the user has added. Returns false if it is not on one line there.
    fn merge_into(&self, lines: &mut [String]) -> bool {
        let mut matching = lines.iter_mut().filter(|line| line.starts_with(self.key));
        let (Some(line), None) = (matching.next(), matching.next()) else { return false };
        let Some(current) = Flow::parse(line, self.key) else { return false };
        let Some(wanted) = Flow::parse(&self.new, self.key) else { return false };
        let generated = [items(&self.old, self.key), items(&self.new, self.key)].concat();
        let added_by_user = current.items.iter().filter(|item| !generated.contains(&unquoted(item)));
        let merged = Vec::from_iter(wanted.items.iter().chain(added_by_user).copied());
        let updated = format!("{}{}{}", current.head, merged.join(", "), current.tail);
        if items(&updated, self.key) != items(line, self.key) {
            *line = updated;
        }
        true
    }
}

/// A line with a YAML list or mapping in flow style.
struct Flow<'a> {
    head: &'a str,
    items: Vec<&'a str>,
    /// The closing bracket, and any comment.
    tail: &'a str,
}

impl<'a> Flow<'a> {
    fn parse(line: &'a str, key: &str) -> Option<Self> {
        let code = line.split(" #").next()?.trim_end();
        let value = code.strip_prefix(key)?;
        let inner = value.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
        let inner = inner.or_else(|| value.strip_prefix('{')?.strip_suffix('}'))?;
        let items = inner.split(',').map(str::trim).filter(|item| !item.is_empty()).collect();
        Some(Self { head: &line[..=key.len()], items, tail: &line[code.len() - 1..] })
    }
}

/// The items of a list, in a form that can be compared.
fn items(line: &str, key: &str) -> Vec<String> {
    let mut items = Vec::from_iter(Flow::parse(line, key).into_iter().flat_map(|flow| flow.items).map(unquoted));
    items.sort();
    items
}

/// The top-level YAML key on `line`.
fn section_of(line: &str) -> Option<&str> {
    let (key, _) = line.split_once(':')?;
    key.chars().all(|letter| letter.is_ascii_alphanumeric()).then_some(key)
}

fn unquoted(item: &str) -> String {
    item.replace(['"', '\''], "")
}

fn line_of<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    text.lines().find(|line| line.starts_with(key))
}

/// Pairs each old line with the new one at its position. The last one takes all that remain.
fn paired(old: &[&str], new: &[&str]) -> Vec<LineEdit> {
    let mut new = new.iter().map(|line| (*line).to_owned());
    let mut edits = Vec::from_iter(old.iter().map(|line| LineEdit { old: (*line).to_owned(), new: new.next().into_iter().collect() }));
    if let Some(last) = edits.last_mut() {
        last.new.extend(new);
    }
    edits
}
