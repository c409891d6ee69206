//! An operator's request for a cluster operation, and the results of its checks.

use std::fmt;

use dcs_core::codec::{ScheduleError, parse_schedule};
use dcs_core::model::{Lsn, ScheduledTime};
use serde::{Deserialize, Serialize};

use crate::types::credentials::without_credentials;
use crate::types::page_format::PageFormat;
use crate::types::zoned_time::ZonedTime;

/// PostgreSQL's limit for the name of a restore point, in bytes.
const MAX_NAME_LENGTH: usize = 63;

/// A cluster operation. It names no program and no path: each node takes those from its own configuration.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case", deny_unknown_fields)]
#[non_exhaustive]
pub enum Request {
    /// A major upgrade.
    #[non_exhaustive]
    Upgrade {
        /// The major version, such as 18.
        to: u32,
        /// A standby that stays stopped on the old version.
        keep: Option<String>,
    },
    /// A point-in-time restore.
    #[non_exhaustive]
    Restore {
        /// The point at which recovery stops.
        target: RecoveryTarget,
    },
    /// The return to the standby that the last upgrade has kept.
    #[non_exhaustive]
    GoBack {},
    /// A restore of the latest backup and the whole archive, which is verified and deleted. It ends without a confirmation or a cutover.
    #[non_exhaustive]
    Rehearse {},
}

impl Request {
    /// Creates an upgrade to the major version `to`, which leaves the standby `keep` untouched.
    pub fn upgrade(to: u32, keep: Option<&str>) -> Self {
        Self::Upgrade { to, keep: keep.map(str::to_owned) }
    }

    /// Creates a restore to `target`.
    pub fn restore(target: RecoveryTarget) -> Self {
        Self::Restore { target }
    }

    /// Creates a return to the kept standby. It loses everything that was written since the upgrade.
    pub fn go_back() -> Self {
        Self::GoBack {}
    }

    /// Creates a restore rehearsal. Its report is in the [notes](Assessment::notes).
    pub fn rehearse() -> Self {
        Self::Rehearse {}
    }

    /// Returns the form in which the agents record the request. For a time with a zone name, it reads the system's time zone database.
    ///
    /// # Errors
    ///
    /// The message for an invalid version or target.
    pub fn normalized(self) -> Result<Self, String> {
        match self {
            Self::Upgrade { to, .. } if !(10..1000).contains(&to) => Err(format!("{to} is not a major version; write it as in `--to 18`")),
            Self::Restore { target } => target.normalized().map(Self::restore),
            other => Ok(other),
        }
    }

    pub(crate) fn kept(&self) -> Option<&str> {
        if let Self::Upgrade { keep, .. } = self { keep.as_deref() } else { None }
    }

    pub(crate) fn is_upgrade(&self) -> bool {
        matches!(self, Self::Upgrade { .. })
    }

    pub(crate) fn is_rehearsal(&self) -> bool {
        matches!(self, Self::Rehearse {})
    }

    pub(crate) fn goes_back(&self) -> bool {
        matches!(self, Self::GoBack {})
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Upgrade { to, keep: None } => write!(f, "upgrade to PostgreSQL {to}"),
            Self::Upgrade { to, keep: Some(keep) } => write!(f, "upgrade to PostgreSQL {to} (keeping {keep})"),
            Self::Restore { target: RecoveryTarget::Name(name) } => write!(f, "restore to the restore point \"{name}\""),
            Self::Restore { target } => write!(f, "restore to {}", target.parts().1),
            Self::GoBack {} => f.write_str("return to the former PostgreSQL version"),
            Self::Rehearse {} => f.write_str("rehearsal of a restore"),
        }
    }
}

/// The point at which a point-in-time restore stops.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RecoveryTarget {
    /// After the last commit at or before this time, which needs an offset or a zone: `2026-12-18 15:04:05+01`, `2026-12-18 15:04:05 CET`.
    /// An agent accepts an abbreviation with several meanings only if its server's `log_timezone` uses it at that time.
    Time(String),
    /// Before the first WAL record at or after this position: `0/3000060`.
    Lsn(String),
    /// At the first restore point of this name.
    Name(String),
}

impl RecoveryTarget {
    /// Returns the suffix of PostgreSQL's `recovery_target_` parameter, and its value.
    pub(crate) fn parts(&self) -> (&'static str, &str) {
        match self {
            Self::Time(text) => ("time", text),
            Self::Lsn(text) => ("lsn", text),
            Self::Name(text) => ("name", text),
        }
    }

    pub(crate) fn instant(&self) -> Option<jiff::Timestamp> {
        if let Self::Time(text) = self { text.parse().ok() } else { None }
    }

    fn normalized(self) -> Result<Self, String> {
        let text = self.parts().1;
        if !(1..=MAX_NAME_LENGTH).contains(&text.len()) || text.starts_with('-') || text.contains(char::is_control) {
            return Err(format!("a recovery target has 1 to {MAX_NAME_LENGTH} bytes, no control character and no leading dash"));
        }
        match &self {
            Self::Time(_) => parse_time(text.trim()).map(|time| Self::Time(time.strftime("%Y-%m-%d %H:%M:%S%.f+00").to_string())),
            Self::Lsn(_) => match text.trim().parse::<Lsn>() {
                Ok(lsn) if text.contains('/') && !lsn.is_zero() => Ok(Self::Lsn(lsn.to_string())),
                _ => Err(format!("`{text}` is not a WAL position; write it as in `0/3000060`")),
            },
            Self::Name(_) => Ok(self),
        }
    }
}

fn parse_time(text: &str) -> Result<jiff::Timestamp, String> {
    const EXAMPLES: &str = "write it as in `2026-12-18 15:04:05+01` or `2026-12-18 15:04:05 Europe/Berlin`";
    if let Some(zoned) = ZonedTime::parse(text) {
        return zoned.resolve(None).map(ScheduledTime::instant);
    }
    match parse_schedule(text) {
        Ok(time) => Ok(time.instant()),
        Err(ScheduleError::NoTimeZone(_)) => Err(format!("the time `{text}` has no time zone; {EXAMPLES}")),
        Err(ScheduleError::NotParsable) => Err(format!("`{text}` is not a time; {EXAMPLES}")),
    }
}

/// The findings of an operation's checks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Assessment {
    /// The reasons why the operation is refused, each with its remedy.
    pub problems: Vec<String>,
    /// The data that the operation discards.
    pub losses: Vec<String>,
    /// Further information and instructions for the operator.
    pub notes: Vec<String>,
    /// The time for which an upgrade is expected to hold the clients.
    pub estimated_hold_seconds: Option<u64>,
    /// The name and page format of one member whose table files an upgrade keeps. Stored until all members have been compared.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) page_format: Option<(String, PageFormat)>,
}

impl Assessment {
    pub(crate) fn refusal(problem: String) -> Self {
        Self { problems: vec![problem], ..Self::default() }
    }

    /// Adds the findings of `member`.
    pub(crate) fn add(&mut self, member: &str, mut found: Self) {
        found.problems.extend(self.compare_format(found.page_format));
        let problems = found.problems.into_iter().map(|problem| format!("{member}: {problem}")).collect();
        for (list, lines) in [(&mut self.problems, problems), (&mut self.losses, found.losses), (&mut self.notes, found.notes)] {
            let new: Vec<String> = lines.iter().map(|line| without_credentials(line)).filter(|line| !list.contains(line)).collect();
            list.extend(new);
        }
        self.estimated_hold_seconds = self.estimated_hold_seconds.max(found.estimated_hold_seconds);
    }

    /// Stores the first member's format, and returns how a later member's format differs from it.
    fn compare_format(&mut self, found: Option<(String, PageFormat)>) -> Option<String> {
        let Some((name, first)) = &self.page_format else {
            self.page_format = found;
            return None;
        };
        let difference = found?.1.difference(first, name)?;
        Some(format!("{difference}, so they cannot share the new files; run `pg_checksums` on the stopped standby, or reinitialize it"))
    }
}

#[cfg(test)]
mod tests {
    use super::RecoveryTarget::{Lsn, Name, Time};
    use super::*;

    #[test]
    fn recovery_targets_are_normalized_or_rejected() {
        for (given, wanted) in [
            (Time("2026-12-18 15:04:05.25+01".into()), "2026-12-18 14:04:05.25+00"),
            (Time("2026-12-18T14:04:05Z".into()), "2026-12-18 14:04:05+00"),
            (Time("2026-12-18 14:04:05 UTC".into()), "2026-12-18 14:04:05+00"),
            (Time("2026-12-18 15:04:05.123 CET".into()), "2026-12-18 14:04:05.123+00"),
            (Time("2026-07-18 15:04:05 CET".into()), "2026-07-18 14:04:05+00"),
            (Time("2026-07-18 15:04:05 Europe/Berlin".into()), "2026-07-18 13:04:05+00"),
            (Time("2026-10-25 02:30:00 CEST".into()), "2026-10-25 00:30:00+00"),
            (Time("2026-12-18 15:04:05 -03".into()), "2026-12-18 18:04:05+00"),
            (Lsn("0/0a000060".into()), "0/A000060"),
            (Name("it's $(here)".into()), "it's $(here)"),
        ] {
            let target = given.normalized().unwrap();
            assert_eq!((target.parts().1, target.instant().is_some()), (wanted, matches!(target, Time(_))));
            assert_eq!(target.clone().normalized(), Ok(target));
        }
        for (given, wanted) in [
            (Time("2026-12-18 15:04:05".into()), "has no time zone"),
            (Time("yesterday".into()), "is not a time"),
            (Time("2026-07-03 14:30:00 PST".into()), "`PST` is ambiguous"),
            (Time("2026-12-18 15:04:05 CST".into()), "`CST` is ambiguous"),
            (Time("2026-10-25 02:30:00 Europe/Berlin".into()), "is ambiguous"),
            (Time("2026-12-18 15:04:05 Europe/Atlantis".into()), "is not a time zone"),
            (Lsn("12".into()), "is not a WAL position"),
            (Name("a\nb".into()), "no control character"),
            (Name("--delta".into()), "no leading dash"),
            (Name("x".repeat(64)), "1 to 63 bytes"),
        ] {
            let error = given.normalized().unwrap_err();
            assert!(error.contains(wanted), "{error}");
        }
    }

    #[test]
    fn request_with_path_field_is_rejected() {
        assert!(serde_json::from_str::<Request>(r#"{"kind": "upgrade", "to": 18}"#).is_ok());
        assert!(serde_json::from_str::<Request>(r#"{"kind": "upgrade", "to": 18, "bin_dir": "/tmp"}"#).is_err());
    }
}
