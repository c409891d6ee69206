//! Shows what a slow switchover or restart is waiting for.

use std::time::Duration;

use dcs_core::model::Member;
use tokio::time::{Instant, sleep};

use crate::console::prompt::Console;
use crate::control::session::Session;

/// The polling interval, which is about the delay after which a member reports that it is preparing to stop.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const PRINT_INTERVAL: Duration = Duration::from_secs(10);

/// Runs `request`, and prints progress while `member` prepares to stop. Returns the result, and whether any progress was printed.
pub(super) async fn with_progress<T>(
    console: &mut Console,
    session: Session<'_>,
    member: Option<&Member>,
    request: impl Future<Output = T>,
) -> (T, bool) {
    let Some(member) = member else { return (request.await, false) };
    let mut printed_at: Option<Instant> = None;
    let watch = async {
        loop {
            sleep(POLL_INTERVAL).await;
            if printed_at.is_none_or(|at| at.elapsed() >= PRINT_INTERVAL)
                && let Some(activity) = session.preparation(member).await
            {
                printed_at = Some(Instant::now());
                console.progress(&format!("{} still serves, and prepares its stop: {activity}", member.name));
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
