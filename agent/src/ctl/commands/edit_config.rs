//! `edit-config`: changes the dynamic configuration through options, files or an editor.
//!
//! Options apply in a fixed order: replace, apply, set. The write is a compare-and-set, so it fails after a concurrent change.

mod change;

use std::collections::BTreeSet;

use dcs_core::codec::merge_patch;
use serde_json::{Map, Value};
use tokio::fs;

use self::change::{assign, parse_object, same_data};
use crate::config::{review, yaml};
use crate::console::failure::Failure;
use crate::control::Config;
use crate::control::preflight::Review;
use crate::control::settle::OtherAgents;
use crate::ctl::context::Context;
use crate::ctl::options::OptionalCluster;
use crate::ctl::render::diff;

/// The file name that stands for standard input.
const STANDARD_INPUT: &str = "-";

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    cluster: OptionalCluster,
    /// Do not show changes
    #[arg(short, long)]
    quiet: bool,
    /// Set specific configuration value. Can be specified multiple times
    #[arg(short, long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Set specific PostgreSQL parameter value. Shorthand for -s postgresql.parameters. Can be specified multiple times
    #[arg(short, long, value_name = "NAME=VALUE")]
    pg: Vec<String>,
    /// Apply configuration from file. Use - for stdin
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    apply: Option<String>,
    /// Apply configuration from file, replacing existing configuration. Use - for stdin
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    replace: Option<String>,
    /// Change nothing: show the changes, their mistakes and what needs a restart; fail on an invalid value
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation at any point
    #[arg(long)]
    force: bool,
}

impl Options {
    fn has_changes(&self) -> bool {
        self.replace.is_some() || self.apply.is_some() || !self.set.is_empty() || !self.pg.is_empty()
    }

    fn uses_standard_input(&self) -> bool {
        [&self.replace, &self.apply].into_iter().any(|file| file.as_deref() == Some(STANDARD_INPUT))
    }

    async fn apply_to(&self, context: &mut Context, config: &Map<String, Value>) -> Result<Map<String, Value>, Failure> {
        let mut changed = if self.replace.is_some() { Map::new() } else { config.clone() };
        for file in self.replace.iter().chain(&self.apply) {
            merge_patch(&mut changed, &read_document(context, file).await?);
        }
        for assignment in &self.set {
            assign(&mut changed, assignment)?;
        }
        for parameter in &self.pg {
            assign(&mut changed, &format!("postgresql.parameters.{}", parameter.trim_start()))?;
        }
        Ok(changed)
    }
}

async fn read_document(context: &mut Context, file: &str) -> Result<Map<String, Value>, Failure> {
    let (name, read) = match file {
        STANDARD_INPUT => ("standard input", context.console.rest_of_input().await),
        name => (name, fs::read_to_string(name).await),
    };
    let text = read.map_err(|error| Failure::error(format!("cannot read {name}: {error}")))?;
    parse_object(&text, name)
}

/// Changes the configuration. A dry run changes nothing, and fails if the result has an invalid value.
///
/// # Errors
///
/// There is no configuration, the change cannot be read, or a concurrent change came first.
pub(super) async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    let cluster = context.open_one(&options.cluster.target_in_configured_group()).await?;
    let Config { document: data, revision } = cluster.config().await?;
    let before = document(&data);

    let (after, changed) = if !options.has_changes() {
        edit(context, &data, &cluster.name).await?
    } else {
        let changed = options.apply_to(context, &data).await?;
        (document(&changed), changed)
    };
    let found = cluster.review(&changed, review::needs_server_review(&data, &changed)).await?;
    if options.dry_run {
        let diff = (!options.quiet).then(|| diff::unified(&before, &after));
        return preview(context, diff.as_deref().unwrap_or_default(), &found, review::parameters_needing_restart(&data, &changed));
    }
    if same_data(&data, &changed) {
        return if options.quiet { Ok(()) } else { context.console.line("Not changed") };
    }
    review::check_new_schedule(&data, &changed).map_err(Failure::error)?;
    if !options.quiet {
        show(context, &diff::unified(&before, &after)).await?;
    }
    // `patronictl` needs only the store for this command, so a failed trial on PostgreSQL does not block the change.
    if let Some(error) = &found.trial_error {
        tracing::warn!("PostgreSQL has not tried the change: {error}");
    }
    for mistake in found.mistakes {
        if options.force {
            tracing::warn!("{}", mistake.text);
        } else {
            context.console.line(format!("Warning: {}", mistake.text))?;
        }
    }
    if !options.force {
        if options.uses_standard_input() {
            return context.console.refusal("Use --force option to apply changes");
        }
        if !context.console.confirm("Apply these changes?").await? {
            context.console.note_refusal();
            return Ok(());
        }
    }
    cluster.replace_config(&Config { document: data, revision }, changed).await?;
    context.console.line("Configuration changed")?;
    // Wait for the agents to apply the change, as `restart --pending` may follow. Like `patronictl`, do not wait for Patroni members.
    if !found.tried_by.is_empty()
        && let Err(error) = cluster.await_config(&found.tried_by, OtherAgents::Ignore).await
    {
        tracing::warn!("{error}");
        context.console.note_refusal();
    }
    Ok(())
}

fn preview(context: &mut Context, diff: &str, review: &Review, restarts: BTreeSet<String>) -> Result<(), Failure> {
    let Review { mistakes, unchecked, .. } = review;
    context.console.write(diff)?;
    for mistake in mistakes {
        context.console.line(format!("{}: {}", if mistake.is_invalid { "Invalid" } else { "Warning" }, mistake.text))?;
    }
    for what in unchecked {
        context.console.line(format!("Not checked on {what}"))?;
    }
    let restarts = Vec::from_iter(restarts);
    if !restarts.is_empty() {
        context.console.line(format!("Needs a restart of PostgreSQL: {}", restarts.join(", ")))?;
    }
    if mistakes.iter().any(|mistake| mistake.is_invalid) {
        return Err(Failure::error("The configuration would have invalid values. Dry run: nothing was changed"));
    }
    context.console.line("Dry run: nothing was changed")
}

fn document(data: &Map<String, Value>) -> String {
    yaml::block(&Value::Object(data.clone()))
}

/// Opens the configuration in the editor. If the result is invalid, its file is kept and named in the error.
async fn edit(context: &Context, before: &Map<String, Value>, cluster: &str) -> Result<(String, Map<String, Value>), Failure> {
    let prefix = format!("{}-config-", cluster.replace('/', "_"));
    let edited = context.programs.edit(&document(before), &prefix).await?;
    let checked = |changed| review::check_new_schedule(before, &changed).map(|()| changed).map_err(Failure::error);
    match parse_object(&edited.text, "the edited text").and_then(checked) {
        Ok(changed) => Ok((edited.text, changed)),
        Err(failure) => {
            let kept = edited.keep()?;
            Err(Failure::error(format!(
                "{failure}\n\nhint: nothing was changed, and your text is kept in `{0}`. Correct it and call edit-config \
                 with `--replace {0}`",
                kept.display()
            )))
        }
    }
}

async fn show(context: &mut Context, diff: &str) -> Result<(), Failure> {
    if !context.console.is_terminal() {
        return context.console.write(diff);
    }
    let text = if context.programs.no_colour { diff.to_owned() } else { diff::coloured(diff) };
    context.programs.page(&text).await
}
