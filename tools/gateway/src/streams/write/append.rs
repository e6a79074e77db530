//! Append requests, their results, and the rules for batching them.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use tokio::sync::oneshot;

use crate::{
    server::error_response::HttpError,
    streams::{
        StreamStore,
        offset::StreamOffset,
        storage::message_chunk::{PART_BYTES_MAX, ProducerSeq},
        write::write_permissions::WritePermissions,
    },
};

/// Maximum overhead of one request in a chunk, in bytes, excluding its data and its producer name.
const REQUEST_OVERHEAD_BYTES: usize = 64;

/// A request to append to a stream.
#[derive(Clone, Debug, Default)]
pub(crate) struct AppendRequest {
    /// The data to append. JSON messages are joined by commas.
    pub(crate) data: Bytes,
    /// Number of messages, or of bytes if the stream is not JSON.
    pub(crate) count: u64,
    /// The request's content type. Optional if the request has no data.
    pub(crate) content_type: Option<String>,
    /// The value of the `Stream-Seq` header.
    pub(crate) seq: Option<String>,
    pub(crate) producer_seq: Option<ProducerSeq>,
    pub(crate) closes: bool,
}

/// The result of a successful append.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StreamAppendAck {
    /// The offset after the appended data.
    pub(crate) next_offset: StreamOffset,
    pub(crate) is_closed: bool,
    /// Whether the request was a duplicate of one that is already stored.
    pub(crate) is_duplicate: bool,
    /// The producer's epoch and last sequence number.
    pub(crate) producer: Option<(u64, u64)>,
}

pub(crate) type AppendResult = Result<StreamAppendAck, HttpError>;

/// A queued append with its reply channel. Kept small, because each queue preallocates several of these.
#[derive(Debug)]
pub(crate) struct PendingAppend {
    pub(crate) append: Box<AppendRequest>,
    /// The handle to the streams, with the sender's permissions.
    pub(crate) streams: StreamStore,
    pub(crate) reply: oneshot::Sender<AppendResult>,
}

impl PendingAppend {
    /// Returns whether both appends can share a transaction.
    fn can_batch_with(&self, other: &Self, permissions: &WritePermissions) -> bool {
        let can_share = |pending: &Self| permissions.can_share(pending.streams.caller());
        self.has_same_principal(other) || can_share(self) && can_share(other)
    }

    /// Returns whether both appends come from the same principal.
    pub(crate) fn has_same_principal(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.streams.shared, &other.streams.shared)
    }

    fn bytes(&self) -> usize {
        let producer = self.append.producer_seq.as_ref().map_or(0, |sequenced| sequenced.producer.len());
        self.append.data.len() + producer + REQUEST_OVERHEAD_BYTES
    }
}

/// Removes the first waiting request, and all requests that can be batched with it. Each producer's requests stay in
/// order.
pub(crate) fn take_batch(
    waiting: &mut VecDeque<PendingAppend>,
    permissions: &WritePermissions,
) -> Vec<PendingAppend> {
    let (mut batch, mut others, mut bytes) = (Vec::new(), VecDeque::new(), 0);
    for pending in waiting.drain(..) {
        let fits = batch
            .first()
            .is_none_or(|first| bytes <= PART_BYTES_MAX && pending.can_batch_with(first, permissions));
        if fits {
            bytes += pending.bytes() + permissions.compare_bytes(pending.streams.caller());
        }
        if fits && (batch.is_empty() || bytes <= PART_BYTES_MAX) {
            batch.push(pending);
        } else {
            others.push_back(pending);
        }
    }
    *waiting = others;
    batch
}
