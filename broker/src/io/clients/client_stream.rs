//! Reads a client's frames from a QUIC stream. Also writes the refusal that ends a stream with a reason.

use std::time::Duration;

use quinn::{ReadError, RecvStream, SendStream, WriteError};
use sequor_transport::close::Close;
use sequor_protocol::{Refusal, RequestId, Response, frame::{self, Decoder, FrameError, RawFrame}};
use thiserror::Error;
use tokio::time::timeout;

use crate::io::limits::REFUSAL_TIMEOUT;

/// Most bytes taken from a stream at once.
const CHUNK_BYTES: usize = 1 << 20;

/// Why a client's stream ended before the client ended it.
#[derive(Debug, Error)]
pub(in crate::io) enum StreamError {
    /// The client reset the stream, or the connection is gone.
    #[error("the client's stream broke off")]
    Read(#[from] ReadError),
    /// The bytes are not a frame.
    #[error("the client's stream cannot be followed")]
    Frame(#[from] FrameError),
    /// The stream ended inside a frame.
    #[error("the client's stream ended inside a frame")]
    Truncated,
    /// Nothing came in time.
    #[error("the client said nothing for {} seconds", .0.as_secs())]
    Silent(Duration),
    /// The client no longer takes what this broker writes, or the connection is gone.
    #[error("the client no longer takes answers")]
    Write(#[from] WriteError),
    /// The client does not read its answers.
    #[error("the client read no answer for {} seconds", .0.as_secs())]
    Unread(Duration),
    /// The client reused a request id that is not answered yet.
    #[error("request id {0} was used again before it was answered")]
    IdInUse(RequestId),
}

impl StreamError {
    /// The close code that the client gets.
    pub(in crate::io) fn close(&self) -> Close {
        match self {
            Self::Read(_) | Self::Write(_) => Close::Done,
            Self::Silent(_) | Self::Unread(_) => Close::TooSlow,
            Self::Frame(_) | Self::Truncated | Self::IdInUse(_) => Close::Protocol,
        }
    }
}

/// The frames of one stream.
#[derive(Debug)]
pub(in crate::io) struct Frames {
    recv: RecvStream,
    decoder: Decoder,
}

impl Frames {
    /// Reads frames from a stream. The first byte of the stream may already be read.
    pub(in crate::io) fn new(recv: RecvStream) -> Self {
        Self { recv, decoder: Decoder::new() }
    }

    /// Reads the byte that names the kind of the stream. Call this before reading any frame.
    pub(in crate::io) async fn kind(&mut self) -> Result<u8, StreamError> {
        let chunk = self.recv.read_chunk(1, true).await?.ok_or(StreamError::Truncated)?;
        chunk.bytes.first().copied().ok_or(StreamError::Truncated)
    }

    /// The next whole frame; `None` if the stream ended after a frame.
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

    /// The next whole frame, which must arrive within `limit`.
    pub(in crate::io) async fn next_within(&mut self, limit: Duration) -> Result<RawFrame, StreamError> {
        let frame = timeout(limit, self.next()).await.map_err(|_| StreamError::Silent(limit))??;
        frame.ok_or(StreamError::Truncated)
    }

    /// Tells the client that the broker will not read any more.
    pub(in crate::io) fn stop(&mut self, why: Close) {
        // This fails only if the stream is already over, which is fine.
        let _over = self.recv.stop(why.code());
    }
}

/// Writes a refusal as the last frame of a stream, and waits briefly for it to arrive.
pub(in crate::io) async fn refuse(send: &mut SendStream, id: RequestId, refusal: Refusal) {
    let frame = frame::encode_response(id, &Response::Refused(refusal));
    let Ok(frame) = frame else { return };
    let mut chunks: Vec<_> = frame.into_chunks().collect();
    let farewell = async {
        if send.write_all_chunks(&mut chunks).await.is_ok() && send.finish().is_ok() {
            // Either the refusal arrived or the client left. There is nothing more to do.
            let _either = send.stopped().await;
        }
    };
    let _in_time_or_not = timeout(REFUSAL_TIMEOUT, farewell).await;
}
