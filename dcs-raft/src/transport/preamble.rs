//! The cleartext preamble of a connection: magic, protocol version and security mode.
//!
//! The format of these eleven bytes is fixed, so that each side can always report the other's version.

use dcs_core::Deadline;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::error::TransportError;
use super::kind::Kind;

/// The version of the protocol after the preamble, including the types in `message` and `command`.
pub(super) const VERSION: u16 = 1;
/// Not text, so it cannot be typed by accident. It contains both line endings to detect their conversion.
pub(super) const MAGIC: [u8; 8] = *b"\xd5QRFT\r\n\x1a";
/// The length of a preamble, in bytes.
pub(super) const LENGTH: usize = 11;

/// Encodes one side's preamble.
pub(super) fn bytes(version: u16, kind: Kind) -> [u8; LENGTH] {
    let mut bytes = [0; LENGTH];
    bytes[..8].copy_from_slice(&MAGIC);
    bytes[8..10].copy_from_slice(&version.to_be_bytes());
    bytes[10] = kind.0;
    bytes
}

/// Both preambles, with the connecting side's first.
pub(super) type Exchanged = [u8; LENGTH * 2];

/// Sends the preamble, then receives and checks the peer's.
pub(super) async fn connect(tcp: &mut TcpStream, kind: Kind, deadline: Deadline) -> Result<Exchanged, TransportError> {
    let ours = bytes(VERSION, kind);
    write(tcp, &ours, deadline).await?;
    let theirs = read(tcp, deadline).await?;
    compare(&theirs, kind)?;
    Ok(joined(ours, theirs))
}

/// Sends the preamble after receiving the peer's, and never to a peer of another protocol.
pub(super) async fn accept(tcp: &mut TcpStream, kind: Kind, deadline: Deadline) -> Result<Exchanged, TransportError> {
    let theirs = read(tcp, deadline).await?;
    let ours = bytes(VERSION, kind);
    write(tcp, &ours, deadline).await?;
    compare(&theirs, kind)?;
    Ok(joined(theirs, ours))
}

async fn write(tcp: &mut TcpStream, bytes: &[u8; LENGTH], deadline: Deadline) -> Result<(), TransportError> {
    deadline.bound("send the protocol version", tcp.write_all(bytes)).await?.map_err(TransportError::from_io)
}

async fn read(tcp: &mut TcpStream, deadline: Deadline) -> Result<[u8; LENGTH], TransportError> {
    let mut bytes = [0; LENGTH];
    deadline.bound("receive the protocol version", tcp.read_exact(&mut bytes)).await?.map_err(TransportError::from_io)?;
    if bytes.starts_with(&MAGIC) { Ok(bytes) } else { Err(TransportError::Foreign) }
}

fn compare(theirs: &[u8; LENGTH], ours: Kind) -> Result<(), TransportError> {
    let [.., high, low, kind] = *theirs;
    let (version, theirs) = (u16::from_be_bytes([high, low]), Kind(kind));
    if version != VERSION {
        Err(TransportError::Version { ours: VERSION, theirs: version })
    } else if theirs != ours {
        Err(TransportError::Security { ours, theirs })
    } else {
        Ok(())
    }
}

fn joined(connecting: [u8; LENGTH], accepting: [u8; LENGTH]) -> Exchanged {
    let mut both = [0; LENGTH * 2];
    both[..LENGTH].copy_from_slice(&connecting);
    both[LENGTH..].copy_from_slice(&accepting);
    both
}
