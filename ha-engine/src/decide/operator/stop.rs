//! Requests to stop PostgreSQL.

use crate::decide::state::action::Task;

/// Returns the reason why a node that is running `task` refuses to stop its server. If a stop is in progress, the request waits for it.
pub(crate) fn refusal(is_paused: bool, task: Option<&str>) -> Option<String> {
    if !is_paused {
        return Some("the cluster is not in maintenance mode, so the agent would start PostgreSQL again".to_owned());
    }
    task.filter(|task| *task != Task::Stop.name()).map(|task| format!("{task} already in progress"))
}
