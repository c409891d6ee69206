//! Reports what a slow switchover or restart is waiting for.

use std::fmt;
use std::time::Duration;

use dcs_core::model::{Member, MemberName};
use tokio::time::{Instant, sleep};

use super::client::Client;
use super::preflight::printable;

/// The polling interval, which is about the delay after which a member reports that it is preparing to stop.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// The work that a member does before a planned stop, while it still serves.
#[derive(Debug)]
pub(crate) struct Preparation {
    member: MemberName,
    activity: String,
}

impl fmt::Display for Preparation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} still serves, and prepares its stop: {}", self.member, self.activity)
    }
}

impl Client {
    /// Runs `request`, and reports to `progress` while `member` prepares to stop.
    pub(crate) async fn during_stop<T>(
        &self,
        member: Option<&Member>,
        request: impl Future<Output = T>,
        mut progress: impl FnMut(Preparation),
    ) -> T {
        let Some(member) = member else { return request.await };
        let watch = async {
            let mut reported_at: Option<Instant> = None;
            loop {
                sleep(POLL_INTERVAL).await;
                if reported_at.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL)
                    && let Some(activity) = self.preparation(member).await
                {
                    reported_at = Some(Instant::now());
                    progress(Preparation { member: member.name.clone(), activity });
                }
            }
        };
        tokio::select! {
            biased;
            result = request => result,
            never = watch => never,
        }
    }

    /// Returns the step that a slow planned stop of the member is waiting for.
    pub(super) async fn preparation(&self, member: &Member) -> Option<String> {
        self.status(member).await.ok()?.preparing_stop().map(printable)
    }
}
