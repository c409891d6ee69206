//! Log lines as values, so that pure functions can return them and tests can check them.

/// One line for the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Line {
    /// The kind, which determines the level and logger.
    pub(crate) kind: Kind,
    /// The message.
    pub(crate) text: String,
}

/// The kind of a line, which determines its level and logger.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Informational.
    Info,
    /// A warning.
    Warning,
    /// A configured value was changed or dropped. Operators can silence these lines separately.
    Value,
}

impl Line {
    /// Creates an informational line.
    pub(crate) fn info(text: impl Into<String>) -> Self {
        Self { kind: Kind::Info, text: text.into() }
    }

    /// Creates a warning.
    pub(crate) fn warning(text: impl Into<String>) -> Self {
        Self { kind: Kind::Warning, text: text.into() }
    }

    /// Creates a warning that a configured value was changed or omitted.
    pub(crate) fn value(text: impl Into<String>) -> Self {
        Self { kind: Kind::Value, text: text.into() }
    }

    /// Writes the line to the log.
    pub(crate) fn emit(&self) {
        match self.kind {
            Kind::Info => tracing::info!("{}", self.text),
            Kind::Warning => tracing::warn!("{}", self.text),
            Kind::Value => tracing::warn!(target: "ha_engine::postgres::gucs", "{}", self.text),
        }
    }
}
