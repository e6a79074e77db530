//! The buffer of a feed: the newest chunks of a stream. A reader that needs an older chunk reads it from the brokers,
//! so a slow reader blocks no others, and a feed's memory is bounded.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
};

use bytes::Bytes;

use crate::streams::storage::message_chunk::Chunk;

/// Maximum number of chunks in a feed's buffer.
const CHUNKS_MAX: usize = 1024;
/// Maximum total size in bytes of the chunks in a feed's buffer.
const CHUNKS_BYTES_MAX: usize = 2 << 20;

/// The most recent chunks of a stream, shared by its live readers.
#[derive(Clone, Debug, Default)]
pub(crate) struct FeedBuffer {
    chunks: VecDeque<Arc<BufferedChunk>>,
    bytes: usize,
    /// Chunks that end at or before this position are not buffered.
    start: u64,
    end: u64,
    pub(crate) is_closed: bool,
    /// Whether the feed has ended, because the stream was deleted or the watch failed.
    pub(crate) has_ended: bool,
}

/// A buffered chunk, with the encoded event that is shared by all readers that read it from its start.
#[derive(Debug)]
pub(crate) struct BufferedChunk {
    pub(crate) chunk: Chunk,
    /// The cached server-sent event, with the cursor and the closed flag that it was encoded for.
    pub(crate) event: Mutex<Option<((u64, bool), Bytes)>>,
}

/// The result of looking up a position in a feed's buffer.
#[derive(Clone, Debug)]
pub(crate) enum FeedLookup {
    /// The chunk that follows the position.
    Chunk { buffered: Arc<BufferedChunk>, is_last: bool, is_closed: bool },
    /// No new data yet.
    Wait,
    /// The stream is closed, so no more data will arrive.
    Closed,
    /// The data was evicted, or the feed has ended: read from the brokers.
    Miss,
}

impl FeedBuffer {
    /// Creates an empty buffer that starts at `position`.
    pub(crate) fn new(position: u64) -> Self {
        Self { start: position, end: position, ..Self::default() }
    }

    /// Looks up the data after `position`.
    pub(crate) fn lookup(&self, position: u64) -> FeedLookup {
        if position < self.start {
            return FeedLookup::Miss;
        }
        let at = self.chunks.partition_point(|buffered| buffered.chunk.header.end() <= position);
        match self.chunks.get(at) {
            Some(buffered) => {
                let is_last = at + 1 == self.chunks.len();
                FeedLookup::Chunk {
                    buffered: Arc::clone(buffered),
                    is_last,
                    is_closed: is_last && self.is_closed,
                }
            }
            None if self.is_closed && position == self.end => FeedLookup::Closed,
            None if self.has_ended => FeedLookup::Miss,
            None => FeedLookup::Wait,
        }
    }

    pub(crate) fn push(&mut self, chunk: Chunk, end: u64) {
        self.bytes += chunk.data.len();
        self.end = end;
        self.chunks.push_back(Arc::new(BufferedChunk { chunk, event: Mutex::default() }));
        while self.chunks.len() > CHUNKS_MAX || self.bytes > CHUNKS_BYTES_MAX && self.chunks.len() > 1 {
            let oldest = self.chunks.pop_front().expect("there are several");
            self.bytes -= oldest.chunk.data.len();
            self.start = oldest.chunk.header.end();
        }
    }
}
