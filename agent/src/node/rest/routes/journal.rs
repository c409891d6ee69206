//! `GET /journal`: this node's decisions and their reasons.

use dcs_core::codec::{ScheduleError, parse_schedule};
use ha_engine::journal::CAPACITY;
use http::StatusCode;
use jiff::Timestamp;

use crate::format::journal::{Entry, Journal};
use crate::node::rest::app::App;
use crate::node::rest::query::Query;
use crate::node::rest::reply::Reply;

/// The default number of entries.
const DEFAULT_LIMIT: usize = 100;

pub(super) fn get(app: &App, uri: &http::Uri) -> Reply {
    let filter = match Filter::read(&Query::parse(uri.query())) {
        Ok(filter) => filter,
        Err(problem) => return Reply::text(StatusCode::BAD_REQUEST, problem),
    };
    let snapshot = app.handle.snapshot();
    let journal = &snapshot.journal;
    let mut entries: Vec<Entry> = journal
        .entries()
        .rev()
        .filter(|entry| filter.since.is_none_or(|since| entry.last >= since))
        .take(filter.limit)
        .map(Entry::from)
        .collect();
    entries.reverse();
    let body = Journal {
        name: app.handle.me.to_string(),
        scope: snapshot.settings.scope.clone(),
        forgotten: journal.forgotten(),
        entries,
        health: (&app.handle.health()).into(),
        members: app.handle.known_members().into_iter().map(|member| (member.name.to_string(), member.api_url)).collect(),
    };
    Reply::json(StatusCode::OK, &body)
}

/// The query parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Filter {
    /// Only entries that last occurred at or after this time.
    since: Option<Timestamp>,
    /// The maximum number of entries; the newest are kept.
    limit: usize,
}

impl Filter {
    fn read(query: &Query) -> Result<Self, String> {
        let since = match query.get("since").map(parse_schedule) {
            None => None,
            Some(Ok(time)) => Some(time.instant()),
            Some(Err(ScheduleError::NoTimeZone(_))) => return Err("`since` needs an offset, e.g. 2030-01-01T12:00:00Z".to_owned()),
            Some(Err(ScheduleError::NotParsable)) => {
                return Err("`since` is not an ISO 8601 timestamp, e.g. 2030-01-01T12:00:00Z".to_owned());
            }
        };
        let limit = match query.get("limit").map(str::parse::<usize>) {
            None => DEFAULT_LIMIT,
            Some(Ok(limit)) => limit.min(CAPACITY),
            Some(Err(_)) => return Err("`limit` is not a number of entries".to_owned()),
        };
        Ok(Self { since, limit })
    }
}

#[cfg(test)]
mod tests {
    use super::{Filter, Query};

    fn read(query: &str) -> Result<Filter, String> {
        Filter::read(&Query::parse(Some(query)))
    }

    #[test]
    fn limit_defaults_to_100_and_is_capped_at_capacity() {
        assert_eq!(read(""), Ok(Filter { since: None, limit: 100 }));
        let since = Some("2030-01-01T10:00:00Z".parse().unwrap());
        assert_eq!(read("since=2030-01-01T12:00:00%2B02:00&limit=7"), Ok(Filter { since, limit: 7 }));
        assert_eq!(read("limit=99999999").map(|filter| filter.limit), Ok(512), "the limit is capped at the journal's capacity");
    }

    #[test]
    fn invalid_since_or_limit_is_rejected() {
        for query in ["since=yesterday", "since=2030-01-01T12:00:00", "limit=-1", "limit=all"] {
            read(query).unwrap_err();
        }
    }
}
