//! `history`: prints the timeline history of the cluster.

use serde_json::{Value, json};

use crate::console::failure::Failure;
use crate::ctl::context::Context;
use crate::ctl::options::{OptionalCluster, OutputFormat};
use crate::ctl::render::output::{EmptyValues, Listing};
use crate::ctl::render::table::Align;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    cluster: OptionalCluster,
    #[command(flatten)]
    format: OutputFormat,
}

/// Prints the timeline history.
///
/// # Errors
///
/// The cluster cannot be read.
pub(super) async fn run(context: &mut Context, options: Options) -> Result<(), Failure> {
    let view = context.open_one(&options.cluster.target_in_configured_group()).await?.view().await?;
    let headings =
        [("TL", Align::Right), ("LSN", Align::Right), ("Reason", Align::Left), ("Timestamp", Align::Left), ("New Leader", Align::Left)];
    // Stored values are shown unchanged. Entries written by old versions of Patroni have fewer fields and are padded.
    let padded = |entry: &Vec<Value>| {
        let missing = std::iter::repeat(json!(""));
        entry.iter().cloned().chain(missing).take(headings.len()).collect::<Vec<_>>()
    };
    let raw = view.history.map(|history| history.raw).unwrap_or_default();
    // An entry for timeline 0 only reserves a timeline ID for a promotion, so it is hidden.
    let rows = raw.as_array().into_iter().flatten().filter(|entry| entry[0] != 0).filter_map(Value::as_array).map(padded).collect();
    let listing = Listing { title: String::new(), columns: headings.map(|(heading, align)| (heading.into(), align)).to_vec(), rows };
    context.console.write(&listing.render(options.format.chosen(), EmptyValues::Kept))
}
