//! `query`: runs SQL on a member.

use std::path::PathBuf;

use clap::ValueEnum as _;
use ha_engine::endpoint::ConnUrl;
use ha_engine::postgres::user_query::{Answer, Kind, Login};
use ha_engine::settings::Secret;
use serde_json::Value;
use tokio::time::Instant;

use super::next_round;
use crate::console::failure::Failure;
use crate::ctl::context::Context;
use crate::ctl::databases::{Outcome, Question};
use crate::ctl::groups::Groups;
use crate::ctl::members;
use crate::ctl::options::{FormatArg, OptionalCluster, Role, Watch};
use crate::ctl::render::output::{EmptyValues, Format, Listing};
use crate::ctl::render::table::Align;

/// The message for a successful statement without a result set, as in the driver that `patronictl` uses.
const NOTHING_TO_FETCH: &str = "no results to fetch";

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    cluster: OptionalCluster,
    /// Output format (pretty, tsv, json, yaml)
    #[arg(long, value_name = "TEXT", default_value = "tsv")]
    format: String,
    /// Execute the SQL commands from this file. Use - for stdin
    #[arg(short, long, value_name = "FILENAME", value_hint = clap::ValueHint::FilePath)]
    file: Option<PathBuf>,
    /// Force password prompt
    #[arg(long)]
    password: bool,
    /// Database user name
    #[arg(short = 'U', long, value_name = "TEXT")]
    username: Option<String>,
    #[command(flatten)]
    watch: Watch,
    /// Query any member with this role
    #[arg(short, long, value_enum)]
    role: Option<Role>,
    /// Query a specific member
    #[arg(short, long, value_name = "TEXT")]
    member: Option<String>,
    /// The column delimiter
    #[arg(long, value_name = "TEXT", default_value = "\t")]
    delimiter: String,
    /// The SQL commands to execute
    #[arg(short, long, value_name = "TEXT")]
    command: Option<String>,
    /// Database name to connect to
    #[arg(short, long, value_name = "TEXT")]
    dbname: Option<String>,
}

/// Runs the query and prints the rows. Connection and server errors are printed as a row.
///
/// # Errors
///
/// The options contradict each other, or the cluster cannot be read.
pub(super) async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    let statements = statements(context, &options).await?;
    let password = if options.password { Some(Secret::new(context.console.ask_secret("Password").await?)) } else { None };
    let given = |name: &Option<String>| name.clone().filter(|name| !name.is_empty());
    let login = Login { user: given(&options.username), password, dbname: given(&options.dbname) };
    // Any format name is accepted; an unknown one prints nothing.
    let format = FormatArg::from_str(&options.format, false).ok().map(Format::from);
    let groups = context.load_groups(&context.open(&options.cluster.target()).await?).await?;
    loop {
        let started = Instant::now();
        let listing = run_once(context, &groups, &options, &login, &statements).await?;
        let text = match format {
            Some(Format::Tsv) => listing.separated_by(&options.delimiter),
            Some(format) => listing.render(format, EmptyValues::Kept),
            None => String::new(),
        };
        context.console.write(&text)?;
        let Some(every) = options.watch.interval() else { return Ok(()) };
        next_round(started, every).await;
    }
}

async fn statements(context: &mut Context, options: &Options) -> Result<String, Failure> {
    match (&options.file, &options.command) {
        (Some(_), Some(_)) => Err(Failure::error("--file and --command are mutually exclusive options")),
        (None, None) => Err(Failure::error("You need to specify either --command or --file")),
        (None, Some(command)) => Ok(command.clone()),
        (Some(file), None) => {
            let text = if file.as_os_str() == "-" { context.console.rest_of_input().await } else { tokio::fs::read_to_string(file).await };
            text.map_err(|error| {
                // Strip the OS error number that Rust appends.
                let reason = error.to_string();
                let reason = reason.split(" (os error").next().unwrap_or_default();
                Failure::Misuse(format!("Invalid value for '--file' / '-f': '{}': {reason}", file.display()))
            })
        }
    }
}

/// Runs the query once, and returns the result or the error as rows.
async fn run_once(context: &mut Context, groups: &Groups, options: &Options, login: &Login, statements: &str) -> Result<Listing, Failure> {
    let no_connection = || match (&options.member, options.role) {
        (Some(member), _) => format!("No connection to member {member} is available"),
        (None, Some(role)) => format!("No connection to role '{}' is available", role.word()),
        (None, None) => "No connection is available".to_owned(),
    };
    let found = members::first(groups, options.role, options.member.as_deref())?;
    let address = found.and_then(|member| ConnUrl::parse(member.record.conn_url.as_deref()?));
    let message = match &address {
        None => no_connection(),
        Some(address) => {
            let query = Question { address, login, in_recovery: options.role.and_then(required_recovery_state), statements };
            match context.databases.ask(query).await {
                Ok(Outcome::Rows(result)) => return Ok(listing(result)),
                Ok(Outcome::Done) => return Ok(message_row(context, format!("ERROR, SQLSTATE: {NOTHING_TO_FETCH}"))),
                Ok(Outcome::AnotherRole) => no_connection(),
                Err(error) => format!("ERROR, SQLSTATE: {}", error.code.unwrap_or(error.message).replace('\n', " ")),
            }
        }
    };
    context.console.note_refusal();
    Ok(message_row(context, message))
}

fn message_row(context: &Context, message: String) -> Listing {
    Listing { rows: vec![vec![context.time.seconds().into(), message.into()]], ..Listing::default() }
}

/// Returns the recovery state that a server must report to have this role.
const fn required_recovery_state(role: Role) -> Option<bool> {
    match role {
        Role::Leader | Role::Any => None,
        Role::Primary => Some(false),
        Role::StandbyLeader | Role::Replica | Role::Standby => Some(true),
    }
}

fn listing(result: Answer) -> Listing {
    let kinds: Vec<Kind> = result.columns.iter().map(|(_, kind)| *kind).collect();
    let row =
        |row: Vec<Option<String>>| row.into_iter().zip(&kinds).map(|(text, kind)| text.map_or(Value::Null, |text| value(*kind, text)));
    Listing {
        title: String::new(),
        columns: result.columns.into_iter().map(|(name, _)| (name.into(), Align::Left)).collect(),
        rows: result.rows.into_iter().map(|values| row(values).collect()).collect(),
    }
}

/// Converts a value from the server's text format.
fn value(kind: Kind, text: String) -> Value {
    let parsed = match kind {
        Kind::Boolean => Some(Value::Bool(text == "t")),
        Kind::Integer => text.parse::<i64>().ok().map(Value::from),
        // JSON cannot represent infinity or NaN.
        Kind::Float => text.parse::<f64>().ok().and_then(serde_json::Number::from_f64).map(Value::Number),
        Kind::Json => serde_json::from_str(&text).ok(),
        Kind::Timestamp => Some(Value::String(timestamp(&text))),
        Kind::Text => None,
    };
    parsed.unwrap_or(Value::String(text))
}

/// Formats a timestamp as Python does: six fractional digits, and minutes in the offset.
fn timestamp(text: &str) -> String {
    let (date, time) = text.split_once(' ').unwrap_or((text, ""));
    let (clock, offset) = time.find(['+', '-']).map_or((time, ""), |at| time.split_at(at));
    let clock = match clock.split_once('.') {
        Some((clock, fraction)) => format!("{clock}.{fraction:0<6}"),
        None => clock.to_owned(),
    };
    let minutes = if offset.len() == 3 { ":00" } else { "" };
    format!("{date} {clock}{offset}{minutes}").trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{Kind, timestamp, value};

    #[test]
    fn timestamps_are_formatted_as_in_python() {
        for (server, python) in [
            ("2026-12-18 15:00:43.12+00", "2026-12-18 15:00:43.120000+00:00"),
            ("2026-12-18 15:00:43-03:30", "2026-12-18 15:00:43-03:30"),
            ("2026-12-18 15:00:43", "2026-12-18 15:00:43"),
            ("infinity", "infinity"),
        ] {
            assert_eq!(timestamp(server), python);
        }
    }

    #[test]
    fn values_are_converted_by_column_type() {
        for (kind, text, expected) in [
            (Kind::Boolean, "f", json!(false)),
            (Kind::Integer, "-5", json!(-5)),
            (Kind::Float, "2", json!(2.0)),
            (Kind::Float, "Infinity", json!("Infinity")),
            (Kind::Json, r#"{"a": 1}"#, json!({"a": 1})),
            (Kind::Text, "1.50", json!("1.50")),
        ] {
            assert_eq!(value(kind, text.to_owned()), expected);
        }
    }
}
