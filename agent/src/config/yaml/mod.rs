//! Parses and writes YAML. No other module depends on the YAML library.
//!
//! The dialect is YAML 1.1, which existing files were written for (see the `plain` module). Every key and value keeps its source location.
//! If a key is repeated, the last value wins and a warning is reported. The `repeated` module describes the one exception.

mod lenient;
mod plain;
mod repeated;
mod tags;
mod write;

use std::fmt;
use std::sync::Arc;

use serde::de::{self, Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use serde_saphyr::options::DuplicateKeyPolicy;
use serde_saphyr::{DefaultMessageFormatter, Location, Spanned};

pub(super) use self::repeated::is_about_repeated_key;
pub(crate) use self::write::{block, flow};
use super::secrets;
use super::tree::{Content, Entry, Mapping, Node, Place, Source, join};

/// The maximum nesting depth of lists and mappings.
const MAX_DEPTH: usize = 64;

/// The size limit of a document, in bytes.
pub(super) const MAX_BYTES: usize = 16 << 20;

/// The maximum number of keys, values and list items in a document.
const MAX_NODES: usize = 1_000_000;

/// A parsed document.
#[derive(Clone, Debug)]
pub(crate) struct Document {
    /// The root node.
    pub root: Node,
    /// Warnings about repeated keys.
    pub warnings: Vec<String>,
}

/// The text is not valid YAML. The message shows the line and column, and quotes the line with a caret. Secrets in the quote are redacted.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{source_name} is not valid YAML{position}\n{details}")]
pub struct SyntaxError {
    source_name: String,
    position: String,
    details: String,
    is_unknown_tag: bool,
}

impl SyntaxError {
    /// The tag may be a password, so the message quotes neither the tag nor its line.
    fn unknown_tag(source: &Source, (line, column): (usize, usize)) -> Self {
        let details = "unknown tag: YAML reads text that begins with `!` as a tag\n\nhint: put the value in quotes, as in `key: '!text'`";
        let position = format!(" (line {line}, column {column})");
        Self { source_name: source.to_string(), position, details: details.to_owned(), is_unknown_tag: true }
    }

    pub(super) fn is_unknown_tag(&self) -> bool {
        self.is_unknown_tag
    }
}

/// Reads `text`, which comes from `source`.
///
/// # Errors
///
/// The text is not YAML, is larger than 16 MiB, or has a tag other than the standard ones.
pub(crate) fn parse(text: &str, source: &Arc<Source>) -> Result<Document, SyntaxError> {
    if text.len() > MAX_BYTES {
        let details = "it is larger than the limit of 16 MiB".to_owned();
        return Err(SyntaxError { source_name: source.to_string(), position: String::new(), details, is_unknown_tag: false });
    }
    parse_strictly(text, source).or_else(|error| parse_strictly(&lenient::repaired(text).ok_or(error)?, source))
}

fn parse_strictly(text: &str, source: &Arc<Source>) -> Result<Document, SyntaxError> {
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_depth: MAX_DEPTH,
            max_nodes: MAX_NODES,
            max_events: 3 * MAX_NODES,
            // The limits on nodes and bytes bound what aliases expand to.
            enforce_alias_anchor_ratio: false,
        },
        duplicate_keys: DuplicateKeyPolicy::PassThrough,
        non_finite_float_policy: serde_saphyr::NonFiniteFloatPolicy::AsString,
        legacy_octal_numbers: true,
        emit_comments: false,
    };
    if text.trim().is_empty() {
        let root = Node { content: Content::Scalar(Value::Null), place: Place::of(source) };
        return Ok(Document { root, warnings: Vec::new() });
    }
    if let Some(at) = tags::first_unknown(text) {
        return Err(SyntaxError::unknown_tag(source, at));
    }
    let parsed: Spanned<Raw> = serde_saphyr::from_str_with_options(text, options).map_err(|error| {
        let position = error
            .location()
            .filter(|at| at.line() > 0)
            .map(|at| format!(" (line {}, column {})", at.line(), at.column()))
            .unwrap_or_default();
        let name = source.to_string();
        let details = if matches!(error.without_snippet(), serde_saphyr::Error::MultipleDocuments { .. }) {
            "found a second YAML document\n\nhint: remove the `---` that starts it".to_owned()
        } else {
            error.render_with_options(serde_saphyr::render_options! {
                formatter: &DefaultMessageFormatter,
                source_name: Some(&name),
            })
        };
        SyntaxError { position, details: without_secrets(&details, text), source_name: name, is_unknown_tag: false }
    })?;
    let mut reader = Reader { text, source, warnings: Vec::new() };
    let root = reader.node(parsed, "");
    Ok(Document { root, warnings: reader.warnings })
}

/// Redacts the secrets in the error `message`, which quotes numbered lines of `text`. A syntax error near a password must not put that
/// password into the log.
fn without_secrets(message: &str, text: &str) -> String {
    let lines: Vec<&str> = text.lines().collect();
    // Inspect the original text, because the message quotes only part of a long line, perhaps without its key.
    let hidden = |quote: &str| {
        let (number, _) = quote.split_once(" | ")?;
        let lines_to_here = lines.get(..number.trim().parse().ok()?)?;
        let hidden = secrets::hide_in_last(lines_to_here);
        (hidden != *lines_to_here.last()?).then(|| format!("{number} | {hidden}"))
    };
    message.split('\n').map(|line| hidden(line).unwrap_or_else(|| line.to_owned())).collect::<Vec<_>>().join("\n")
}

/// A value as the YAML library returns it, before plain scalars are resolved.
enum Raw {
    Scalar(Value),
    List(Vec<Spanned<Raw>>),
    Mapping(Vec<(Spanned<String>, Spanned<Raw>)>),
}

impl<'de> Deserialize<'de> for Raw {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(RawVisitor)
    }
}

struct RawVisitor;

impl<'de> Visitor<'de> for RawVisitor {
    type Value = Raw;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a YAML value")
    }

    fn visit_unit<E: de::Error>(self) -> Result<Raw, E> {
        Ok(Raw::Scalar(Value::Null))
    }

    fn visit_none<E: de::Error>(self) -> Result<Raw, E> {
        Ok(Raw::Scalar(Value::Null))
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<Raw, E> {
        Ok(Raw::Scalar(value.into()))
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<Raw, E> {
        Ok(Raw::Scalar(value.into()))
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<Raw, E> {
        Ok(Raw::Scalar(value.into()))
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<Raw, E> {
        Ok(Raw::Scalar(value.into()))
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<Raw, E> {
        Ok(Raw::Scalar(value.into()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Raw, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element()? {
            list.push(item);
        }
        Ok(Raw::List(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Raw, A::Error> {
        let mut mapping = Vec::new();
        while let Some(entry) = entries.next_entry()? {
            mapping.push(entry);
        }
        Ok(Raw::Mapping(mapping))
    }
}

struct Reader<'a> {
    text: &'a str,
    source: &'a Arc<Source>,
    warnings: Vec<String>,
}

impl Reader<'_> {
    fn place(&self, at: Location) -> Place {
        Place::at(self.source, at.line(), at.column())
    }

    fn node(&mut self, raw: Spanned<Raw>, path: &str) -> Node {
        let place = self.place(raw.referenced);
        let content = match raw.value {
            Raw::Scalar(value) => Content::Scalar(self.scalar(value, raw.defined)),
            Raw::List(items) => {
                Content::List(items.into_iter().enumerate().map(|(index, item)| self.node(item, &join(path, &index.to_string()))).collect())
            }
            Raw::Mapping(entries) => {
                let mut mapping = Mapping::default();
                for (key, value) in entries {
                    let path = join(path, &key.value);
                    let node = self.node(value, &path);
                    let place = self.place(key.referenced);
                    self.warnings.extend(repeated::insert(&mut mapping, Entry { key: key.value, place, node }, &path));
                }
                Content::Mapping(mapping)
            }
        };
        Node { content, place }
    }

    /// Resolves a plain scalar by YAML 1.1 rules. Quoted, block and tagged scalars keep the value that the library returned.
    fn scalar(&self, value: Value, at: Location) -> Value {
        let parts = at.span().byte_offset().zip(at.span().byte_len()).and_then(|(start, length)| {
            let (before, rest) = self.text.split_at_checked(usize::try_from(start).ok()?)?;
            Some((before, rest.get(..usize::try_from(length).ok()?)?.trim()))
        });
        let Some((before, word)) = parts.filter(|(_, word)| !word.starts_with(['"', '\'', '|', '>', '!', '&', '*'])) else { return value };
        match &value {
            // The library returns a base-60 number as a string, with or without a `!!str` tag.
            Value::String(text) if text == word && !ends_with_str_tag(before) => plain::base_60(word).unwrap_or(value),
            // The library returns an overflowing number as `.inf`. Keep the original text: `12e3456` has no dot and may be a password.
            Value::String(text) if matches!(text.as_str(), ".inf" | "-.inf" | ".nan") => Value::String(word.to_owned()),
            Value::String(_) => value,
            _ => plain::resolve(word),
        }
    }
}

/// Whether the node that follows `before` has a `!!str` tag. An anchor may come between the tag and the node.
fn ends_with_str_tag(before: &str) -> bool {
    let mut words = before.rsplit(|letter: char| letter.is_whitespace() || "[{,".contains(letter));
    words.find(|word| !word.is_empty() && !word.starts_with('&')) == Some("!!str")
}

#[cfg(test)]
mod tests;
