//! Reads a time that ends with the name or the abbreviation of a time zone.

use std::collections::BTreeMap;

use dcs_core::codec::{ScheduleError, parse_schedule};
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::{self, AmbiguousOffset, Offset, TimeZone};

/// `None` if `text` has another form. Reads the system's time zone database.
pub(super) fn parse(text: &str) -> Option<Result<Timestamp, String>> {
    let (local, zone) = text.rsplit_once(' ')?;
    let Err(ScheduleError::NoTimeZone(local)) = parse_schedule(local) else { return None };
    let offsets = offsets_of(zone, local);
    let mut found = offsets.keys();
    Some(match (found.next(), found.next()) {
        (Some(offset), None) => offset.to_timestamp(local).map_err(|error| error.to_string()),
        (None, _) => Err(format!("`{zone}` is not a time zone at that time")),
        (Some(_), Some(_)) => {
            let meanings: Vec<String> = offsets.iter().map(|(offset, place)| format!("{offset} in {place}")).collect();
            Err(format!("`{zone}` is ambiguous at that time: it can mean {}", meanings.join(" or ")))
        }
    })
}

/// The offsets that `zone` can stand for at the `local` time, each with a zone that uses it.
fn offsets_of(zone: &str, local: DateTime) -> BTreeMap<Offset, String> {
    // `CET` is also the name of a zone with daylight saving time. PostgreSQL means the abbreviation.
    let abbreviated = if zone.contains('/') { BTreeMap::new() } else { offsets_of_abbreviation(zone, local) };
    match tz::db().get(zone) {
        Ok(named) if abbreviated.is_empty() => offsets_at(&named, local).into_iter().map(|offset| (offset, zone.to_owned())).collect(),
        _ => abbreviated,
    }
}

fn offsets_of_abbreviation(abbreviation: &str, local: DateTime) -> BTreeMap<Offset, String> {
    let mut found = BTreeMap::new();
    for name in tz::db().available() {
        let Ok(zone) = tz::db().get(name.as_str()) else { continue };
        for offset in offsets_at(&zone, local) {
            let Ok(instant) = offset.to_timestamp(local) else { continue };
            if zone.to_offset_info(instant).abbreviation().eq_ignore_ascii_case(abbreviation) {
                found.entry(offset).or_insert_with(|| name.to_string());
            }
        }
    }
    found
}

/// When the clocks change, a local time occurs twice or not at all.
fn offsets_at(zone: &TimeZone, local: DateTime) -> Vec<Offset> {
    match zone.to_ambiguous_timestamp(local).offset() {
        AmbiguousOffset::Unambiguous { offset } => vec![offset],
        AmbiguousOffset::Fold { before, after } => vec![before, after],
        AmbiguousOffset::Gap { .. } => Vec::new(),
    }
}
