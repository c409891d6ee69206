//! The `log` section.

use std::collections::BTreeMap;
use std::path::PathBuf;

use ha_engine::settings::values;
use serde_json::{Map, Value};

use crate::config::error::KeyError;
use crate::config::section::Section;

/// The format that is used when none is configured.
pub(crate) const DEFAULT_FORMAT: &str = "%(asctime)s %(levelname)s: %(message)s";

/// A log level, in increasing order of severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LogLevel {
    /// Diagnostic detail.
    Debug,
    /// Normal operation.
    Info,
    /// A condition that may need attention.
    Warning,
    /// A failure that needs attention.
    Error,
    /// A fatal error.
    Critical,
}

impl LogLevel {
    /// Parses a level name as Patroni does: upper case, with two legacy aliases.
    pub fn parse(name: &str) -> Option<Self> {
        Some(match name.to_uppercase().as_str() {
            "DEBUG" | "NOTSET" => Self::Debug,
            "INFO" => Self::Info,
            "WARNING" | "WARN" => Self::Warning,
            "ERROR" => Self::Error,
            "CRITICAL" | "FATAL" => Self::Critical,
            _ => return None,
        })
    }

    /// Returns the level for `number`. A number between two levels rounds up.
    pub fn of_number(number: i64) -> Self {
        let below = [Self::Debug, Self::Info, Self::Warning, Self::Error];
        below.into_iter().find(|level| number <= i64::from(level.number())).unwrap_or(Self::Critical)
    }

    /// Returns the name that is printed for this level.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Debug => "DEBUG",
            Self::Info => "INFO",
            Self::Warning => "WARNING",
            Self::Error => "ERROR",
            Self::Critical => "CRITICAL",
        }
    }

    /// Returns the numeric value of this level.
    pub const fn number(self) -> u8 {
        match self {
            Self::Debug => 10,
            Self::Info => 20,
            Self::Warning => 30,
            Self::Error => 40,
            Self::Critical => 50,
        }
    }
}

/// One field of a JSON record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogField {
    /// The record attribute that supplies the value, such as `asctime`, `levelname` or `message`.
    pub source: String,
    /// The JSON key of the field.
    pub key: String,
}

/// The record format.
#[derive(Clone, Debug, PartialEq)]
pub enum LogFormat {
    /// One line per record, from a format string with `%(name)s` placeholders.
    Plain(String),
    /// One JSON object per record.
    Json {
        /// The fields in order.
        fields: Vec<LogField>,
        /// Fields with a fixed value, after the others.
        static_fields: Map<String, Value>,
    },
}

/// The location and rotation settings of the log file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogFile {
    /// The directory.
    pub dir: PathBuf,
    /// The mode of the file; `0666` less the umask if absent.
    pub mode: Option<u32>,
    /// The size limit in bytes. The file is rotated before it would exceed it. 0 disables rotation.
    pub file_size: u64,
    /// The number of rotated files to keep.
    pub file_num: usize,
}

/// The parsed `log` section.
#[derive(Clone, Debug, PartialEq)]
pub struct LogSettings {
    /// The record format.
    pub format: LogFormat,
    /// The time format; the default includes milliseconds.
    pub dateformat: Option<String>,
    /// The minimum level.
    pub level: LogLevel,
    /// Levels of individual loggers.
    pub loggers: BTreeMap<String, LogLevel>,
    /// Whether details of errors are shown only at DEBUG.
    pub details_at_debug: bool,
    /// The maximum number of records that wait to be written. 0 means no limit.
    pub max_queue_size: usize,
    /// The log file. Without one, records go to stderr.
    pub file: Option<LogFile>,
    /// Whether a repeated heartbeat message is logged only once.
    pub deduplicate_heartbeat_logs: bool,
}

impl Default for LogSettings {
    fn default() -> Self {
        Self {
            format: LogFormat::Plain(DEFAULT_FORMAT.to_owned()),
            dateformat: None,
            level: LogLevel::Info,
            loggers: BTreeMap::new(),
            details_at_debug: false,
            max_queue_size: 1000,
            file: None,
            deduplicate_heartbeat_logs: false,
        }
    }
}

impl LogSettings {
    /// Reads the section from the root of the local configuration. Also returns warnings.
    pub(crate) fn read(root: &Section<'_>) -> Result<(Self, Vec<String>), KeyError> {
        let mut warnings = Vec::new();
        let Some(section) = root.section("log")? else { return Ok((Self::default(), warnings)) };
        let dateformat = match section.get("dateformat") {
            None => None,
            Some(Value::String(text)) => Some(text.clone()).filter(|text| !text.is_empty()),
            Some(other) => {
                warnings.push(format!("Expected log dateformat to be a string, but got \"{}\"", python_type_name(other)));
                None
            }
        };
        let format = match section.text("type")?.as_deref() {
            Some("json") => LogFormat::Json {
                fields: json_fields(section.get("format"), &mut warnings),
                static_fields: section.section("static_fields")?.map(|fields| fields.map().clone()).unwrap_or_default(),
            },
            _ => LogFormat::Plain(match section.get("format") {
                None => DEFAULT_FORMAT.to_owned(),
                Some(Value::String(text)) => text.clone(),
                Some(other) => {
                    warnings.push(format!(
                        "Expected log format to be a string when log type is plain, but got \"{}\"",
                        python_type_name(other)
                    ));
                    DEFAULT_FORMAT.to_owned()
                }
            }),
        };
        let mut loggers = BTreeMap::new();
        if let Some(configured) = section.section("loggers")? {
            for name in configured.map().keys() {
                if let Some(level) = level(&configured, name)? {
                    loggers.insert(name.clone(), level);
                }
            }
        }
        let file = match section.path("dir")? {
            None => None,
            Some(dir) => Some(LogFile {
                dir,
                mode: mode(section.get("mode"), &mut warnings),
                file_size: at_least_zero(section.integer("file_size")?, 25_000_000),
                file_num: usize::try_from(at_least_zero(section.integer("file_num")?, 4)).unwrap_or(4),
            }),
        };
        let settings = Self {
            format,
            dateformat,
            level: level(&section, "level")?.unwrap_or(LogLevel::Info),
            loggers,
            details_at_debug: section.text("traceback_level")?.is_some_and(|level| level.eq_ignore_ascii_case("debug")),
            max_queue_size: usize::try_from(at_least_zero(section.integer("max_queue_size")?, 1000)).unwrap_or(1000),
            file,
            deduplicate_heartbeat_logs: section.switch("deduplicate_heartbeat_logs"),
        };
        Ok((settings, warnings))
    }
}

/// Returns the file mode, if it is a number. YAML 1.1 reads `0o640` as a string.
fn mode(value: Option<&Value>, warnings: &mut Vec<String>) -> Option<u32> {
    let value = value?;
    let mode = values::int(value, None);
    if mode.is_none() {
        warnings.push(format!("log.mode {} is not a number, ignoring it; an octal one begins with 0, as in 0640", values::text(value)));
    }
    u32::try_from(mode? & 0o7777).ok()
}

fn at_least_zero(number: Option<i64>, default: u64) -> u64 {
    number.map_or(default, |number| u64::try_from(number).unwrap_or(0))
}

fn level(section: &Section<'_>, key: &str) -> Result<Option<LogLevel>, KeyError> {
    if let Some(number) = section.get(key).and_then(Value::as_i64) {
        return Ok(Some(LogLevel::of_number(number)));
    }
    let Some(text) = section.text(key)? else { return Ok(None) };
    LogLevel::parse(&text).map(Some).ok_or_else(|| {
        section.error(
            key,
            format!("`{text}` is not a log level (`{key}`)"),
            Some("use one of DEBUG, INFO, WARNING, ERROR, CRITICAL".to_owned()),
        )
    })
}

/// Returns the fields of a JSON record. `format` is a string with placeholders, or a list of names and `name: key` mappings.
fn json_fields(format: Option<&Value>, warnings: &mut Vec<String>) -> Vec<LogField> {
    let plain = |name: &str| LogField { source: name.to_owned(), key: name.to_owned() };
    let default = || placeholders(DEFAULT_FORMAT).map(plain).collect();
    let fields: Vec<LogField> = match format {
        None => return default(),
        Some(Value::String(text)) => placeholders(text).map(plain).collect(),
        Some(Value::Array(items)) => {
            let mut fields = Vec::new();
            for item in items {
                match item {
                    Value::String(name) => fields.push(plain(name)),
                    Value::Object(renamed) => {
                        for (source, key) in renamed {
                            match key {
                                Value::String(key) => {
                                    fields.push(LogField { source: source.clone(), key: key.clone() });
                                }
                                other => warnings
                                    .push(format!("Expected renamed log field to be a string, but got \"{}\"", python_type_name(other))),
                            }
                        }
                    }
                    other => warnings.push(format!(
                        "Expected each item of log format to be a string or dictionary, but got \"{}\"",
                        python_type_name(other)
                    )),
                }
            }
            fields
        }
        Some(other) => {
            warnings.push(format!("Expected log format to be a string or a list, but got \"{}\"", python_type_name(other)));
            return default();
        }
    };
    if fields.is_empty() { default() } else { fields }
}

/// Returns the names of the `%(name)s` placeholders in `text`, in order.
pub(crate) fn placeholders(text: &str) -> impl Iterator<Item = &str> {
    text.split("%(").skip(1).filter_map(|rest| rest.split_once(')').map(|(name, _)| name))
}

fn python_type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "NoneType",
        Value::Bool(_) => "bool",
        Value::Number(number) if number.is_f64() => "float",
        Value::Number(_) => "int",
        Value::String(_) => "str",
        Value::Array(_) => "list",
        Value::Object(_) => "dict",
    }
}

/// Returns the log level of `quoratectl`. `PATRONI_LOG_LEVEL` takes precedence, then `PATRONI_LOGLEVEL`, then `LOGLEVEL`.
pub(crate) fn control_tool_level(variables: impl Fn(&str) -> Option<String>) -> LogLevel {
    ["LOGLEVEL", "PATRONI_LOGLEVEL", "PATRONI_LOG_LEVEL"]
        .into_iter()
        .filter_map(variables)
        .filter_map(|name| LogLevel::parse(&values::text(&Value::String(name))))
        .next_back()
        .unwrap_or(LogLevel::Warning)
}
