//! The options of a store's section, read with errors that name the option.
//!
//! Environment values are strings, so numbers and booleans are also parsed from strings. Null and the empty string count as absent.

use std::fmt;

use serde_json::{Map, Value};

/// An option of a store's section cannot be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OptionError {
    /// The section.
    pub section: &'static str,
    /// The option's name; empty if the error concerns the whole section.
    pub key: &'static str,
    /// The problem and how to fix it.
    pub problem: String,
}

impl fmt::Display for OptionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { section, key, problem } = self;
        let dot = if key.is_empty() { "" } else { "." };
        write!(f, "`{section}{dot}{key}`: {problem}")
    }
}

impl std::error::Error for OptionError {}

/// A reader for a section, or for a mapping inside it.
///
/// ```
/// use dcs_core::options::Options;
///
/// let section = serde_json::json!({"port": "2379", "hosts": "a, b", "proxy": null});
/// let options = Options::new("etcd3", section.as_object().unwrap());
/// assert_eq!(options.texts("hosts", "host").unwrap(), ["a", "b"]);
/// assert_eq!(options.text("proxy").unwrap(), None);
/// assert_eq!(options.truth("port").unwrap_err().to_string(), "`etcd3.port`: `2379` is not a boolean; use true or false");
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Options<'a> {
    section: &'static str,
    options: &'a Map<String, Value>,
}

impl<'a> Options<'a> {
    /// The options of `section`.
    pub fn new(section: &'static str, options: &'a Map<String, Value>) -> Self {
        Self { section, options }
    }

    /// An error about `key`.
    pub fn error(&self, key: &'static str, problem: impl Into<String>) -> OptionError {
        OptionError { section: self.section, key, problem: problem.into() }
    }

    /// The value, if there is one.
    pub fn value(&self, key: &str) -> Option<&'a Value> {
        self.options.get(key).filter(|value| !value.is_null() && value.as_str().is_none_or(|text| !text.trim().is_empty()))
    }

    /// Reads a string.
    ///
    /// # Errors
    ///
    /// The value is neither a string nor a number.
    pub fn text(&self, key: &'static str) -> Result<Option<String>, OptionError> {
        match self.value(key) {
            None => Ok(None),
            Some(Value::String(text)) => Ok(Some(text.clone())),
            // YAML parses an unquoted all-digit password as a number.
            Some(Value::Number(number)) => Ok(Some(number.to_string())),
            Some(_) => Err(self.error(key, "it must be a string")),
        }
    }

    /// Reads a boolean, in any of YAML's spellings.
    ///
    /// # Errors
    ///
    /// The value is not a boolean.
    pub fn truth(&self, key: &'static str) -> Result<Option<bool>, OptionError> {
        let Some(value) = self.value(key) else { return Ok(None) };
        let text = match value {
            Value::Bool(truth) => return Ok(Some(*truth)),
            Value::String(text) => text.trim().to_ascii_lowercase(),
            other => other.to_string(),
        };
        match text.as_str() {
            "on" | "true" | "yes" | "1" => Ok(Some(true)),
            "off" | "false" | "no" | "0" => Ok(Some(false)),
            _ => Err(self.error(key, format!("`{text}` is not a boolean; use true or false"))),
        }
    }

    /// Reads an integer that is at least `least`.
    ///
    /// # Errors
    ///
    /// The value is not an integer, or is less than `least`.
    pub fn number(&self, key: &'static str, least: u64) -> Result<Option<u64>, OptionError> {
        let Some(text) = self.text(key)? else { return Ok(None) };
        match text.trim().parse() {
            Ok(number) if number >= least => Ok(Some(number)),
            Ok(_) => Err(self.error(key, format!("it must be at least {least}"))),
            Err(_) => Err(self.error(key, format!("`{text}` is not an integer"))),
        }
    }

    /// A list of strings, or a comma-separated string; empty if absent. `form` describes an element in errors.
    ///
    /// # Errors
    ///
    /// The value has another type, or an element is not a string.
    pub fn texts(&self, key: &'static str, form: &str) -> Result<Vec<&'a str>, OptionError> {
        let texts: Vec<&str> = match self.value(key) {
            None => Vec::new(),
            Some(Value::String(text)) => text.split(',').collect(),
            Some(Value::Array(list)) => {
                let texts = list.iter().map(Value::as_str).collect::<Option<_>>();
                texts.ok_or_else(|| self.error(key, format!("every element must be a string of the form `{form}`")))?
            }
            Some(_) => return Err(self.error(key, format!("it must be a list or a comma-separated string of `{form}`"))),
        };
        Ok(texts.into_iter().map(str::trim).filter(|text| !text.is_empty()).collect())
    }
}

/// Masks the `user:password` of every URL in `text`, including URLs without a scheme.
pub fn hide_in_urls(text: &str) -> String {
    // Splits at the last `@`, because users often leave `@` and `/` in passwords unescaped.
    let hidden = |word: &str| match word.rsplit_once('@') {
        Some((before, host)) if before.contains(':') => {
            let user = before.split_once("://").map_or_else(|| before.trim_start_matches(['`', '\'', '"', '[']), |(_, user)| user);
            format!("{}***@{host}", &before[..before.len() - user.len()])
        }
        _ => word.to_owned(),
    };
    text.split_inclusive(' ').map(hidden).collect()
}
