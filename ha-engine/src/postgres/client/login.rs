//! Authentication for SQL and replication connections: trust, certificates, clear text, MD5 and SCRAM.
//!
//! The SQL library cannot open replication connections, and its SCRAM refuses iteration counts that libpq accepts.

use std::io;

use dcs_core::chain;
use dcs_core::tls::{has_known_end_point, server_end_point};
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::SCRAM_SHA_256_PLUS;
use postgres_protocol::message::backend::Message;
use postgres_protocol::message::frontend;
use tokio_postgres::config::ChannelBinding;
use tokio_postgres::fallible_iterator::FallibleIterator as _;

use super::scram::{Binding, Scram};
use super::target::{ConnectCandidate, HostAddress, Target};
use super::tls::Attempt;
use super::wire::{Wire, WireError};
use crate::postgres::blocking;
use crate::settings::Secret;

const CHANNEL_BINDING_REQUIRED: &str = "`channel_binding` is `require`, which needs TLS and `scram-sha-256` in pg_hba.conf";

/// Connects and authenticates, up to and including `AuthenticationOk`. The startup message consists of `parameters` and the user.
pub(super) async fn log_in(target: &Target, candidate: &ConnectCandidate, parameters: &[(&str, &str)]) -> Result<Wire, WireError> {
    let mut wire = Wire::open(&candidate.address, target, &candidate.attempt).await?;
    let user = target.user_name();
    wire.send(|output| frontend::startup_message(parameters.iter().copied().chain([("user", user.as_str())]), output)).await?;
    let password = || {
        candidate
            .password
            .as_ref()
            .map(Secret::expose)
            .ok_or_else(|| WireError::unexpected("the server asks for a password, and none is configured"))
    };
    match wire.read().await? {
        Message::AuthenticationSasl(body) => {
            let offered = body.mechanisms().any(|name| Ok(name == SCRAM_SHA_256_PLUS))?;
            let binding = binding(&wire, target.channel_binding(), offered)?;
            scram(&mut wire, Scram::new(password()?, binding)?).await?;
        }
        // A server that requests another method, or none, may be a man in the middle.
        _ if target.channel_binding() == ChannelBinding::Require => return Err(WireError::unexpected(CHANNEL_BINDING_REQUIRED)),
        Message::AuthenticationOk => return Ok(wire),
        Message::AuthenticationCleartextPassword => {
            let password = password()?;
            wire.send(|output| frontend::password_message(password.as_bytes(), output)).await?;
        }
        Message::AuthenticationMd5Password(body) => {
            let hash = md5_hash(user.as_bytes(), password()?.as_bytes(), body.salt());
            wire.send(|output| frontend::password_message(hash.as_bytes(), output)).await?;
        }
        _ => return Err(WireError::unexpected("unsupported authentication method: use scram-sha-256, md5, password, cert, peer or trust")),
    }
    match wire.read().await? {
        Message::AuthenticationOk => Ok(wire),
        _ => Err(WireError::unexpected("unexpected message after authentication")),
    }
}

fn binding(wire: &Wire, wanted: ChannelBinding, offered: bool) -> Result<Binding, WireError> {
    let required = wanted == ChannelBinding::Require;
    let certificate = wire.certificate.as_ref().filter(|certificate| required || has_known_end_point(certificate));
    match certificate.and_then(server_end_point).filter(|_| wanted != ChannelBinding::Disable) {
        Some(end_point) if offered => Ok(Binding::EndPoint(end_point)),
        _ if required => Err(WireError::unexpected(CHANNEL_BINDING_REQUIRED)),
        Some(_) => Ok(Binding::NotOffered),
        None => Ok(Binding::Unsupported),
    }
}

async fn scram(wire: &mut Wire, scram: Scram) -> Result<(), WireError> {
    wire.send(|output| frontend::sasl_initial_response(scram.mechanism(), scram.first_message().as_bytes(), output)).await?;
    let Message::AuthenticationSaslContinue(body) = wire.read().await? else {
        return Err(WireError::unexpected("SCRAM authentication failed: expected SASLContinue"));
    };
    let (message, verifier) = blocking(move || scram.respond(body.data())).await?;
    wire.send(|output| frontend::sasl_response(message.as_bytes(), output)).await?;
    let Message::AuthenticationSaslFinal(body) = wire.read().await? else {
        return Err(WireError::unexpected("SCRAM authentication failed: expected SASLFinal"));
    };
    Ok(verifier.check(body.data())?)
}

/// The previous failed attempt. `sslmode` `prefer` and `allow` make two attempts per host, and the first often has the real cause.
#[derive(Debug, Default)]
pub(super) struct Failures(Option<Failure>);

#[derive(Debug)]
struct Failure {
    place: HostAddress,
    reason: String,
    code: Option<String>,
}

/// The SQLSTATE for an attempt that no rule in `pg_hba.conf` matches.
const NO_HBA_RULE: &str = "28000";

impl Failures {
    /// Records a failed attempt. Returns its error, combined with that of the previous attempt on the same host if their reasons differ.
    pub(super) fn add(&mut self, candidate: &ConnectCandidate, failure: WireError) -> WireError {
        let (reason, code) = match &failure {
            WireError::Io(error) => (chain(error).to_string(), None),
            WireError::Refused { code, message } => (message.clone(), Some(code.clone())),
        };
        let previous = self.0.replace(Failure { place: candidate.address.clone(), reason: reason.clone(), code });
        let previous = previous.filter(|previous| previous.place == candidate.address && previous.reason != reason);
        let Some(Failure { reason: previous, code: previous_code, .. }) = previous else { return failure };
        let message = match candidate.attempt {
            Attempt::Plain => format!("with TLS: {previous}; without TLS: {reason}"),
            Attempt::Tls { .. } => format!("without TLS: {previous}; with TLS: {reason}"),
        };
        match failure {
            WireError::Io(error) => WireError::Io(io::Error::new(error.kind(), message)),
            WireError::Refused { code, .. } if code == NO_HBA_RULE => WireError::Refused { code: previous_code.unwrap_or(code), message },
            WireError::Refused { code, .. } => WireError::Refused { code, message },
        }
    }
}
