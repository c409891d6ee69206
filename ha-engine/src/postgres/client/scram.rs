//! The messages of a SCRAM-SHA-256 client (RFC 5802, RFC 7677). `aws-lc-rs` provides the cryptography.

use std::io;
use std::num::NonZeroU32;
use std::sync::Mutex;

use aws_lc_rs::{digest, hmac, pbkdf2, rand};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use postgres_protocol::authentication::sasl::{SCRAM_SHA_256, SCRAM_SHA_256_PLUS};

use crate::postgres::locked;

/// The maximum iteration count, which the server chooses before it is authenticated. More iterations would exceed the connect timeout.
const MAX_ITERATIONS: u32 = 5_000_000;

/// The channel binding of an exchange.
pub(super) enum Binding {
    /// The client does not support channel binding.
    Unsupported,
    /// The client supports channel binding, but the server did not offer it. If the offer was stripped, the server detects the downgrade.
    NotOffered,
    /// `tls-server-end-point`, with the certificate's hash.
    EndPoint(Vec<u8>),
}

/// An exchange before the server's first message.
pub(super) struct Scram {
    password: String,
    binding: Binding,
    nonce: String,
    /// The first message without its header.
    bare: String,
}

/// Checks the server's last message.
pub(super) struct Verifier {
    key: hmac::Key,
    signed: String,
}

#[derive(PartialEq, Eq)]
struct Derivation {
    password: String,
    salt: Vec<u8>,
    iterations: NonZeroU32,
}

type Salted = [u8; digest::SHA256_OUTPUT_LEN];

/// Derives the salted password and caches the last result, as RFC 5802 allows. The derivation is most of the cost of the login probe.
fn salted_password(derivation: Derivation) -> Salted {
    static LAST: Mutex<Option<(Derivation, Salted)>> = Mutex::new(None);
    if let Some((_, salted)) = locked(&LAST).as_ref().filter(|(last, _)| *last == derivation) {
        return *salted;
    }
    let (Derivation { password, salt, iterations }, mut salted) = (&derivation, Salted::default());
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, *iterations, salt, password.as_bytes(), &mut salted);
    *locked(&LAST) = Some((derivation, salted));
    salted
}

fn failed(reason: &str) -> io::Error {
    io::Error::other(format!("SCRAM authentication failed: {reason}"))
}

impl Scram {
    pub(super) fn new(password: &str, binding: Binding) -> io::Result<Self> {
        let mut random = [0; 18];
        rand::fill(&mut random).map_err(|_| failed("no random numbers are available"))?;
        let nonce = STANDARD.encode(random);
        // As in PostgreSQL, a password that cannot be normalized is used unchanged.
        let password = stringprep::saslprep(password).map_or_else(|_| password.to_owned(), Into::into);
        // The user name is empty, because the server takes it from the startup message.
        Ok(Self { password, binding, bare: format!("n=,r={nonce}"), nonce })
    }

    pub(super) const fn mechanism(&self) -> &'static str {
        if matches!(self.binding, Binding::EndPoint(_)) { SCRAM_SHA_256_PLUS } else { SCRAM_SHA_256 }
    }

    fn header(&self) -> (&'static str, &[u8]) {
        match &self.binding {
            Binding::Unsupported => ("n,,", &[]),
            Binding::NotOffered => ("y,,", &[]),
            Binding::EndPoint(hash) => ("p=tls-server-end-point,,", hash),
        }
    }

    pub(super) fn first_message(&self) -> String {
        format!("{}{}", self.header().0, self.bare)
    }

    /// Computes the response to the server's first message. The time that this takes is proportional to the iteration count.
    pub(super) fn respond(self, challenge: &[u8]) -> io::Result<(String, Verifier)> {
        let malformed = || failed("the server's challenge is malformed");
        let challenge = std::str::from_utf8(challenge).map_err(|_| malformed())?;
        let mut attributes = challenge.split(',');
        let mut next = |prefix: &str| attributes.next().and_then(|attribute| attribute.strip_prefix(prefix)).ok_or_else(malformed);
        let (nonce, salt, iterations) = (next("r=")?, next("s=")?, next("i=")?);
        if !nonce.starts_with(&self.nonce) {
            return Err(failed("the server's nonce does not match"));
        }
        let salt = STANDARD.decode(salt).map_err(|_| malformed())?;
        let iterations: NonZeroU32 = iterations.parse().map_err(|_| malformed())?;
        if iterations.get() > MAX_ITERATIONS {
            let remedy = "lower scram_iterations and set the password again";
            return Err(failed(&format!("the password has {iterations} iterations, and the limit is {MAX_ITERATIONS}: {remedy}")));
        }
        let salted = salted_password(Derivation { password: self.password.clone(), salt, iterations });
        let key = |bytes: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, bytes);
        let (client_key, server_key) = (hmac::sign(&key(&salted), b"Client Key"), hmac::sign(&key(&salted), b"Server Key"));

        let (header, bound) = self.header();
        let response = format!("c={},r={nonce}", STANDARD.encode([header.as_bytes(), bound].concat()));
        let signed = format!("{},{challenge},{response}", self.bare);
        let signature = hmac::sign(&key(digest::digest(&digest::SHA256, client_key.as_ref()).as_ref()), signed.as_bytes());
        let proof: Vec<u8> = client_key.as_ref().iter().zip(signature.as_ref()).map(|(key, signature)| key ^ signature).collect();
        Ok((format!("{response},p={}", STANDARD.encode(proof)), Verifier { key: key(server_key.as_ref()), signed }))
    }
}

impl Verifier {
    /// Checks that the server knows the password too.
    pub(super) fn check(&self, message: &[u8]) -> io::Result<()> {
        let signature = message.strip_prefix(b"v=").and_then(|text| STANDARD.decode(text).ok()).unwrap_or_default();
        hmac::verify(&self.key, self.signed.as_bytes(), &signature).map_err(|_| failed("the server's signature is wrong"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONCE: &str = "rOprNGfwEbeRWgbNEkqO";

    fn example() -> Scram {
        Scram { password: "pencil".to_owned(), binding: Binding::Unsupported, nonce: NONCE.to_owned(), bare: format!("n=user,r={NONCE}") }
    }

    #[test]
    fn rfc_7677_example_exchange_is_reproduced() {
        let nonce = format!("{NONCE}%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0");
        let (response, verifier) = example().respond(format!("r={nonce},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096").as_bytes()).unwrap();
        assert_eq!(response, format!("c=biws,r={nonce},p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="));
        verifier.check(b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=").unwrap();
        for forged in ["v=7rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=", "v=", "e=other-error", ""] {
            assert!(verifier.check(forged.as_bytes()).is_err(), "{forged}");
        }
    }

    #[test]
    fn invalid_challenge_is_rejected_with_its_cause() {
        for (challenge, cause) in [
            ("r=other,s=QQ==,i=1".to_owned(), "nonce"),
            (format!("r={NONCE}x,s=QQ==,i=0"), "malformed"),
            (format!("r={NONCE}x,s=!,i=1"), "malformed"),
            (format!("r={NONCE}x"), "malformed"),
            (format!("r={NONCE}x,s=QQ==,i=2147483647"), "lower scram_iterations"),
        ] {
            let error = example().respond(challenge.as_bytes()).err().expect("refused");
            assert!(error.to_string().contains(cause), "{challenge}: {error}");
        }
    }
}
