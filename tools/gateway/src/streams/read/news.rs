//! What a feed keeps: the newest chunks of a stream. If a reader needs an older one, it asks the brokers. So no reader
//! holds up another, and the memory of a feed has a limit.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
};

use bytes::Bytes;

use crate::streams::storage::chunk::Chunk;

/// Chunks that a feed keeps. Count.
const CHUNKS_MAX: usize = 1024;
/// The same in bytes.
const CHUNKS_BYTES_MAX: usize = 2 << 20;

/// What has happened to a stream lately.
#[derive(Clone, Debug, Default)]
pub(crate) struct News {
    chunks: VecDeque<Arc<Fresh>>,
    bytes: usize,
    /// What ended here or before is not kept.
    begin: u64,
    end: u64,
    pub(crate) is_closed: bool,
    /// Nothing more comes from this feed: the stream is gone, or the watch is.
    pub(crate) is_over: bool,
}

/// A new chunk, and what is sent to all who read it from its beginning.
#[derive(Debug)]
pub(crate) struct Fresh {
    pub(crate) chunk: Chunk,
    /// An event, and which one: cursor, closed.
    pub(crate) event: Mutex<Option<((u64, bool), Bytes)>>,
}

/// What a reader finds in the news.
#[derive(Clone, Debug)]
pub(crate) enum Next {
    /// This chunk is the next one.
    Chunk { fresh: Arc<Fresh>, is_last: bool, is_closed: bool },
    /// Nothing yet.
    Wait,
    /// Nothing will come: the stream is closed.
    Closed,
    /// The feed has forgotten it, or has ended: read again.
    Read,
}

impl News {
    /// Nothing has come behind this position yet.
    pub(crate) fn new(position: u64) -> Self {
        Self { begin: position, end: position, ..Self::default() }
    }

    /// What comes after a position.
    pub(crate) fn after(&self, position: u64) -> Next {
        if position < self.begin {
            return Next::Read;
        }
        let at = self.chunks.partition_point(|fresh| fresh.chunk.header.end() <= position);
        match self.chunks.get(at) {
            Some(fresh) => {
                let is_last = at + 1 == self.chunks.len();
                Next::Chunk { fresh: Arc::clone(fresh), is_last, is_closed: is_last && self.is_closed }
            }
            None if self.is_closed && position == self.end => Next::Closed,
            None if self.is_over => Next::Read,
            None => Next::Wait,
        }
    }

    pub(crate) fn take(&mut self, chunk: Chunk, end: u64) {
        self.bytes += chunk.data.len();
        self.end = end;
        self.chunks.push_back(Arc::new(Fresh { chunk, event: Mutex::default() }));
        while self.chunks.len() > CHUNKS_MAX || self.bytes > CHUNKS_BYTES_MAX && self.chunks.len() > 1 {
            let oldest = self.chunks.pop_front().expect("there are several");
            self.bytes -= oldest.chunk.data.len();
            self.begin = oldest.chunk.header.end();
        }
    }
}
