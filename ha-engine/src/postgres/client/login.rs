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
use super::target::{Place, Target, Way};
use super::tls::Attempt;
use super::wire::{Trouble, Wire};
use crate::postgres::blocking;
use crate::settings::Secret;

const UNBOUND: &str = "`channel_binding` is `require`, which needs TLS and `scram-sha-256` in pg_hba.conf";

/// Connects and authenticates, up to and including `AuthenticationOk`. `parameters` are those of the startup message beside the user.
pub(super) async fn log_in(target: &Target, way: &Way, parameters: &[(&str, &str)]) -> Result<Wire, Trouble> {
    let mut wire = Wire::open(&way.place, target, &way.attempt).await?;
    let user = target.user_name();
    wire.say(|output| frontend::startup_message(parameters.iter().copied().chain([("user", user.as_str())]), output)).await?;
    let password = || {
        way.password
            .as_ref()
            .map(Secret::expose)
            .ok_or_else(|| Trouble::unexpected("the server asks for a password, and none is configured"))
    };
    match wire.read().await? {
        Message::AuthenticationSasl(body) => {
            let offered = body.mechanisms().any(|name| Ok(name == SCRAM_SHA_256_PLUS))?;
            let binding = binding(&wire, target.channel_binding(), offered)?;
            scram(&mut wire, Scram::new(password()?, binding)?).await?;
        }
        // A server that asks for another method, or for none, may be a man in the middle.
        _ if target.channel_binding() == ChannelBinding::Require => return Err(Trouble::unexpected(UNBOUND)),
        Message::AuthenticationOk => return Ok(wire),
        Message::AuthenticationCleartextPassword => {
            let password = password()?;
            wire.say(|output| frontend::password_message(password.as_bytes(), output)).await?;
        }
        Message::AuthenticationMd5Password(body) => {
            let hash = md5_hash(user.as_bytes(), password()?.as_bytes(), body.salt());
            wire.say(|output| frontend::password_message(hash.as_bytes(), output)).await?;
        }
        _ => return Err(Trouble::unexpected("unsupported authentication method: use scram-sha-256, md5, password, cert, peer or trust")),
    }
    match wire.read().await? {
        Message::AuthenticationOk => Ok(wire),
        _ => Err(Trouble::unexpected("unexpected message after authentication")),
    }
}

fn binding(wire: &Wire, wanted: ChannelBinding, offered: bool) -> Result<Binding, Trouble> {
    let required = wanted == ChannelBinding::Require;
    let certificate = wire.certificate.as_ref().filter(|certificate| required || has_known_end_point(certificate));
    match certificate.and_then(server_end_point).filter(|_| wanted != ChannelBinding::Disable) {
        Some(end_point) if offered => Ok(Binding::EndPoint(end_point)),
        _ if required => Err(Trouble::unexpected(UNBOUND)),
        Some(_) => Ok(Binding::NotOffered),
        None => Ok(Binding::Unsupported),
    }
}

async fn scram(wire: &mut Wire, scram: Scram) -> Result<(), Trouble> {
    wire.say(|output| frontend::sasl_initial_response(scram.mechanism(), scram.first_message().as_bytes(), output)).await?;
    let Message::AuthenticationSaslContinue(body) = wire.read().await? else {
        return Err(Trouble::unexpected("SCRAM authentication failed: expected SASLContinue"));
    };
    let (message, verifier) = blocking(move || scram.respond(body.data())).await?;
    wire.say(|output| frontend::sasl_response(message.as_bytes(), output)).await?;
    let Message::AuthenticationSaslFinal(body) = wire.read().await? else {
        return Err(Trouble::unexpected("SCRAM authentication failed: expected SASLFinal"));
    };
    Ok(verifier.check(body.data())?)
}

/// The previous failed attempt. `sslmode` `prefer` and `allow` make two per host, and the first often has the real cause.
#[derive(Debug, Default)]
pub(super) struct Failures(Option<Failure>);

#[derive(Debug)]
struct Failure {
    place: Place,
    reason: String,
    code: Option<String>,
}

/// `pg_hba.conf` has no rule for this attempt.
const NO_RULE: &str = "28000";

impl Failures {
    /// `trouble`, with the reason of the other attempt at the same host if that differs.
    pub(super) fn add(&mut self, way: &Way, trouble: Trouble) -> Trouble {
        let (reason, code) = match &trouble {
            Trouble::Io(error) => (chain(error).to_string(), None),
            Trouble::Refused { code, message } => (message.clone(), Some(code.clone())),
        };
        let former = self.0.replace(Failure { place: way.place.clone(), reason: reason.clone(), code });
        let former = former.filter(|former| former.place == way.place && former.reason != reason);
        let Some(Failure { reason: former, code: former_code, .. }) = former else { return trouble };
        let message = match way.attempt {
            Attempt::Plain => format!("with TLS: {former}; without TLS: {reason}"),
            Attempt::Tls { .. } => format!("without TLS: {former}; with TLS: {reason}"),
        };
        match trouble {
            Trouble::Io(error) => Trouble::Io(io::Error::new(error.kind(), message)),
            Trouble::Refused { code, .. } if code == NO_RULE => Trouble::Refused { code: former_code.unwrap_or(code), message },
            Trouble::Refused { code, .. } => Trouble::Refused { code, message },
        }
    }
}
