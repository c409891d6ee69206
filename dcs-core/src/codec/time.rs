//! Parses timestamps written by operators and other agents.

use jiff::civil::{Date, DateTime, Time};
use jiff::fmt::strtime::BrokenDownTime;
use jiff::tz::Offset;

use crate::model::ScheduledTime;

/// Why a string cannot be parsed as a point in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScheduleError {
    /// A date and time without an offset, which could be a different instant on each node. The control tool treats it as local time.
    #[error("the time has no time zone")]
    NoTimeZone(DateTime),
    /// Not a date and time in an unambiguous form.
    #[error("not an unambiguous date and time")]
    NotParsable,
}

/// Parses a date and time with an offset: ISO 8601 and RFC 3339, with `T` or spaces between date and time. Minutes, seconds and the
/// fraction are optional. The offset is `Z`, `UTC`, `+hh`, `+hhmm` or `+hh:mm`, optionally preceded by spaces. Informal forms such as
/// `2030/5/6 7:08` and `2030-05-06 7:08 PM` are also accepted, and so are dates with a month name, such as the output of
/// `date` and `date -R`.
///
/// # Errors
///
/// See [`ScheduleError`]. The REST API responds differently to the two cases.
pub fn parse_schedule(text: &str) -> Result<ScheduledTime, ScheduleError> {
    let numeric = with_numeric_date(text);
    let text = numeric.as_deref().unwrap_or(text).trim().to_ascii_uppercase().replace(',', ".");
    let (civil, zone) = date_and_time(&text).ok_or(ScheduleError::NotParsable)?;
    // The library reads the leap second 60 as 59, which Patroni refuses.
    if civil.second() == 59 && text.strip_suffix(zone).and_then(|time| time.split('.').next()).is_some_and(is_leap_second) {
        return Err(ScheduleError::NotParsable);
    }
    if zone.is_empty() {
        return Err(ScheduleError::NoTimeZone(civil));
    }
    let offset = offset(zone.trim_start()).ok_or(ScheduleError::NotParsable)?;
    let instant = offset.to_timestamp(civil).map_err(|_| ScheduleError::NotParsable)?;
    Ok(ScheduledTime::new(instant, offset))
}

const MONTHS: [&str; 12] =
    ["january", "february", "march", "april", "may", "june", "july", "august", "september", "october", "november", "december"];
const WEEKDAYS: [&str; 7] = ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];

/// Rewrites a text that has a month name, a day and a four-digit year in any order, so that it begins with an ISO date. `None` if one
/// of them is missing, or if a weekday contradicts the date.
fn with_numeric_date(text: &str) -> Option<String> {
    let text = text.to_ascii_lowercase();
    let mut words: Vec<&str> = text.split([' ', ',']).filter(|word| !word.is_empty()).collect();
    let mut take_name = |names: &[&str]| {
        let index_of = |word: &str| names.iter().position(|name| word.len() >= 3 && name.starts_with(word));
        let (at, index) = words.iter().enumerate().find_map(|(at, word)| Some((at, index_of(word)?)))?;
        words.remove(at);
        i8::try_from(index + 1).ok()
    };
    let (month, weekday) = (take_name(&MONTHS)?, take_name(&WEEKDAYS));
    let is_number = |word: &str, lengths: &[usize]| lengths.contains(&word.len()) && word.bytes().all(|byte| byte.is_ascii_digit());
    let year = words.remove(words.iter().position(|word| is_number(word, &[4]))?);
    let is_day = |at: &usize| is_number(words[*at], &[1, 2]) && !matches!(words.get(at + 1), Some(&("am" | "pm")));
    let day = words.remove((0..words.len()).find(is_day)?);
    let date = Date::new(year.parse().ok()?, month, day.parse().ok()?).ok()?;
    // A second bare number could be the day as well.
    let has_time = words.first().is_none_or(|first| !is_number(first, &[1, 2, 4]) || matches!(words.get(1), Some(&("am" | "pm"))));
    (has_time && weekday.is_none_or(|weekday| weekday == date.weekday().to_monday_one_offset()))
        .then(|| format!("{date} {}", words.join(" ")))
}

/// Whether the last number in `text` ends with 60.
fn is_leap_second(text: &str) -> bool {
    text.trim_end_matches(|character: char| !character.is_ascii_digit()).ends_with("60")
}

/// The accepted forms. A form comes before those that match its beginning.
const DATES: [&str; 3] = ["%Y-%m-%d", "%Y/%m/%d", "%Y%m%d"];
const TIMES: [&str; 8] = ["%I:%M:%S%.f %p", "%I:%M %p", "%I %p", "%H:%M:%S%.f", "%H:%M", "%H%M%S%.f", "%H%M", "%H"];

/// Parses the beginning of `text` in the first of `formats` that matches, and returns the rest too.
fn prefix<'t>(formats: &[&str], text: &'t str) -> Option<(BrokenDownTime, &'t str)> {
    let (parsed, length) = formats.iter().find_map(|format| BrokenDownTime::parse_prefix(format, text).ok())?;
    Some((parsed, text.get(length..)?))
}

fn date_and_time(text: &str) -> Option<(DateTime, &str)> {
    // `%Y` also accepts a shorter year, which could be the day.
    let has_year = text.get(..4)?.bytes().all(|byte| byte.is_ascii_digit());
    let (date, rest) = prefix(&DATES, text).filter(|_| has_year)?;
    let date = date.to_date().ok()?;
    if rest.is_empty() {
        return Some((date.to_datetime(Time::midnight()), rest));
    }
    let (time, rest) = prefix(&TIMES, rest.strip_prefix(['T', ' '])?.trim_start())?;
    Some((date.to_datetime(time.to_time().ok()?), rest))
}

/// Parses an offset. `%z` would reject an hour with one digit.
fn offset(text: &str) -> Option<Offset> {
    if ["Z", "UTC", "GMT"].contains(&text) {
        return Some(Offset::UTC);
    }
    let (time, rest) = prefix(&["%H:%M", "%H%M", "%H"], text.strip_prefix(['+', '-'])?)?;
    let offset = Offset::try_from(time.to_time().ok().filter(|_| rest.is_empty())?.duration_since(Time::midnight())).ok()?;
    Some(if text.starts_with('-') { -offset } else { offset })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_formats_parse_to_the_same_instant() {
        let expected = "2030-05-06T07:08:00Z".parse::<jiff::Timestamp>().unwrap();
        for text in [
            "2030-05-06T07:08:00Z",
            "2030-05-06T07:08Z",
            "2030-05-06 07:08:00.000 UTC",
            "2030-05-06t07:08:00z",
            "2030-05-06T09:08:00+02:00",
            "2030-05-06 09:08+0200",
            "2030-05-06 09:08 +02",
            "2030-05-06T01:38:00-05:30",
            "20300506T070800Z",
            " 2030-05-06  07:08:00,0Z ",
            "2030-5-6 7:08Z",
            "2030/05/06 7:8:0 UTC",
            "2030-05-06T04:08:00-3",
            "2030-05-06 12:38+5:30",
        ] {
            assert_eq!(parse_schedule(text).map(ScheduledTime::instant), Ok(expected), "{text}");
        }
    }

    #[test]
    fn schedule_displays_with_its_original_offset() {
        for text in ["2030-05-06T09:08:07+02:00", "2030-05-06T09:08:07.123456-05:30", "2030-05-06T09:08:07+00:00"] {
            assert_eq!(parse_schedule(text).unwrap().to_string(), text);
        }
    }

    /// Must hold: times of day
    #[test]
    fn missing_zone_and_invalid_time_are_distinct_errors() {
        let civil = jiff::civil::date(2030, 5, 6).at(7, 8, 0, 0);
        assert_eq!(parse_schedule("2030-05-06T07:08:00"), Err(ScheduleError::NoTimeZone(civil)));
        assert_eq!(parse_schedule("2030-05-06 07:08"), Err(ScheduleError::NoTimeZone(civil)));
        assert!(matches!(parse_schedule("2030-05-06"), Err(ScheduleError::NoTimeZone(_))));
        assert!(matches!(parse_schedule("2030-05-06T07"), Err(ScheduleError::NoTimeZone(_))));
        for text in [
            "",
            "now",
            "tomorrow",
            "07:08",
            "30-05-06 07:08Z",
            "2030-13-06T07:08:00Z",
            "2030-02-30T07:08:00Z",
            "2030-05-06T25:08:00Z",
            "2030-05-06T07:08:00+24:00",
            "2030-05/06T07:08:00Z",
            "2030-05-06T07:08:00.Z",
            "2030-05-06T07:08:00Z garbage",
            "2030-0506T07:08:00Z",
            "９９９９-05-06T07:08:00Z",
            "9999-12-31T23:59:59-23:59",
        ] {
            assert_eq!(parse_schedule(text), Err(ScheduleError::NotParsable), "{text}");
        }
    }

    #[test]
    fn month_names_and_am_pm_parse_when_unambiguous() {
        let read = |text| match parse_schedule(text) {
            Ok(time) => Some(time.to_string()),
            Err(ScheduleError::NoTimeZone(civil)) => Some(civil.to_string()),
            Err(ScheduleError::NotParsable) => None,
        };
        for (text, expected) in [
            ("Tue, 01 May 2040 22:00:00 +0200", Some("2040-05-01T22:00:00+02:00")),
            ("Tue May  1 22:00:00 UTC 2040", Some("2040-05-01T22:00:00+00:00")),
            ("Tue 01 May 2040 10:00:00 PM UTC", Some("2040-05-01T22:00:00+00:00")),
            ("2040-05-01 10:00 PM", Some("2040-05-01T22:00:00")),
            ("2040-05-01 12:30am -05:00", Some("2040-05-01T00:30:00-05:00")),
            ("September 3, 2040 12 pm", Some("2040-09-03T12:00:00")),
            ("10 pm 1 May 2040", Some("2040-05-01T22:00:00")),
            ("1 May 2040", Some("2040-05-01T00:00:00")),
            ("Wed, 01 May 2040 22:00:00 +0200", None),
            ("2040-05-01 13:00 PM", None),
            ("1 May 2040 10:00 CET", None),
            ("10 May 11 2040", None),
            ("1 May 10:00", None),
            ("31 April 2040", None),
        ] {
            assert_eq!(read(text).as_deref(), expected, "{text}");
        }
    }
}
