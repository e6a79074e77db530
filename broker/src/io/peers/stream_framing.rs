//! The streams between two brokers, and their framing. The connecting broker opens all streams.
//!
//! ```text
//! stream          carries
//! hello    bi     the connecting broker's PeerHello, then the peer's; then nothing more
//! one-way  uni    one byte for the kind (1 urgent, 2 bulk), then messages in one direction
//! repair   bi     one repair request and its response
//!
//! frame:  | length u32, little endian | message |      length: bytes of the message, never 0
//! ```
//!
//! Two brokers have two connections, one for each direction. The sender opens the connection.
//! [`PeerMessage`](crate::core::PeerMessage) defines the messages, and `repair_requests.rs` the repair requests.

use bytes::{Bytes, BytesMut};
use quinn::{ReadError, RecvStream};
use thiserror::Error;

use crate::core::PeerStreamKind;

const LENGTH_BYTES: usize = 4;
/// Maximum number of bytes read from a stream at once.
const CHUNK_BYTES: usize = 1 << 20;

/// An error from reading a peer's stream.
#[derive(Debug, Error)]
pub(in crate::io) enum PeerStreamError {
    /// The connection is gone, or the stream was reset.
    #[error("the peer's stream was interrupted")]
    Read(#[from] ReadError),
    /// The stream ended inside a message.
    #[error("the peer's stream ended inside a message")]
    Truncated,
    /// The length prefix of a message is invalid.
    #[error("a peer message has a length of {found} bytes; it must be between 1 and {limit}")]
    Length {
        /// The value of the length prefix.
        found: usize,
        /// The maximum length.
        limit: usize,
    },
}

/// Prefixes the chunks of a message with its length.
pub(in crate::io) fn with_length_prefix(message: Vec<Bytes>) -> Vec<Bytes> {
    let bytes: usize = message.iter().map(Bytes::len).sum();
    let length = u32::try_from(bytes).expect("a message is far below 4 GiB");
    let mut chunks = Vec::with_capacity(1 + message.len());
    chunks.push(Bytes::copy_from_slice(&length.to_le_bytes()));
    chunks.extend(message);
    chunks
}

/// Returns the first byte of a peer stream, which identifies it as urgent or bulk.
pub(in crate::io) fn stream_kind_byte(stream_kind: PeerStreamKind) -> u8 {
    match stream_kind {
        PeerStreamKind::Urgent => 1,
        PeerStreamKind::Bulk => 2,
    }
}

/// Returns the stream type (urgent or bulk) that a stream's first byte denotes, if any.
pub(in crate::io) fn stream_kind_from_byte(byte: u8) -> Option<PeerStreamKind> {
    [PeerStreamKind::Urgent, PeerStreamKind::Bulk]
        .into_iter()
        .find(|stream_kind| stream_kind_byte(*stream_kind) == byte)
}

/// Splits a byte stream into messages. Checks each length against the limit before it allocates memory.
#[derive(Debug)]
pub(in crate::io) struct MessageReader<S> {
    source: S,
    buffered: Bytes,
    message_bytes_max: usize,
}

/// A source of bytes: a QUIC stream, or a list of chunks in tests.
pub(in crate::io) trait ByteSource {
    /// Returns the next chunk, or `None` at the end. A chunk is never empty.
    async fn chunk(&mut self) -> Result<Option<Bytes>, ReadError>;
}

impl ByteSource for RecvStream {
    async fn chunk(&mut self) -> Result<Option<Bytes>, ReadError> {
        Ok(self.read_chunk(CHUNK_BYTES, true).await?.map(|chunk| chunk.bytes))
    }
}

impl<S: ByteSource> MessageReader<S> {
    /// Creates a reader for messages of at most `message_bytes_max` bytes each.
    pub(in crate::io) fn new(source: S, message_bytes_max: usize) -> Self {
        Self { source, buffered: Bytes::new(), message_bytes_max }
    }

    /// Returns the first byte of the stream, or `None` if the stream is empty.
    pub(in crate::io) async fn first_byte(&mut self) -> Result<Option<u8>, PeerStreamError> {
        Ok(if self.fill_buffer().await? { Some(self.buffered.split_to(1)[0]) } else { None })
    }

    /// Returns the next message, or `None` if the stream ended at a message boundary. Copies a message only if it spans
    /// several chunks.
    pub(in crate::io) async fn next(&mut self) -> Result<Option<Bytes>, PeerStreamError> {
        if !self.fill_buffer().await? {
            return Ok(None);
        }

        let length = self.read_exact(LENGTH_BYTES).await?;
        let length =
            u32::from_le_bytes(length[..].try_into().expect("exactly four bytes were read")) as usize;
        if length == 0 || length > self.message_bytes_max {
            return Err(PeerStreamError::Length { found: length, limit: self.message_bytes_max });
        }
        self.read_exact(length).await.map(Some)
    }

    /// Waits until bytes are available. Returns `false` at the end of the stream.
    async fn fill_buffer(&mut self) -> Result<bool, ReadError> {
        if self.buffered.is_empty() {
            match self.source.chunk().await? {
                Some(chunk) => self.buffered = chunk,
                None => return Ok(false),
            }
        }
        Ok(true)
    }

    async fn read_exact(&mut self, bytes: usize) -> Result<Bytes, PeerStreamError> {
        if self.buffered.len() >= bytes {
            return Ok(self.buffered.split_to(bytes));
        }

        let mut joined = BytesMut::with_capacity(bytes);
        while joined.len() < bytes {
            if !self.fill_buffer().await? {
                return Err(PeerStreamError::Truncated);
            }
            joined.extend_from_slice(&self.buffered.split_to(self.buffered.len().min(bytes - joined.len())));
        }
        Ok(joined.freeze())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::io::fuzz::{ChunkSource, expect_ready_future};

    fn reader(bytes: &[u8], step: usize) -> MessageReader<ChunkSource> {
        let chunks = bytes.chunks(step).map(Bytes::copy_from_slice).collect();
        MessageReader::new(ChunkSource(chunks), 1000)
    }

    proptest! {
        #[test]
        fn messages_are_decoded_across_any_chunk_boundaries(
            messages in prop::collection::vec(prop::collection::vec(any::<u8>(), 1..1000), 0..8),
            step in 1_usize..700,
        ) {
            let mut wire = vec![stream_kind_byte(PeerStreamKind::Bulk)];
            for message in &messages {
                let halves = message.split_at(message.len() / 2);
                let chunks = vec![Bytes::copy_from_slice(halves.0), Bytes::copy_from_slice(halves.1)];
                with_length_prefix(chunks).iter().for_each(|chunk| wire.extend_from_slice(chunk));
            }
            let mut reader = reader(&wire, step);
            prop_assert_eq!(expect_ready_future(reader.first_byte()).unwrap(), Some(2));
            for message in &messages {
                prop_assert_eq!(&expect_ready_future(reader.next()).unwrap().unwrap()[..], &message[..]);
            }
            prop_assert_eq!(expect_ready_future(reader.next()).unwrap(), None);
        }
    }

    #[test]
    fn length_prefix_is_validated_against_the_limit() {
        for (length, is_valid) in [(0_u32, false), (1000, true), (1001, false), (u32::MAX, false)] {
            let mut wire = length.to_le_bytes().to_vec();
            wire.resize(LENGTH_BYTES + 1000, 7);
            let read = expect_ready_future(reader(&wire, 64).next());
            assert_eq!(read.is_ok(), is_valid, "{length}: {read:?}");
        }
    }

    #[test]
    fn truncated_message_is_an_error() {
        let wire = [&5_u32.to_le_bytes()[..], b"four"].concat();
        for end in 1..wire.len() {
            let read = expect_ready_future(reader(&wire[..end], 3).next());
            assert!(matches!(read, Err(PeerStreamError::Truncated)), "{end}: {read:?}");
        }
    }
}
