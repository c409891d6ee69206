//! Parses times given to a command, and resolves an ambiguous time zone abbreviation with the cluster's `log_timezone`.

use dcs_core::model::{ClusterView, ScheduledTime};
use ha_engine::admin::ZonedTime;

use super::context::Context;
use crate::console::failure::Failure;
use crate::control::preflight::diagnostics;
use crate::control::requests::leader_first;

/// Returns `text` with a zone name or abbreviation replaced by its offset. Awaits `view` only for an ambiguous abbreviation.
pub(crate) async fn with_offset(
    context: &Context,
    view: impl Future<Output = Result<ClusterView, Failure>>,
    text: &str,
) -> Result<String, Failure> {
    let Some(zoned) = ZonedTime::parse(text) else { return Ok(text.to_owned()) };
    if let Ok(time) = zoned.resolve(None) {
        return Ok(time.to_string());
    }
    let mut log_timezone = None;
    for member in view.await.iter().flat_map(leader_first) {
        log_timezone = diagnostics(&*context.agents, &member).await.and_then(|diagnostics| diagnostics.log_timezone);
        if log_timezone.is_some() {
            break;
        }
    }
    zoned.resolve(log_timezone.as_deref()).map(|time| time.to_string()).map_err(Failure::error)
}

/// Parses the time of a scheduled `action`, and prints how it was interpreted.
pub(crate) async fn scheduled(
    context: &mut Context,
    view: &ClusterView,
    action: &str,
    text: &str,
) -> Result<Option<ScheduledTime>, Failure> {
    let text = with_offset(context, async { Ok(view.clone()) }, text).await?;
    let at = context.time.scheduled(&text)?;
    if let Some(at) = at {
        context.console.note_on_stderr(&format!("The time of the {action} is {}", context.time.describe(at.instant())));
    }
    Ok(at)
}
