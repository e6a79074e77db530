//! `RelocateRecords` copies one extent of a topic to the end of the log. No client sends it. The leader proposes it
//! when records that a topic keeps prevent the brokers from deleting the oldest segments (`retention.rs`).
//!
//! The copy is the payload of this effect, and not an append. So it gets no new offsets, readers of the log do not see
//! it, and no consumer group counts it. Readers of the topic find it instead of the original.
//!
//! Interleaved topics all have an extent that starts in the oldest segment. If these extents do not fit into the free
//! space, the leader splits them, and copies only their oldest batches. The next relocation merges the parts again.

use bytes::Bytes;
use sequor_protocol::{BatchLocation, Offset, Rejection, Response, StoredBatch, batch::Batch};
use serde::{Deserialize, Serialize};

use super::WriteOp;
use crate::{
    cpu_cost,
    state_machine::StateMachine,
    topics::{extent::Extent, topic::Topic},
};

/// Rewrites the readable batches of one extent at the end of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelocateRecords {
    /// The name of the topic.
    pub topic_name: String,
    /// The parts into which an extent is split first, or none. One of them is copied.
    pub parts: Vec<Extent>,
    /// The topic offset of the first copied record.
    pub first_offset: Offset,
    /// The stored batches, concatenated. They are unchanged, except that the first one has lost its trimmed records,
    /// unless the rest could not be compressed well enough. It has the current location of its predecessor.
    #[serde(skip)]
    pub batches: Bytes,
    /// Byte offset of the batches in the entry's data.
    #[serde(skip)]
    pub batches_byte_offset: usize,
}

impl RelocateRecords {
    /// Returns whether the batches are exactly those of `topic` from `first_offset` to the end of their extent.
    fn covers_whole_extent(&self, topic: &Topic) -> Option<bool> {
        let extent = if self.parts.is_empty() {
            topic.extents_from(self.first_offset).next()?
        } else {
            let copied = self.parts.iter().find(|part| part.first_topic_offset == self.first_offset);
            copied.filter(|_| topic.is_split_of_extent(&self.parts))?
        };
        let mut rest = self.batches.clone();
        let mut next = None;
        while !rest.is_empty() {
            cpu_cost::charge_units(1);
            let stored = StoredBatch::take_unverified(&mut rest).ok()?;
            let start = Some(stored.position.topic).filter(|position| position.id == topic.id())?.offset;
            let end = start.plus(Batch::parse_trusted(stored.batch).ok()?.record_count().into());
            if !next.replace(end).map_or((start..end).contains(&self.first_offset), |next| next == start) {
                return Some(false);
            }
        }

        Some(
            self.first_offset == extent.first_topic_offset
                && !topic.has_partly_trimmed_extent()
                && next == Some(extent.end_topic_offset),
        )
    }
}

impl WriteOp for RelocateRecords {
    type Assignment = ();

    const OPCODE: u16 = 0x4006;

    fn is_applicable(&self, (): (), state: &StateMachine) -> bool {
        state.topics.get(&self.topic_name).and_then(|topic| self.covers_whole_extent(topic)) == Some(true)
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        let at = self.batches_byte_offset as u32;
        let bytes = self.batches.len() as u32;
        let location = BatchLocation { index: state.entry_index, at, bytes };
        let first = StoredBatch::take_unverified(&mut self.batches.clone());
        let first = first.expect("the operation is applicable").position.topic;
        let chain_bytes_max = state.initial_config.settings().batch_chain_bytes_max;
        state.topics.update(&self.topic_name, |topic| {
            topic.split_extent(&self.parts);
            topic.relocate_extent(self.first_offset, location, first.previous, chain_bytes_max);
            if first.offset < self.first_offset {
                topic.record_copy_of_removed_records(location.index);
            }
        });
        // No client waits for this response.
        Response::Rejected(Rejection::Unavailable)
    }

    fn payload(&self) -> &[u8] {
        &self.batches
    }

    fn set_payload(&mut self, tail: Bytes, at: usize) -> bool {
        self.batches = tail;
        self.batches_byte_offset = at;
        true
    }
}
