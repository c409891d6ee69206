//! The security modes of a connection.

use std::fmt;

/// A connection's security mode: password, TLS certificates, both or neither.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Kind(pub(super) u8);

impl Kind {
    const PASSWORD: u8 = 1;
    const TLS: u8 = 2;

    /// The security mode for these settings.
    pub(super) const fn of(password: bool, tls: bool) -> Self {
        Self((if password { Self::PASSWORD } else { 0 }) | (if tls { Self::TLS } else { 0 }))
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const BOTH: u8 = Kind::PASSWORD | Kind::TLS;
        f.write_str(match self.0 {
            0 => "neither password nor TLS",
            Self::PASSWORD => "a password and no TLS certificates",
            Self::TLS => "TLS certificates and no password",
            BOTH => "a password and TLS certificates",
            _ => "something unknown",
        })
    }
}
