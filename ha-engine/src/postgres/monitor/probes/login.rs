//! Decides when to probe a login, and which login errors are the server's fault. The logic is pure: time is an argument.

use std::time::Duration;

use dcs_core::Moment;

use crate::health::PERIOD;
use crate::postgres::client::connection::SqlError;

/// The longest interval between two login probes while the server accepts them.
const LONGEST_PAUSE: Duration = Duration::from_secs(14);
/// The pause after a failed authentication, which the server logs and which may count towards a lockout.
const AFTER_DENIAL: Duration = Duration::from_secs(60);

/// The SQLSTATE classes "System Error" and "Internal Error".
const INTERNAL: [&str; 2] = ["58", "XX"];
/// The SQLSTATE class "Invalid Authorization Specification".
const DENIED: &str = "28";

/// The result of the last login to one postmaster.
#[derive(Clone, Debug, Default)]
pub(super) struct Login {
    postmaster: i32,
    next_at: Moment,
    error: Option<String>,
}

impl Login {
    /// Records a login that finished at `now`, and schedules the next one.
    ///
    /// The next login is due within `hang_timeout`. If all members fail together, a standby therefore detects its own failure before the
    /// leader would hand over.
    pub(super) fn after(postmaster: i32, result: Result<(), SqlError>, hang_timeout: Duration, now: Moment) -> Self {
        let usual = hang_timeout.saturating_sub(PERIOD * 2).min(LONGEST_PAUSE);
        let is_of_class = |error: &SqlError, class: &str| error.login_code().is_some_and(|code| code.starts_with(class));
        let (pause, error) = match result {
            Err(error) if INTERNAL.iter().any(|class| is_of_class(&error, class)) => (Duration::ZERO, Some(error.to_string())),
            Err(error) if is_of_class(&error, DENIED) => (AFTER_DENIAL, None),
            Ok(()) | Err(_) => (usual, None),
        };
        Self { postmaster, next_at: now + pause, error }
    }

    pub(super) fn is_due(&self, postmaster: i32, now: Moment) -> bool {
        postmaster != self.postmaster || now >= self.next_at
    }

    /// See [`Probes::login_error`](crate::health::Probes::login_error).
    pub(super) fn error(&self, postmaster: i32) -> Option<String> {
        self.error.clone().filter(|_| postmaster == self.postmaster)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_internal_errors_are_reported_and_retried_at_once() {
        let refused =
            |code: Option<&str>| Err(SqlError::Connect { target: String::new(), reason: String::new(), code: code.map(Into::into) });
        for (what, result, counts, pause) in [
            ("success", Ok(()), false, 11),
            ("missing shared memory segment", refused(Some("58P01")), true, 0),
            ("damaged catalog", refused(Some("XX001")), true, 0),
            ("wrong password", refused(Some("28P01")), false, 60),
            ("no rule in pg_hba.conf", refused(Some("28000")), false, 60),
            ("connection limit", refused(Some("53300")), false, 11),
            ("full disk", refused(Some("53100")), false, 11),
            ("shutdown", refused(Some("57P03")), false, 11),
            ("TLS", refused(None), false, 11),
            ("timeout", Err(SqlError::TimedOut), false, 11),
        ] {
            let login = Login::after(7, result, Duration::from_secs(15), Moment::ZERO);
            assert_eq!((login.error(7).is_some(), login.next_at.since_origin().as_secs()), (counts, pause), "{what}");
            assert!(login.is_due(8, Moment::ZERO) && login.error(8).is_none(), "{what}: a new postmaster must reset the state");
        }
    }
}
