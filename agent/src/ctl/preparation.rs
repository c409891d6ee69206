//! Shows what a slow switchover or restart is waiting for.

use std::time::Duration;

use dcs_core::model::Member;
use tokio::time::{Instant, sleep};

use crate::console::prompt::Console;
use crate::control::session::Session;

/// A member reports its preparation after about as long.
const POLL: Duration = Duration::from_secs(2);
const PRINT_INTERVAL: Duration = Duration::from_secs(10);

/// Runs `request`, and meanwhile prints the preparation of `member`. Also returns whether there was one.
pub(super) async fn showing<T>(
    console: &mut Console,
    session: Session<'_>,
    member: Option<&Member>,
    request: impl Future<Output = T>,
) -> (T, bool) {
    let Some(member) = member else { return (request.await, false) };
    let mut printed_at: Option<Instant> = None;
    let watch = async {
        loop {
            sleep(POLL).await;
            if printed_at.is_none_or(|at| at.elapsed() >= PRINT_INTERVAL)
                && let Some(what) = session.preparation(member).await
            {
                printed_at = Some(Instant::now());
                console.progress(&format!("{} still serves, and prepares its stop: {what}", member.name));
            }
        }
    };
    let result = tokio::select! {
        biased;
        result = request => result,
        never = watch => never,
    };
    (result, printed_at.is_some())
}
