//! Tracks whether the checkpointer has turned the waiting of commits on.
//!
//! Commits wait for standbys only while the checkpointer has a non-empty `synchronous_standby_names`. It reloads nothing during an
//! immediate checkpoint, which can take minutes. A change from one non-empty value to another does not concern it, because the WAL senders
//! apply the names. So what it has loaded once stays known, until the value may have been empty.

use std::time::Duration;

use tokio::time::Instant;

/// How long after a reload by this agent a new load time is attributed to that reload.
const OWN_RELOAD: Duration = Duration::from_secs(5);

/// What one query shows.
#[derive(Clone, Debug)]
pub(crate) struct Reading {
    /// The checkpointer's PID and start time. It starts with new shared memory.
    pub(crate) checkpointer: String,
    /// When the session last loaded the configuration, in microseconds. A new session has the postmaster's slightly earlier time.
    pub(crate) loaded_at: i64,
    pub(crate) has_names: bool,
    /// Whether the checkpointer has had time to reload, and either rests or has made a commit wait.
    pub(crate) is_confirmed: bool,
}

#[derive(Debug)]
struct Known {
    checkpointer: String,
    loaded_at: i64,
    /// When this agent last ordered a reload that no reading has shown yet.
    own_reload: Option<Instant>,
}

/// What is known about the checkpointer. The default knows nothing.
#[derive(Debug, Default)]
pub(crate) struct CommitWaiting(Option<Known>);

impl CommitWaiting {
    /// Whether commits waited as of the last reading.
    pub(crate) fn is_on(&self) -> bool {
        self.0.is_some()
    }

    pub(crate) fn see(&mut self, reading: Reading, now: Instant) {
        let known = self.0.take().filter(|known| known.checkpointer == reading.checkpointer);
        if !reading.has_names {
            return;
        }
        if known.as_ref().is_some_and(|known| reading.loaded_at <= known.loaded_at) {
            self.0 = known;
            return;
        }
        // Any other reload may have followed one that loaded an empty value.
        let is_own_reload = known.and_then(|known| known.own_reload).is_some_and(|at| now < at + OWN_RELOAD);
        if is_own_reload || reading.is_confirmed {
            self.0 = Some(Known { checkpointer: reading.checkpointer, loaded_at: reading.loaded_at, own_reload: None });
        }
    }

    /// Announces a reload by this agent that leaves the value non-empty.
    pub(crate) fn expect_reload(&mut self, now: Instant) {
        if let Some(known) = &mut self.0 {
            known.own_reload = Some(now);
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
    fn knowledge_lasts_until_the_value_may_have_been_empty() {
        // The age of this agent's last reload in seconds, and the readings after the one that confirmed the value.
        let cases = [
            ("nothing has changed", None, vec![busy(10)], true),
            ("a new session", None, vec![busy(9), busy(10)], true),
            ("the agent has changed the names", Some(0), vec![busy(10), busy(20), busy(20)], true),
            ("an operator has reloaded", None, vec![busy(20)], false),
            ("an operator has reloaded after the agent", Some(0), vec![busy(20), busy(30)], false),
            ("no reading for long after the agent's reload", Some(60), vec![busy(20)], false),
            ("the value was empty", Some(0), vec![Reading { has_names: false, is_confirmed: true, ..busy(20) }, busy(20)], false),
            ("another checkpointer", Some(0), vec![Reading { checkpointer: "7 later".to_owned(), ..busy(10) }], false),
            ("confirmed again", None, vec![busy(20), Reading { is_confirmed: true, ..busy(20) }, busy(20)], true),
        ];
        for (what, own_reload, readings, expected) in cases {
            let (mut waiting, start) = (CommitWaiting::default(), Instant::now());
            waiting.see(busy(10), start);
            assert!(!waiting.is_on(), "a new agent knows nothing");
            waiting.see(Reading { is_confirmed: true, ..busy(10) }, start);
            if own_reload.is_some() {
                waiting.expect_reload(start);
            }
            for reading in readings {
                waiting.see(reading, start + Duration::from_secs(own_reload.unwrap_or(0)));
            }
            assert_eq!(waiting.is_on(), expected, "{what}");
        }
    }
}
