//! Reads a client's frames from a QUIC stream, and writes the rejection that ends a stream.

use std::time::Duration;

use quinn::{ReadError, RecvStream, SendStream, WriteError};
use sequor_protocol::{
    Rejection, RequestId, Response,
    frame::{self, FrameDecoder, FrameError, RawFrame},
};
use sequor_transport::close_codes::CloseCode;
use thiserror::Error;
use tokio::time::timeout;

use crate::io::limits::REJECTION_TIMEOUT;

/// Maximum number of bytes read from a stream at once.
const CHUNK_BYTES: usize = 1 << 20;

/// The reason why a client's stream ended abnormally.
#[derive(Debug, Error)]
pub(in crate::io) enum StreamError {
    /// The client reset the stream, or the connection is gone.
    #[error("the client's stream was interrupted")]
    Read(#[from] ReadError),
    /// The received bytes are not a valid frame.
    #[error("the client's stream contains an invalid frame")]
    Frame(#[from] FrameError),
    /// The stream ended inside a frame.
    #[error("the client's stream ended inside a frame")]
    Truncated,
    /// No data arrived before the timeout.
    #[error("the client sent nothing for {} seconds", .0.as_secs())]
    ReadTimeout(Duration),
    /// The client stopped the stream, or the connection is gone.
    #[error("the client no longer accepts responses")]
    Write(#[from] WriteError),
    /// The client does not read its responses.
    #[error("the client read no response for {} seconds", .0.as_secs())]
    WriteTimeout(Duration),
    /// The client reused the ID of a request that is still in flight.
    #[error("request id {0} was reused while still in flight")]
    IdInUse(RequestId),
}

impl StreamError {
    /// Returns the close code to send to the client.
    pub(in crate::io) fn close_code(&self) -> CloseCode {
        match self {
            Self::Read(_) | Self::Write(_) => CloseCode::Done,
            Self::ReadTimeout(_) | Self::WriteTimeout(_) => CloseCode::TooSlow,
            Self::Frame(_) | Self::Truncated | Self::IdInUse(_) => CloseCode::Protocol,
        }
    }
}

/// Reads the frames of one stream.
#[derive(Debug)]
pub(in crate::io) struct FrameReader {
    recv: RecvStream,
    decoder: FrameDecoder,
}

impl FrameReader {
    /// Creates a reader for a stream whose first byte is not read yet: see [`FrameReader::read_stream_kind`].
    pub(in crate::io) fn new(recv: RecvStream) -> Self {
        Self { recv, decoder: FrameDecoder::new() }
    }

    /// Reads the byte that names the kind of the stream. Call this before reading any frame.
    pub(in crate::io) async fn read_stream_kind(&mut self) -> Result<u8, StreamError> {
        let chunk = self.recv.read_chunk(1, true).await?.ok_or(StreamError::Truncated)?;
        chunk.bytes.first().copied().ok_or(StreamError::Truncated)
    }

    /// Returns the next complete frame, or `None` if the stream ended at a frame boundary.
    pub(in crate::io) async fn next(&mut self) -> Result<Option<RawFrame>, StreamError> {
        loop {
            if let Some(frame) = self.decoder.next()? {
                return Ok(Some(frame));
            }
            match self.recv.read_chunk(CHUNK_BYTES, true).await? {
                Some(chunk) => self.decoder.push(chunk.bytes),
                None if self.decoder.is_between_frames() => return Ok(None),
                None => return Err(StreamError::Truncated),
            }
        }
    }

    /// Returns the next complete frame, which must arrive within `limit`.
    pub(in crate::io) async fn next_within(&mut self, limit: Duration) -> Result<RawFrame, StreamError> {
        let frame = timeout(limit, self.next()).await.map_err(|_| StreamError::ReadTimeout(limit))??;
        frame.ok_or(StreamError::Truncated)
    }

    /// Notifies the client that the broker will read no more from this stream.
    pub(in crate::io) fn stop(&mut self, code: CloseCode) {
        // Stopping fails only if the stream is already closed, which is harmless.
        let _over = self.recv.stop(code.code());
    }
}

/// Writes a rejection as the last frame of a stream, and waits briefly for it to arrive.
pub(in crate::io) async fn send_rejection(send: &mut SendStream, id: RequestId, rejection: Rejection) {
    let frame = frame::encode_response(id, &Response::Rejected(rejection));
    let Ok(frame) = frame else { return };
    let mut chunks: Vec<_> = frame.into_chunks().collect();
    let deliver = async {
        if send.write_all_chunks(&mut chunks).await.is_ok() && send.finish().is_ok() {
            // Either the rejection arrived or the client disconnected. There is nothing more to do.
            let _either = send.stopped().await;
        }
    };
    let _in_time_or_not = timeout(REJECTION_TIMEOUT, deliver).await;
}
