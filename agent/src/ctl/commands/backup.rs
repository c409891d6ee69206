//! `backup`: takes a backup now, lists the backups, or confirms their expiry.

use ha_engine::admin::{BackupState, Expiry, ListedBackup, RepositoryReport};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::operation::failure;
use crate::console::failure::Failure;
use crate::console::prompt::Console;
use crate::control::Client;
use crate::ctl::context::Context;
use crate::ctl::options::{FormatArg, Target};
use crate::ctl::render::output::{EmptyValues, Format, Listing};
use crate::ctl::render::table::Align;
use crate::node::check::utc;
use ha_engine::size;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// The cluster
    #[arg(value_name = "CLUSTER_NAME")]
    cluster: Option<String>,
    /// List the backups in the repository, and the times that can be restored
    #[arg(long)]
    list: bool,
    /// With --list: the output format
    #[arg(short, long, value_enum, default_value = "pretty", requires = "list")]
    format: FormatArg,
    /// List the backups outside the retention and delete them; this confirms a shorter retention
    #[arg(long, conflicts_with = "list")]
    expire: bool,
    /// With --expire: do not ask for confirmation
    #[arg(long, requires = "expire")]
    force: bool,
}

pub(crate) async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    let cluster = context.open_one(&Target { cluster: options.cluster, ..Target::default() }).await?;
    let Context { console, time, .. } = context;
    if options.list {
        return console.write(&render_list(&cluster.catalogue().await.map_err(failure)?, options.format.into()));
    }
    if options.expire {
        return expire(&cluster, console, options.force).await;
    }
    // Ignore write errors, so that a closed output does not abort the wait.
    let backup = cluster.backup(|text| drop(console.line(format!("{} {text}", time.seconds())))).await.map_err(failure)?;
    console.line(format!("Success: {} took the backup in {:.1} s", backup.member, backup.duration().as_secs_f64()))
}

async fn expire(cluster: &Client, console: &mut Console, force: bool) -> Result<(), Failure> {
    let report = cluster.catalogue().await.map_err(failure)?;
    let (expiry, days) = pending_expiry(&report).map_err(Failure::error)?;
    if expiry.outdated.is_empty() && expiry.former_days.is_none() {
        return console.line(format!("Nothing to do: a retention of {days} days needs every backup"));
    }
    if let Some(former) = expiry.former_days {
        console.line(format!("The retention changes from {former} to {days} days."))?;
    }
    if expiry.outdated.is_empty() {
        console.line("No backup expires yet.")?;
    } else {
        console.line("These backups and their WAL will be deleted:")?;
        console.write(&table(report.backups.iter().filter(|backup| expiry.outdated.contains(&backup.label)), Format::Pretty))?;
    }
    if let Some(last_sound) = &expiry.last_sound {
        console.line(format!("{} is the last backup without damaged pages.", last_sound.label))?;
    }
    if !force && !console.confirm("Confirm this expiry?").await? {
        return Err(Failure::error("The expiry was not confirmed: nothing was deleted"));
    }
    cluster.expire(expiry).await.map_err(failure)?;
    console.line(format!("Success: the retention is {days} days; backups deleted: {}", expiry.outdated.len()))
}

/// Returns the pending expiry and the retention in days, or the reason why no backup can expire.
fn pending_expiry(report: &RepositoryReport) -> Result<(&Expiry, u32), String> {
    if let Some(reason) = &report.wrong_timeline {
        return Err(format!("No backup expires while two clusters share the repository: {reason}\n\nhint: run `quoratectl check`"));
    }
    let expiry = report.expiry.as_ref().ok_or("Only a running primary that has backups can expire them")?;
    let hint = "hint: run `quoratectl edit-config -s quorate.backup_retention_days=DAYS` first";
    Ok((expiry, expiry.days.ok_or_else(|| format!("The cluster has no valid retention\n\n{hint}"))?))
}

fn render_list(report: &RepositoryReport, format: Format) -> String {
    match format {
        Format::Json => return format!("{}\n", json!(report)),
        Format::Yaml => return crate::config::yaml::block(&json!(report)),
        Format::Pretty | Format::Topology => {}
        Format::Tsv => return table(report.backups.iter(), format),
    }
    if report.backups.is_empty() {
        return format!("{} has no backups of this cluster yet\n", report.repository);
    }
    let mut lines = vec![format!("Repository: {}, {}", report.repository, size(report.bytes))];
    for window in &report.windows {
        lines.push(format!("Restorable: {} to about {} (PostgreSQL {})", time(window.from_ms), time(window.to_ms), window.version));
    }
    if report.windows.is_empty() {
        lines.push("Restorable: nothing".to_owned());
    }
    table(report.backups.iter(), format) + &lines.join("\n") + "\n"
}

fn table<'a>(backups: impl Iterator<Item = &'a ListedBackup>, format: Format) -> String {
    let headings = [
        ("Label", Align::Left),
        ("Type", Align::Left),
        ("Ended", Align::Left),
        ("Version", Align::Right),
        ("TL", Align::Right),
        ("Database", Align::Right),
        ("Stored", Align::Right),
        ("State", Align::Left),
    ];
    let row = |backup: &ListedBackup| -> Vec<Value> {
        vec![
            backup.label.clone().into(),
            backup.kind.clone().into(),
            time(backup.ended_ms).into(),
            backup.version.into(),
            backup.timeline.into(),
            size(backup.database_bytes).into(),
            size(backup.repository_bytes).into(),
            state(backup.state).into(),
        ]
    };
    let columns = headings.map(|(heading, align)| (heading.into(), align)).to_vec();
    Listing { title: String::new(), columns, rows: backups.map(row).collect() }.render(format, EmptyValues::Kept)
}

fn state(state: BackupState) -> &'static str {
    match state {
        BackupState::Ok => "ok",
        BackupState::PageErrors => "page errors",
        BackupState::Damaged => "damaged",
        BackupState::LacksWal => "lacks WAL",
        BackupState::OtherTimeline => "other timeline",
        _ => "unknown",
    }
}

fn time(unix_ms: i64) -> String {
    utc(Timestamp::from_millisecond(unix_ms).unwrap_or_default())
}
