//! The frames of a tunnel. They are the same on both carriers.
//!
//! ```text
//!   length u16, little-endian | content
//! ```
//!
//! The first frame in each direction contains a message of [`sequor_protocol::relay`]. Each later frame contains one
//! datagram of at most [`DATAGRAM_BYTES_MAX`] bytes.

use std::{fmt, io};

use serde::{Serialize, de::DeserializeOwned};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader, split};

use super::DATAGRAM_BYTES_MAX;

/// The size in bytes at which a sender stops adding datagrams to one write.
pub const WRITE_BYTES_MAX: usize = 64 << 10;

/// The two directions of an authenticated carrier. Dropping both closes it.
#[derive(Debug)]
pub struct Carrier {
    /// The incoming frames.
    pub reader: CarrierReader,
    /// The outgoing frames.
    pub writer: CarrierWriter,
}

/// Reads the frames of a tunnel. A cancelled read loses its place in the stream.
pub struct CarrierReader {
    stream: BufReader<Box<dyn AsyncRead + Send + Unpin>>,
    frame_buffer: Vec<u8>,
}

/// Writes the frames of a tunnel.
pub struct CarrierWriter(Box<dyn AsyncWrite + Send + Unpin>);

/// Frames that are written together.
#[derive(Debug, Default)]
pub struct FrameBatch(Vec<u8>);

impl Carrier {
    /// Creates a carrier from the two halves of a stream.
    pub fn new(
        reader: impl AsyncRead + Send + Unpin + 'static,
        writer: impl AsyncWrite + Send + Unpin + 'static,
    ) -> Self {
        let reader = CarrierReader { stream: BufReader::new(Box::new(reader)), frame_buffer: Vec::new() };
        Self { reader, writer: CarrierWriter(Box::new(writer)) }
    }

    /// Creates a carrier from a bidirectional stream.
    pub fn from_stream(stream: impl AsyncRead + AsyncWrite + Send + 'static) -> Self {
        let (reader, writer) = split(stream);
        Self::new(reader, writer)
    }
}

impl CarrierReader {
    /// Reads a message. Bytes after its known fields are ignored.
    ///
    /// # Errors
    ///
    /// Returns an error if the carrier fails or ends, or if the frame does not contain such a message.
    pub async fn read_message<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        postcard::from_bytes(self.read_frame(u16::MAX).await?).map_err(invalid_data)
    }

    /// Reads a datagram.
    ///
    /// # Errors
    ///
    /// Returns an error if the carrier fails or ends, or if the frame exceeds [`DATAGRAM_BYTES_MAX`].
    pub async fn read_datagram(&mut self) -> io::Result<&[u8]> {
        self.read_frame(DATAGRAM_BYTES_MAX).await
    }

    async fn read_frame(&mut self, bytes_max: u16) -> io::Result<&[u8]> {
        let length = self.stream.read_u16_le().await.map_err(reword_eof_error)?;
        if length > bytes_max {
            return Err(invalid_data(format!("a frame has {length} bytes, but the limit is {bytes_max}")));
        }
        self.frame_buffer.resize(length.into(), 0);
        self.stream.read_exact(&mut self.frame_buffer).await.map_err(reword_eof_error)?;
        Ok(&self.frame_buffer)
    }
}

impl CarrierWriter {
    /// Sends a message.
    ///
    /// # Errors
    ///
    /// Returns an error if the carrier fails.
    pub async fn write_message(&mut self, message: &impl Serialize) -> io::Result<()> {
        let mut batch = FrameBatch::default();
        batch.push(&postcard::to_stdvec(message).map_err(invalid_data)?);
        self.write(batch).await
    }

    /// Sends the frames.
    ///
    /// # Errors
    ///
    /// Returns an error if the carrier fails.
    pub async fn write(&mut self, batch: FrameBatch) -> io::Result<()> {
        self.0.write_all(&batch.0).await?;
        self.0.flush().await
    }
}

impl FrameBatch {
    /// Adds a frame.
    ///
    /// # Panics
    ///
    /// Panics if the content has more than 65,535 bytes.
    pub fn push(&mut self, content: &[u8]) {
        let length = u16::try_from(content.len()).expect("datagrams and lists of members are smaller");
        self.0.extend_from_slice(&length.to_le_bytes());
        self.0.extend_from_slice(content);
    }

    /// Returns whether the batch has reached [`WRITE_BYTES_MAX`].
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.0.len() >= WRITE_BYTES_MAX
    }
}

fn invalid_data(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// Replaces the libraries' texts for the end of a stream, which is how every tunnel ends.
fn reword_eof_error(error: io::Error) -> io::Error {
    match error.kind() {
        kind @ io::ErrorKind::UnexpectedEof => io::Error::new(kind, "the other end closed the connection"),
        _ => error,
    }
}

impl fmt::Debug for CarrierReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CarrierReader").finish_non_exhaustive()
    }
}

impl fmt::Debug for CarrierWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CarrierWriter").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use sequor_protocol::{
        BrokerId, Member,
        relay::{RelayRejection, RelayRequest, RelayResponse},
    };
    use tokio::io::sink;

    use super::*;

    fn reader(bytes: &'static [u8]) -> CarrierReader {
        Carrier::new(bytes, sink()).reader
    }

    #[tokio::test]
    async fn frames_have_the_specified_bytes() {
        let mut request = reader(b"\x01\x00\x03\x02\x00hi");
        assert_eq!(request.read_message::<RelayRequest>().await.unwrap().broker, BrokerId(3));
        assert_eq!(request.read_datagram().await.unwrap(), b"hi");
        assert_eq!(request.read_datagram().await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);

        let response: RelayResponse =
            reader(b"\x09\x00\x02\x01\x02\x03b:1\x01\x01").read_message().await.unwrap();
        let members = vec![Member { id: BrokerId(2), address: "b:1".into() }];
        let rejection = Some(RelayRejection::Unreachable);
        assert_eq!(response, RelayResponse { relay: BrokerId(2), members, rejection });
    }

    #[tokio::test]
    async fn datagram_of_1201_bytes_is_rejected_before_it_is_read() {
        assert_eq!(reader(b"\xb1\x04").read_datagram().await.unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}
