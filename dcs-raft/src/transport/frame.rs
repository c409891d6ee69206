//! Framing: a length, a checksum if there is no TLS, and the postcard-encoded message.

use bytes::{Buf as _, BytesMut};
use dcs_core::Deadline;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use super::error::TransportError;

/// The frame size limit before the peer is identified.
pub(super) const UNIDENTIFIED_LIMIT: usize = 64 << 10;
/// The frame size limit after the peer is identified.
pub(super) const LIMIT: usize = 64 << 20;

/// The read buffer grows in steps of this size as bytes arrive, so a length prefix alone cannot force a large allocation.
const CHUNK: usize = 64 << 10;
/// After a frame larger than this, the read buffer is released instead of reused.
const MAX_RETAINED_BUFFER: usize = 1 << 20;
const LENGTH: usize = 4;
const CHECKSUM: usize = 4;

/// Appends a frame to `out`. On error, `out` is unchanged.
pub(super) fn encode<T: Serialize>(message: &T, checksummed: bool, out: &mut Vec<u8>) -> Result<(), TransportError> {
    let body = postcard::to_vec(message).map_err(|error| TransportError::Malformed(error.into()))?;
    let length = u32::try_from(body.len()).ok().filter(|_| body.len() <= LIMIT);
    let Some(length) = length else { return Err(TransportError::TooLarge { size: body.len(), limit: LIMIT }) };
    out.extend_from_slice(&length.to_be_bytes());
    if checksummed {
        out.extend_from_slice(&crc32fast::hash(&body).to_be_bytes());
    }
    out.extend_from_slice(&body);
    Ok(())
}

/// Reads frames.
#[derive(Debug)]
pub(super) struct FrameReader<R> {
    io: R,
    buffer: BytesMut,
    limit: usize,
    checksummed: bool,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    /// Creates a reader with the size limit for unidentified peers.
    pub(super) fn new(io: R, checksummed: bool) -> Self {
        Self { io, buffer: BytesMut::new(), limit: UNIDENTIFIED_LIMIT, checksummed }
    }

    /// Raises the size limit after the peer has been identified.
    pub(super) fn allow_large(&mut self) {
        self.limit = LIMIT;
    }

    /// Reads the next message, without a timeout.
    ///
    /// # Cancel safety
    ///
    /// A partially read frame stays buffered for the next call.
    pub(super) async fn next<T: DeserializeOwned>(&mut self) -> Result<T, TransportError> {
        loop {
            if let Some(message) = self.take()? {
                return Ok(message);
            }
            self.buffer.reserve(CHUNK);
            let read = self.io.read_buf(&mut self.buffer).await.map_err(TransportError::from_io)?;
            if read == 0 {
                return Err(TransportError::Closed);
            }
        }
    }

    fn take<T: DeserializeOwned>(&mut self) -> Result<Option<T>, TransportError> {
        let Some(length) = self.buffer.first_chunk::<LENGTH>() else { return Ok(None) };
        let size = usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX);
        if size > self.limit {
            return Err(TransportError::TooLarge { size, limit: self.limit });
        }
        let header = if self.checksummed { LENGTH + CHECKSUM } else { LENGTH };
        if self.buffer.len() < header + size {
            return Ok(None);
        }
        let mut frame = self.buffer.split_to(header + size);
        if self.buffer.is_empty() && frame.len() > MAX_RETAINED_BUFFER {
            self.buffer = BytesMut::new();
        }
        frame.advance(LENGTH);
        if self.checksummed && frame.get_u32() != crc32fast::hash(&frame) {
            return Err(TransportError::Damaged);
        }
        postcard::from_bytes_exact(&frame).map(Some).map_err(|error| TransportError::Malformed(error.into()))
    }
}

/// Writes frames.
#[derive(Debug)]
pub(super) struct FrameWriter<W> {
    io: W,
    checksummed: bool,
}

impl<W: AsyncWrite + Unpin> FrameWriter<W> {
    /// Creates a writer, which adds a checksum to each frame if `checksummed` is set.
    pub(super) const fn new(io: W, checksummed: bool) -> Self {
        Self { io, checksummed }
    }

    /// Whether frames for this writer need a checksum from [`encode`].
    pub(super) const fn is_checksummed(&self) -> bool {
        self.checksummed
    }

    /// Writes one message.
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: a frame may be partially written, which makes the connection unusable.
    pub(super) async fn send<T: Serialize>(&mut self, message: &T, deadline: Deadline) -> Result<(), TransportError> {
        let mut bytes = Vec::new();
        encode(message, self.checksummed, &mut bytes)?;
        self.send_encoded(&bytes, deadline).await
    }

    /// Writes frames that [`encode`] produced.
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: a frame may be partially written, which makes the connection unusable.
    pub(super) async fn send_encoded(&mut self, bytes: &[u8], deadline: Deadline) -> Result<(), TransportError> {
        let write = async {
            self.io.write_all(bytes).await?;
            self.io.flush().await
        };
        deadline.bound("send to the peer", write).await?.map_err(TransportError::from_io)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;
    use crate::message::{Hello, PeerFrame, Request, Response, Welcome};

    fn encoded(messages: &[Vec<u8>], checksummed: bool) -> Vec<u8> {
        let mut out = Vec::new();
        for message in messages {
            encode(message, checksummed, &mut out).unwrap();
        }
        out
    }

    async fn read_all(bytes: &[u8], checksummed: bool) -> (Vec<Vec<u8>>, TransportError) {
        let mut reader = FrameReader::new(bytes, checksummed);
        let mut messages = Vec::new();
        loop {
            match reader.next().await {
                Ok(message) => messages.push(message),
                Err(error) => return (messages, error),
            }
        }
    }

    fn run<F: Future>(future: F) -> F::Output {
        tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(future)
    }

    proptest! {
        #[test]
        fn frames_round_trip_unchanged(
            messages in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..200), 0..8),
            checksummed: bool,
        ) {
            let (read, end) = run(read_all(&encoded(&messages, checksummed), checksummed));
            prop_assert_eq!(read, messages);
            prop_assert!(matches!(end, TransportError::Closed));
        }

        #[test]
        fn checksum_detects_a_changed_byte(
            message in proptest::collection::vec(any::<u8>(), 1..200),
            place: prop::sample::Index,
            change in 1_u8..,
        ) {
            let mut bytes = encoded(std::slice::from_ref(&message), true);
            let place = place.index(bytes.len());
            bytes[place] ^= change;
            let (read, _) = run(read_all(&bytes, true));
            prop_assert!(read.is_empty(), "{:?}", read);
        }

        #[test]
        fn random_bytes_never_panic_the_reader(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            run(read_all(&bytes, false));
        }

        #[test]
        fn random_payload_never_panics_message_decoding(
            bytes in proptest::collection::vec(prop_oneof![0..12_u8, any::<u8>()], 0..300),
        ) {
            // Use the correct length prefix, so that all the bytes reach the decoder.
            let mut frame = u32::try_from(bytes.len()).unwrap().to_be_bytes().to_vec();
            frame.extend(bytes);
            let reader = || FrameReader::new(&frame[..], false);
            let _ = (run(reader().next::<Hello>()), run(reader().next::<Welcome>()), run(reader().next::<PeerFrame>()));
            let _ = (run(reader().next::<(u64, Request)>()), run(reader().next::<(u64, Response)>()));
        }
    }

    #[tokio::test]
    async fn oversized_frame_is_rejected_by_length_prefix() {
        for (allowed, limit) in [(false, UNIDENTIFIED_LIMIT), (true, LIMIT)] {
            let length = u32::try_from(limit).unwrap() + 1;
            let bytes = length.to_be_bytes();
            let mut reader = FrameReader::new(&bytes[..], false);
            if allowed {
                reader.allow_large();
            }
            let error = reader.next::<Vec<u8>>().await.unwrap_err();
            assert!(matches!(error, TransportError::TooLarge { limit: reported, .. } if reported == limit), "{error}");
            assert!(reader.buffer.capacity() <= 2 * CHUNK);
        }
    }

    #[test]
    fn encode_rejects_oversized_message() {
        let mut out = vec![7];
        let error = encode(&vec![0_u8; LIMIT], false, &mut out).unwrap_err();
        assert!(matches!(error, TransportError::TooLarge { .. }), "{error}");
        assert_eq!(out, [7]);
    }

    #[tokio::test]
    async fn cancelled_read_keeps_the_partial_frame() {
        let (near, far) = tokio::io::duplex(1024);
        let mut reader = FrameReader::new(near, true);
        let mut writer = FrameWriter::new(far, true);
        let message = vec![1_u8; 100];
        let bytes = encoded(std::slice::from_ref(&message), true);
        let soon = || Deadline::after(Duration::from_secs(10));
        for part in bytes.chunks(7) {
            assert!(futures::poll!(Box::pin(reader.next::<Vec<u8>>())).is_pending());
            writer.send_encoded(part, soon()).await.unwrap();
        }
        assert_eq!(reader.next::<Vec<u8>>().await.unwrap(), message);
    }
}
