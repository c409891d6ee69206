//! Checks with the members whether an operation or a configuration would work, before anything changes.

use std::collections::BTreeMap;
use std::time::Duration;

use dcs_core::model::Member;
use futures::future::join_all;
use http::Method;
use serde_json::{Map, Value};

use super::agents::{self, Agents, Answer};
use super::client::Client;
use super::error::{Error, ErrorKind};
use crate::config::review::{self, Mistake};
use crate::format::lenient;
use crate::format::validation::Validation;
use crate::node::check::{Diagnostics, Finding};

/// The timeout of `GET /diagnostics`. A fresh diagnosis may have to wait for one that is in progress.
const DIAGNOSTICS_TIMEOUT: Duration = Duration::from_secs(10);
const VALIDATION_TIMEOUT: Duration = Duration::from_secs(5);

/// The review of a proposed dynamic configuration.
#[derive(Debug)]
pub(crate) struct Review {
    pub(crate) mistakes: Vec<Mistake>,
    pub(crate) unchecked: Vec<String>,
    /// The members whose servers have validated the document. These members run Quorate.
    pub(crate) tried_by: Vec<String>,
    /// The error that prevented validation by the servers: the client was denied access, or reached no agent.
    pub(crate) trial_error: Option<Error>,
}

impl Client {
    /// Fails with the first `obstacle` on any of `members`. Patroni reports none.
    pub(crate) async fn preflight(&self, members: &[Member], obstacle: impl Fn(&Diagnostics) -> Option<&Finding>) -> Result<(), Error> {
        let responses = join_all(members.iter().map(|member| diagnostics(&self.agents, member))).await;
        for (member, diagnostics) in members.iter().zip(responses) {
            let untried = diagnostics.as_ref().map_or(Some("its agent sent no preflight"), Diagnostics::start_check_skip_reason);
            untried.iter().for_each(|reason| tracing::warn!("{}: {}", member.name, printable(reason)));
            if let Some(finding) = diagnostics.as_ref().and_then(&obstacle) {
                return Err(Error::new(ErrorKind::Invalid, format!("{}: {}", member.name, printable(&finding.cause))));
            }
        }
        Ok(())
    }

    /// Returns `error`, with PostgreSQL's reason appended if `member` cannot start.
    pub(crate) async fn with_start_failure(&self, member: &Member, error: Error) -> Error {
        match self.preflight(std::slice::from_ref(member), Diagnostics::restart_obstacle).await {
            Ok(()) => error,
            Err(reason) => Error { message: format!("{}; {}", error.message, reason.message), ..error },
        }
    }

    /// Reviews `document`. If `with_servers` is set, each member's PostgreSQL validates it too.
    pub(crate) async fn review(&self, document: &Map<String, Value>, with_servers: bool) -> Result<Review, Error> {
        let members = if with_servers { self.view().await?.members } else { Vec::new() };
        let (client, body) = (self.at_most(VALIDATION_TIMEOUT), Value::Object(document.clone()));
        let responses = join_all(members.iter().map(|member| client.send(member, Method::POST, "validate", Some(&body)))).await;
        let trial_error = trial_error(&members, &responses);
        let tried_by =
            members.iter().zip(&responses).filter(|(_, response)| response.is_ok()).map(|(member, _)| member.name.to_string()).collect();
        let validations: Vec<Validation> = responses.into_iter().map(validation).collect();
        // Each text appears once, prefixed with the names of the members that report it.
        let merged = |part: fn(&Validation) -> &Vec<String>| {
            let mut reporters = BTreeMap::<&String, Vec<&str>>::new();
            for (member, validation) in members.iter().zip(&validations) {
                part(validation).iter().for_each(|text| reporters.entry(text).or_default().push(member.name.as_str()));
            }
            reporters.into_iter().map(|(text, names)| printable(&format!("{}: {text}", names.join(", "))))
        };
        let mut mistakes =
            review::mistakes_with_accepted_parameters(document, &validations.iter().map(|it| &it.uncatalogued).collect::<Vec<_>>());
        mistakes.extend(merged(|it| &it.rejected).map(|text| Mistake { text, is_invalid: true }));
        mistakes.extend(merged(|it| &it.warnings).map(|text| Mistake { text, is_invalid: false }));
        Ok(Review { mistakes, unchecked: merged(|it| &it.unchecked).collect(), tried_by, trial_error })
    }
}

pub(crate) async fn diagnostics(agents: &dyn Agents, member: &Member) -> Option<Diagnostics> {
    let url = format!("{}?fresh=true", agents::url(member, Some("diagnostics")).ok()?);
    let response = agents::get_within(agents, &url, DIAGNOSTICS_TIMEOUT).await.ok()?.ok()?;
    lenient::parse(&response.text)
}

fn validation(response: Result<Answer, Error>) -> Validation {
    let parsed = match response {
        Ok(response) => lenient::parse(&response.text),
        // The agent could not derive its settings from the document.
        Err(Error { status: Some(422), message, .. }) => Some(Validation { rejected: vec![message], ..Validation::default() }),
        Err(_) => None,
    };
    let reason = "whether PostgreSQL accepts the settings: the agent is unreachable or Patroni, or refuses the request";
    parsed.unwrap_or_else(|| Validation { unchecked: vec![reason.to_owned()], ..Validation::default() })
}

/// Returns the value of [`Review::trial_error`]. A member that is down must not block a change, nor must Patroni, which cannot validate.
fn trial_error(members: &[Member], responses: &[Result<Answer, Error>]) -> Option<Error> {
    let failures: Vec<(&Member, &Error)> =
        members.iter().zip(responses).filter_map(|(member, response)| Some((member, response.as_ref().err()?))).collect();
    if let Some((member, error)) = failures.iter().find(|(_, error)| error.kind == ErrorKind::Unauthorized) {
        let message = format!("{} denied the request to try the settings; check the REST credentials: {}", member.name, error.message);
        return Some(Error { message, ..(*error).clone() });
    }
    let is_verdict = |error: &Error| error.status == Some(422) || error.kind == ErrorKind::Unsupported;
    let has_verdict = failures.len() < members.len() || failures.iter().any(|(_, error)| is_verdict(error));
    if has_verdict {
        return None;
    }
    let (member, error) = failures.first()?;
    Some(Error::new(ErrorKind::Unreachable, format!("no agent could try the settings; {}: {error}", member.name)))
}

pub(super) fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}
