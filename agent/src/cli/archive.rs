//! The commands that act on this node's WAL archiving: the wrapper around pgBackRest, and `discard-wal`.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, Subcommand, ValueHint};
use ha_engine::postgres::{discard_wal, transfer_wal};
use ha_engine::settings::values;

use crate::config::{Environment, LocalConfig};
use crate::console::prompt::Console;
use crate::node::check::utc;

/// What PostgreSQL and `quorate apply` ask of pgBackRest.
#[derive(Debug, Subcommand)]
pub(super) enum Transfer {
    /// Archive a WAL file.
    ArchivePush {
        path: PathBuf,
        #[arg(allow_hyphen_values = true, trailing_var_arg = true)]
        options: Vec<OsString>,
    },
    /// Fetch a WAL file.
    ArchiveGet {
        name: String,
        path: PathBuf,
        #[arg(allow_hyphen_values = true, trailing_var_arg = true)]
        options: Vec<OsString>,
    },
    /// Run pgBackRest with the options that the agent would generate from a configuration.
    Try {
        config: PathBuf,
        #[arg(allow_hyphen_values = true, trailing_var_arg = true)]
        arguments: Vec<OsString>,
    },
}

impl Transfer {
    pub(super) fn run(&self) -> ExitCode {
        match self {
            Self::ArchivePush { path, options } => transfer_wal::push(path, options).into(),
            Self::ArchiveGet { name, path, options } => transfer_wal::get(name, path, options).into(),
            Self::Try { config, arguments } => try_configuration(config, arguments).unwrap_or_else(|error| {
                eprintln!("error: {error:#}");
                ExitCode::FAILURE
            }),
        }
    }
}

/// Runs pgBackRest with the repository of `config`. Uses a temporary configuration and lock path, so a running agent is not disturbed.
fn try_configuration(config: &Path, arguments: &[OsString]) -> Result<ExitCode> {
    let local = LocalConfig::load(Some(config), Environment::empty())?;
    let mut repository = local.operations()?.repository.context("the configuration has no `quorate.backup`")?;
    let scratch = tempfile::tempdir()?;
    let locks = [scratch.path().to_string_lossy().into_owned()];
    repository.set(&repository.stanza.clone(), "lock-path", &locks).map_err(anyhow::Error::msg)?;
    let file = scratch.path().join("pgbackrest.conf");
    std::fs::write(&file, repository.default_configuration(data_dir(&local)?, 5432))?;
    let status = std::process::Command::new("pgbackrest").args(repository.arguments(&file)).args(arguments).status()?;
    Ok(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn data_dir(local: &LocalConfig) -> Result<&Path> {
    let path = local.value("postgresql.data_dir").and_then(|path| path.as_str()).map(Path::new);
    path.context("the configuration has no `postgresql.data_dir`\n\nhint: pass the file of this node's agent")
}

#[derive(Debug, Args)]
pub(super) struct DiscardOptions {
    /// The node's configuration; `postgresql.data_dir` and `quorate.backup` are read.
    #[arg(value_name = "CONFIG", value_hint = ValueHint::AnyPath, default_value = "/etc/quorate/patroni.yml")]
    config: PathBuf,
    /// For how long to discard new WAL that cannot be archived, at most 24h. It ends earlier when archiving succeeds.
    #[arg(long = "for", value_name = "DURATION", default_value = "1h", value_parser = parse_duration)]
    span: Duration,
    /// Stop discarding now.
    #[arg(long, conflicts_with_all = ["span", "force"])]
    stop: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    force: bool,
}

fn parse_duration(text: &str) -> Result<Duration, String> {
    let seconds = values::int(&text.into(), Some("s")).and_then(|seconds| u64::try_from(seconds).ok());
    let span = seconds.map(Duration::from_secs).filter(|span| *span <= discard_wal::LONGEST);
    span.ok_or_else(|| "write a duration of at most 24h, such as 30min".to_owned())
}

/// Runs `quorate discard-wal`.
pub(super) async fn discard(options: &DiscardOptions, environment: Environment) -> Result<()> {
    let local = LocalConfig::load(Some(&options.config), environment)?;
    let data_dir = data_dir(&local)?;
    let access_error =
        || format!("cannot access the WAL in {}\n\nhint: run this on the node, as the directory's owner", data_dir.display());
    ensure!(data_dir.join("pg_wal").try_exists().with_context(access_error)?, "{} has no WAL directory", data_dir.display());
    let mut console = Console::standard();
    if options.stop {
        discard_wal::forbid(data_dir).with_context(access_error)?;
        return print_line(&mut console, "This node discards no more WAL.");
    }

    let segments = discard_wal::waiting(data_dir).with_context(access_error)?;
    let has_custom_command = local.value("postgresql.parameters.archive_command").is_some() || local.operations()?.repository.is_none();
    let continues = !has_custom_command && !options.span.is_zero();
    // A standby may take over while the repository is still down.
    let may_take_over = continues && data_dir.join("standby.signal").exists();
    let count = segments.len();
    let state = match (segments.first(), segments.last()) {
        (Some(first), Some(last)) => format!("{count} WAL segments wait for the archive on this node, from {first} to {last}."),
        _ if may_take_over => "No WAL waits for the archive on this standby, but it may after a promotion.".to_owned(),
        _ => return print_line(&mut console, "No WAL waits for the archive on this node, so nothing was discarded."),
    };
    print_line(&mut console, &format!("{state}\nWithout that WAL, no existing backup can be restored to a later time."))?;
    if !options.force && !console.confirm("Discard it?").await.is_ok_and(|is_confirmed| is_confirmed) {
        bail!("nothing was discarded");
    }
    if count > 0 {
        discard_wal::drop_segments(data_dir, &segments).with_context(access_error)?;
        print_line(&mut console, &format!("Discarded {count} segments. PostgreSQL removes their files at its next checkpoints."))?;
    }
    if continues {
        discard_wal::allow(data_dir, options.span).with_context(access_error)?;
        let end = utc(jiff::Timestamp::now() + options.span);
        print_line(&mut console, &format!("Until {end}, or until archiving succeeds, this node discards new WAL that it cannot archive."))?;
    } else if has_custom_command {
        print_line(&mut console, "This node has its own archive_command, so new WAL waits again. Repeat this command if necessary.")?;
    }
    print_line(&mut console, "Take a backup as soon as the repository works. Until then, `quoratectl check` reports the gap.")
}

fn print_line(console: &mut Console, text: &str) -> Result<()> {
    console.line(text).ok().context("cannot write to the standard output")
}
