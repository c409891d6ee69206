//! Logging for `quoratectl`: `TIME - LEVEL - TEXT` on standard error.

use std::fmt;

use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::{FormatEvent, FormatFields, Writer};
use tracing_subscriber::fmt::{FmtContext, FormattedFields};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;

use crate::config::{LogLevel, control_tool_level};

use super::time::LocalTime;

/// Logs to standard error at the level set in the environment. Libraries log warnings and above.
pub(super) fn start(variables: impl Fn(&str) -> Option<String>) {
    let level = match control_tool_level(variables) {
        LogLevel::Debug => LevelFilter::DEBUG,
        LogLevel::Info => LevelFilter::INFO,
        LogLevel::Warning => LevelFilter::WARN,
        LogLevel::Error | LogLevel::Critical => LevelFilter::ERROR,
    };
    let own_crates =
        ["agent", "dcs_consul", "dcs_core", "dcs_etcd", "dcs_kubernetes", "dcs_raft", "dcs_zookeeper", "ha_engine", "quoratectl"];
    let filter = Targets::new().with_default(level.min(LevelFilter::WARN)).with_targets(own_crates.map(|crate_name| (crate_name, level)));
    let lines = tracing_subscriber::fmt::layer().event_format(LineFormat(LocalTime::system())).with_writer(std::io::stderr);
    // Keep a subscriber that the embedding program has already installed.
    let _ = tracing_subscriber::registry().with(filter).with(lines).try_init();
}

struct LineFormat(LocalTime);

impl<S, N> FormatEvent<S, N> for LineFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, context: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let level = match *event.metadata().level() {
            Level::ERROR => "ERROR",
            Level::WARN => "WARNING",
            Level::INFO => "INFO",
            Level::DEBUG | Level::TRACE => "DEBUG",
        };
        write!(writer, "{} - {level} - ", self.0.log())?;
        for span in context.event_scope().into_iter().flatten() {
            let extensions = span.extensions();
            if let Some(fields) = extensions.get::<FormattedFields<N>>().filter(|fields| !fields.is_empty()) {
                write!(writer, "{}{{{fields}}}: ", span.name())?;
            }
        }
        context.format_fields(writer.by_ref(), event)?;
        writeln!(writer)
    }
}
