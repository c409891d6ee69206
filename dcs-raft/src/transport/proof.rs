//! Mutual proof of the password, bound to one connection.
//!
//! The proof covers the TLS session's exported keying material (RFC 8446, 7.5) and the bytes exchanged before it. A man in the middle has
//! two sessions and cannot relay or replay a proof. A proof reveals the password only to guessing, and each guess costs one key derivation.

use std::fmt;
use std::num::NonZeroU32;

use aws_lc_rs::{hmac, pbkdf2};

/// The length of a proof, in bytes.
pub(super) const LENGTH: usize = 32;

/// A value that only the two ends of a TLS session can compute.
pub(super) type Binding = [u8; 32];

/// The exporter label from which TLS derives a [`Binding`].
pub(super) const BINDING_LABEL: &[u8] = b"EXPORTER-quorate-raft-password";

pub(super) const SALT: &[u8] = b"quorate raft transport, password, version 1";
const ITERATIONS: NonZeroU32 = match NonZeroU32::new(600_000) {
    Some(iterations) => iterations,
    None => panic!("it is not zero"),
};

/// The side that sends a proof. One side's proof is not valid for the other, which prevents reflection.
#[derive(Clone, Copy, Debug)]
pub(super) enum Side {
    Connecting,
    Accepting,
}

impl Side {
    const fn label(self) -> &'static [u8] {
        match self {
            Self::Connecting => b"client",
            Self::Accepting => b"server",
        }
    }
}

/// The result of the key derivation.
pub(super) type DerivedKey = [u8; LENGTH];

/// Deliberately slow, to make guessing the password expensive.
pub(super) fn derive(password: &str) -> DerivedKey {
    let mut key = [0; LENGTH];
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, ITERATIONS, SALT, password.as_bytes(), &mut key);
    key
}

/// The HMAC key, derived once from the password.
#[derive(Clone)]
pub(super) struct ProofKey(hmac::Key);

impl ProofKey {
    pub(super) fn new(key: &DerivedKey) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, key))
    }

    /// Computes the proof that `side` sends on this connection.
    pub(super) fn proof(&self, side: Side, binding: &Binding) -> [u8; LENGTH] {
        let tag = hmac::sign(&self.0, &signed_message(side, binding));
        let mut proof = [0; LENGTH];
        proof.copy_from_slice(tag.as_ref());
        proof
    }

    /// Verifies in constant time that `proof` is the proof of `side` for this connection.
    pub(super) fn is_proved_by(&self, side: Side, binding: &Binding, proof: &[u8; LENGTH]) -> bool {
        hmac::verify(&self.0, &signed_message(side, binding), proof).is_ok()
    }
}

impl fmt::Debug for ProofKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ProofKey(..)")
    }
}

fn signed_message(side: Side, binding: &Binding) -> Vec<u8> {
    [side.label(), binding].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proof_is_bound_to_password_side_and_connection() {
        let (key, other) = (ProofKey::new(&derive("secret")), ProofKey::new(&derive("Secret")));
        let (here, elsewhere) = ([1; 32], [2; 32]);
        let proof = key.proof(Side::Connecting, &here);
        assert!(key.is_proved_by(Side::Connecting, &here, &proof));
        assert!(!key.is_proved_by(Side::Accepting, &here, &proof), "said back to who said it");
        assert!(!key.is_proved_by(Side::Connecting, &elsewhere, &proof), "said on another connection");
        assert!(!other.is_proved_by(Side::Connecting, &here, &proof), "another password");
    }
}
