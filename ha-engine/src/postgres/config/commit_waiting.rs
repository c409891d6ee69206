//! Tracks whether the checkpointer has enabled waiting for synchronous standbys at commit.
//!
//! Commits wait for standbys only while the checkpointer has a non-empty `synchronous_standby_names`. The checkpointer does not reload
//! during an immediate checkpoint, which can take minutes. A change from one non-empty value to another does not depend on it, because the
//! WAL senders apply the names. So once waiting is confirmed, it is known to stay on until the value may have been empty.

use std::time::Duration;

use tokio::time::Instant;

/// How long after a reload by this agent a new load time is attributed to that reload.
const OWN_RELOAD_WINDOW: Duration = Duration::from_secs(5);

/// The result of one query of the checkpointer's state.
#[derive(Clone, Debug)]
pub(crate) struct Reading {
    /// The checkpointer's PID and start time. A new checkpointer starts with new shared memory.
    pub(crate) checkpointer: String,
    /// When the session last loaded the configuration, in microseconds. A new session has the postmaster's slightly earlier time.
    pub(crate) loaded_at: i64,
    pub(crate) has_names: bool,
    /// Whether the checkpointer has had time to reload, and either is idle or has caused a commit to wait.
    pub(crate) is_confirmed: bool,
}

#[derive(Debug)]
struct Confirmation {
    checkpointer: String,
    loaded_at: i64,
    /// The time of this agent's last reload, if no reading reflects it yet.
    own_reload: Option<Instant>,
}

/// Whether commits are known to wait for standbys. By default they are not.
#[derive(Debug, Default)]
pub(crate) struct CommitWaiting(Option<Confirmation>);

impl CommitWaiting {
    /// Whether commits waited as of the last reading.
    pub(crate) fn is_on(&self) -> bool {
        self.0.is_some()
    }

    pub(crate) fn observe(&mut self, reading: Reading, now: Instant) {
        let confirmation = self.0.take().filter(|confirmation| confirmation.checkpointer == reading.checkpointer);
        if !reading.has_names {
            return;
        }
        if confirmation.as_ref().is_some_and(|confirmation| reading.loaded_at <= confirmation.loaded_at) {
            self.0 = confirmation;
            return;
        }
        // A reload that this agent did not request may have followed another one that loaded an empty value.
        let is_own_reload = confirmation.and_then(|confirmation| confirmation.own_reload).is_some_and(|at| now < at + OWN_RELOAD_WINDOW);
        if is_own_reload || reading.is_confirmed {
            self.0 = Some(Confirmation { checkpointer: reading.checkpointer, loaded_at: reading.loaded_at, own_reload: None });
        }
    }

    /// Records that this agent is about to reload with a non-empty value.
    pub(crate) fn expect_reload(&mut self, now: Instant) {
        if let Some(confirmation) = &mut self.0 {
            confirmation.own_reload = Some(now);
        }
    }

    pub(crate) fn forget(&mut self) {
        self.0 = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn busy(loaded_at: i64) -> Reading {
        Reading { checkpointer: "7 then".to_owned(), loaded_at, has_names: true, is_confirmed: false }
    }

    #[test]
    fn confirmation_lasts_until_value_may_have_been_empty() {
        // Columns: case, age of this agent's last reload in seconds, readings after the one that confirmed the value, expected result.
        let cases = [
            ("nothing has changed", None, vec![busy(10)], true),
            ("a new session", None, vec![busy(9), busy(10)], true),
            ("the agent has changed the names", Some(0), vec![busy(10), busy(20), busy(20)], true),
            ("an operator has reloaded", None, vec![busy(20)], false),
            ("an operator has reloaded after the agent", Some(0), vec![busy(20), busy(30)], false),
            ("the first reading comes long after the agent's reload", Some(60), vec![busy(20)], false),
            ("the value was empty", Some(0), vec![Reading { has_names: false, is_confirmed: true, ..busy(20) }, busy(20)], false),
            ("another checkpointer", Some(0), vec![Reading { checkpointer: "7 later".to_owned(), ..busy(10) }], false),
            ("confirmed again", None, vec![busy(20), Reading { is_confirmed: true, ..busy(20) }, busy(20)], true),
        ];
        for (case, own_reload, readings, expected) in cases {
            let (mut waiting, start) = (CommitWaiting::default(), Instant::now());
            waiting.observe(busy(10), start);
            assert!(!waiting.is_on(), "an unconfirmed reading is not enough for a new agent");
            waiting.observe(Reading { is_confirmed: true, ..busy(10) }, start);
            if own_reload.is_some() {
                waiting.expect_reload(start);
            }
            for reading in readings {
                waiting.observe(reading, start + Duration::from_secs(own_reload.unwrap_or(0)));
            }
            assert_eq!(waiting.is_on(), expected, "{case}");
        }
    }
}
