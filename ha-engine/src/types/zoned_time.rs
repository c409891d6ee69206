//! Parses a time that ends with the name or abbreviation of a time zone, and formats the result so that the user can verify it.

use std::collections::BTreeSet;

use dcs_core::codec::{ScheduleError, parse_schedule};
use dcs_core::model::ScheduledTime;
use jiff::civil::DateTime;
use jiff::tz::{self, AmbiguousOffset, Offset, TimeZone};
use jiff::{SignedDuration, Timestamp};

/// Users write `PST` in summer too, so an abbreviation stands for every offset that it has within this span around the time.
const ABBREVIATION_WINDOW: SignedDuration = SignedDuration::from_hours(366 * 24);

/// A local time with the name or abbreviation of its zone.
#[derive(Clone, Debug)]
pub struct ZonedTime {
    local: DateTime,
    zone: String,
}

impl ZonedTime {
    /// Parses `text`. Returns `None` if it has another form, such as one with an offset.
    pub fn parse(text: &str) -> Option<Self> {
        if parse_schedule(text) != Err(ScheduleError::NotParsable) {
            return None;
        }
        let (local, zone) = text.trim().rsplit_once(' ').filter(|(_, zone)| zone.starts_with(char::is_alphabetic))?;
        let Err(ScheduleError::NoTimeZone(local)) = parse_schedule(local) else { return None };
        Some(Self { local, zone: zone.to_owned() })
    }

    /// Returns the time with its offset. `log_timezone` is PostgreSQL's parameter: if that zone uses the abbreviation at that time, it
    /// determines the offset. Reads the system's time zone database.
    ///
    /// # Errors
    ///
    /// The message for a zone that is unknown or ambiguous. It asks for an offset.
    pub fn resolve(&self, log_timezone: Option<&str>) -> Result<ScheduledTime, String> {
        let offset = match log_timezone.and_then(|name| self.offset_in(name)) {
            Some(offset) => offset,
            None => self.unambiguous_offset(log_timezone)?,
        };
        offset.to_timestamp(self.local).map(|instant| ScheduledTime::new(instant, offset)).map_err(|error| error.to_string())
    }

    fn unambiguous_offset(&self, log_timezone: Option<&str>) -> Result<Offset, String> {
        let Self { local, zone } = self;
        // `CET` is also the name of a zone with daylight saving time. PostgreSQL means the abbreviation.
        let abbreviated = if zone.contains('/') { Vec::new() } else { Vec::from_iter(self.offsets_of_abbreviation()) };
        let unused = log_timezone.filter(|_| !abbreviated.is_empty()).map(|name| format!(", and `log_timezone` ({name}) does not use it"));
        let offsets = match tz::db().get(zone) {
            Ok(named) if abbreviated.is_empty() => offsets_at(&named, *local),
            _ => abbreviated,
        };
        match offsets[..] {
            [] => Err(format!("`{zone}` is not a time zone at that time; give an offset such as `+01`, or a zone such as `Europe/Berlin`")),
            [offset] => Ok(offset),
            _ => {
                let choices = Vec::from_iter(offsets.iter().map(|offset| format!("`{}{offset}`", local.strftime("%Y-%m-%d %H:%M:%S%.f"))));
                Err(format!("`{zone}` is ambiguous at that time{}; give an offset: {}", unused.unwrap_or_default(), choices.join(" or ")))
            }
        }
    }

    /// Returns the offset of the zone `name`, if that zone uses this abbreviation at this time.
    fn offset_in(&self, name: &str) -> Option<Offset> {
        let zone = tz::db().get(name).or_else(|_| TimeZone::posix(name)).ok()?;
        let has_abbreviation = |offset: &Offset| {
            let instant = offset.to_timestamp(self.local);
            instant.is_ok_and(|instant| zone.to_offset_info(instant).abbreviation().eq_ignore_ascii_case(&self.zone))
        };
        match Vec::from_iter(offsets_at(&zone, self.local).into_iter().filter(has_abbreviation))[..] {
            [offset] => Some(offset),
            _ => None,
        }
    }

    fn offsets_of_abbreviation(&self) -> BTreeSet<Offset> {
        let mut found = BTreeSet::new();
        let Ok(middle) = Offset::UTC.to_timestamp(self.local) else { return found };
        let start = middle.checked_sub(ABBREVIATION_WINDOW).unwrap_or(Timestamp::MIN);
        let end = middle.checked_add(ABBREVIATION_WINDOW).unwrap_or(Timestamp::MAX);
        for name in tz::db().available() {
            let Ok(zone) = tz::db().get(name.as_str()) else { continue };
            let changes = zone.following(start).map(|change| change.timestamp()).take_while(|at| *at <= end);
            for period in std::iter::once(start).chain(changes).map(|at| zone.to_offset_info(at)) {
                if period.abbreviation().eq_ignore_ascii_case(&self.zone) {
                    found.insert(period.offset());
                }
            }
        }
        found
    }
}

/// Returns the offsets that `local` can have in `zone`. When the clocks change, a local time occurs twice or not at all.
fn offsets_at(zone: &TimeZone, local: DateTime) -> Vec<Offset> {
    match zone.to_ambiguous_timestamp(local).offset() {
        AmbiguousOffset::Unambiguous { offset } => vec![offset],
        AmbiguousOffset::Fold { before, after } => vec![before, after],
        AmbiguousOffset::Gap { .. } => Vec::new(),
    }
}

/// Formats `time` in UTC and relative to `now`, as in `2026-07-03 22:30:00 UTC, 3 h 12 min ago`.
pub fn in_utc_with_age(time: Timestamp, now: Timestamp) -> String {
    const MINUTE: u64 = 60;
    const HOUR: u64 = 60 * MINUTE;
    const DAY: u64 = 24 * HOUR;
    let distance = match now.duration_since(time).as_secs().unsigned_abs() {
        seconds @ ..MINUTE => format!("{seconds} s"),
        seconds @ ..HOUR => format!("{} min {} s", seconds / MINUTE, seconds % MINUTE),
        seconds @ ..DAY => format!("{} h {} min", seconds / HOUR, seconds % HOUR / MINUTE),
        seconds => format!("{} d {} h", seconds / DAY, seconds % DAY / HOUR),
    };
    format!("{}, {distance} {}", time.strftime("%Y-%m-%d %H:%M:%S%.f UTC"), if time <= now { "ago" } else { "from now" })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(text: &str, log_timezone: Option<&str>) -> Result<String, String> {
        ZonedTime::parse(text).unwrap().resolve(log_timezone).map(|time| time.instant().strftime("%H:%M").to_string())
    }

    #[test]
    fn abbreviation_resolves_if_unique_or_used_by_log_timezone() {
        for (text, log_timezone, utc) in [
            ("2026-07-03 14:30 PDT", None, "21:30"),
            ("2026-01-03 14:30 PDT", None, "21:30"),
            ("2026-07-03 14:30 EST", None, "19:30"),
            ("2026-01-03 14:30 cest", Some("UTC"), "12:30"),
            ("2026-01-03 14:30 PST", Some("America/Los_Angeles"), "22:30"),
            ("2026-07-03 14:30 PST", Some("Asia/Manila"), "06:30"),
            ("2026-01-03 14:30 CST", Some("America/Chicago"), "20:30"),
            ("2026-01-03 14:30 CST", Some("Asia/Shanghai"), "06:30"),
            ("2026-07-03 14:30 CDT", Some("US/Central"), "19:30"),
            ("2026-07-03 14:30 CDT", Some("CST6CDT,M3.2.0,M11.1.0"), "19:30"),
            ("2026-11-01 01:30 CDT", Some("America/Chicago"), "06:30"),
            ("2026-11-01 01:30 CST", Some("America/Chicago"), "07:30"),
            ("2026-07-03 14:30 IST", Some("Asia/Kolkata"), "09:00"),
            ("2026-07-03 14:30 IST", Some("Europe/Dublin"), "13:30"),
        ] {
            assert_eq!(resolve(text, log_timezone).as_deref(), Ok(utc), "{text} with {log_timezone:?}");
        }
    }

    #[test]
    fn ambiguous_zone_is_rejected_with_suggested_offsets() {
        for (text, log_timezone, offered) in [
            ("2026-07-03 14:30 PST", None, "2026-07-03 14:30:00-08"),
            ("2026-01-03 14:30 PST", Some("UTC"), "2026-01-03 14:30:00-08"),
            ("2026-07-03 14:30 PST", Some("America/Los_Angeles"), "2026-07-03 14:30:00+08"),
            ("2026-01-03 14:30 CDT", Some("America/Chicago"), "2026-01-03 14:30:00-05"),
            ("2026-07-03 14:30 IST", Some("no such zone"), "2026-07-03 14:30:00+05:30"),
            ("2026-10-25 02:30 Europe/Berlin", None, "2026-10-25 02:30:00+02"),
        ] {
            let error = resolve(text, log_timezone).unwrap_err();
            assert!(error.contains("give an offset") && error.contains(&format!("`{offered}`")), "{error}");
            assert!(parse_schedule(offered).is_ok());
        }
        // An unknown zone gets no suggestion, because the user would paste a wrong guess.
        let unknown = resolve("2026-07-03 14:30 UTC+1", None).unwrap_err();
        assert!(unknown.contains("give an offset") && !unknown.contains("14:30"), "{unknown}");
    }

    /// `parse_schedule` handles offsets, `UTC` and local times.
    #[test]
    fn time_without_zone_name_is_not_parsed() {
        for text in [
            "2026-07-03 14:30 UTC",
            "2026-07-03 14:30 -08",
            "2026-07-03 2:30 PM",
            "2026-07-03 14:30",
            "2026-07-03 14:30:60",
            "last week",
            "",
        ] {
            assert!(ZonedTime::parse(text).is_none(), "{text}");
        }
    }

    #[test]
    fn age_is_formatted_with_two_units_and_direction() {
        let now: Timestamp = "2026-07-03T22:30:00Z".parse().unwrap();
        for (time, shown) in [
            ("2026-07-03T22:29:58.5Z", "2026-07-03 22:29:58.5 UTC, 1 s ago"),
            ("2026-07-03T06:18:00Z", "2026-07-03 06:18:00 UTC, 16 h 12 min ago"),
            ("2026-07-03T22:31:05Z", "2026-07-03 22:31:05 UTC, 1 min 5 s from now"),
            ("2025-07-03T20:30:00Z", "2025-07-03 20:30:00 UTC, 365 d 2 h ago"),
        ] {
            assert_eq!(in_utc_with_age(time.parse().unwrap(), now), shown);
        }
    }
}
