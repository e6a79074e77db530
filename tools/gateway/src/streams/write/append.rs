//! An append: what somebody wants to add to a stream, with which others it can be written, and what he is answered.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use sequor_client::protocol::Token;
use tokio::sync::oneshot;

use crate::{streams::{storage::chunk::{Numbered, PART_BYTES_MAX}, offset::Offset, write::rights::Rights, Streams}, server::refusal::Refusal};

/// What a chunk has of each request beside its data and its producer, at most. Bytes.
const REQUEST_BYTES: usize = 64;

/// What somebody wants to add to a stream.
#[derive(Clone, Debug, Default)]
pub(crate) struct Append {
    /// JSON messages are joined by commas.
    pub(crate) data: Bytes,
    /// Messages, or bytes.
    pub(crate) count: u64,
    /// Without data, none is needed.
    pub(crate) content_type: Option<String>,
    /// `Stream-Seq`.
    pub(crate) seq: Option<String>,
    pub(crate) numbered: Option<Numbered>,
    pub(crate) closes: bool,
    /// `Fencing-Token`.
    pub(crate) tokens: Vec<Token>,
    /// It goes to the log.
    pub(crate) is_record: bool,
    /// The key of each record, or nothing.
    pub(crate) keys: Vec<Bytes>,
}

impl Append {
    /// The size of its data and its keys. Bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.data.len() + self.keys.iter().map(Bytes::len).sum::<usize>()
    }
}

/// An append that is in the stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Appended {
    /// The place behind it.
    pub(crate) next: Offset,
    pub(crate) is_closed: bool,
    /// It was there before.
    pub(crate) is_repeated: bool,
    /// The epoch and the last number of its producer.
    pub(crate) producer: Option<(u64, u64)>,
}

pub(crate) type Answer = Result<Appended, Refusal>;

/// An append, and who waits for its outcome. Small, because each queue has room for some before any has come.
#[derive(Debug)]
pub(crate) struct Asked {
    pub(crate) append: Box<Append>,
    /// The streams, as the sender may use them.
    pub(crate) streams: Streams,
    pub(crate) reply: oneshot::Sender<Answer>,
}

impl Asked {
    /// Whether both can be written at once. Records have one author, and each of them has only its own tokens.
    fn goes_with(&self, other: &Self, rights: &Rights) -> bool {
        let epoch = |asked: &Self| asked.append.numbered.as_ref().map(|one| one.epoch);
        let can_share = |asked: &Self| rights.can_share(asked.streams.caller());
        match self.append.is_record {
            true => {
                self.is_of(other) && self.append.tokens == other.append.tokens && epoch(self) == epoch(other)
            }
            false => self.is_of(other) || can_share(self) && can_share(other),
        }
    }

    /// Whether both are of one name.
    pub(crate) fn is_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.streams.shared, &other.streams.shared)
    }

    fn bytes(&self) -> usize {
        let producer = self.append.numbered.as_ref().map_or(0, |one| one.producer.len());
        self.append.bytes() + producer + REQUEST_BYTES
    }
}

/// Takes the first request that waits, and all that can be written with it. Requests of a producer stay in order.
pub(crate) fn next_together(waiting: &mut VecDeque<Asked>, rights: &Rights) -> Vec<Asked> {
    let (mut next, mut others, mut bytes) = (Vec::new(), VecDeque::new(), 0);
    for asked in waiting.drain(..) {
        let fits = next.first().is_none_or(|first| bytes <= PART_BYTES_MAX && asked.goes_with(first, rights));
        if fits {
            bytes += asked.bytes() + rights.bytes(asked.streams.caller());
        }
        if fits && (next.is_empty() || bytes <= PART_BYTES_MAX) {
            next.push(asked);
        } else {
            others.push_back(asked);
        }
    }
    *waiting = others;
    next
}
