//! `Placement` gives one run of a staged transaction its offsets (`staging/`). No client sends it: the leader logs the
//! placements of all runs in the entry that commits the transaction.
//!
//! A placement is a link in the chains of its topic and its producer, like a stored batch. A reader of a chain reads it
//! without the rest of its entry, so it has a checksum of its own.

use bytes::Bytes;
use sequor_injected_bugs::inject_bug;
use sequor_protocol::{
    BatchLocation, BatchPosition, Offset, ProducerId, Rejection, Response, TopicId, TopicPosition,
    UNNAMED_TOPIC,
    encoding::{decode_exact, encoded_size},
    limits::{ENTRY_BYTES_MAX, STAGED_COMMIT_BYTES_MAX, STAGED_RUNS_MAX},
};
use serde::{Deserialize, Serialize};

use super::WriteOp;
use crate::{
    entry_effects::EFFECT_HEADER_BYTES,
    staging::table::{Run, RunId},
    state_hash::StateHash,
    state_machine::StateMachine,
};

/// Maximum size of a placement in an entry, in bytes.
pub(crate) const PLACEMENT_BYTES_MAX: usize = 152;
const _: () = assert!(
    STAGED_RUNS_MAX * PLACEMENT_BYTES_MAX + STAGED_COMMIT_BYTES_MAX + (16 << 10) < ENTRY_BYTES_MAX,
    "one entry holds the largest commit with its placements and an audit record"
);

/// Appends the records of a run by reference.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    content: Content,
    checksum: u32,
    /// Byte offset in the entry's data at which this effect ends.
    #[serde(skip)]
    pub(super) end_byte_offset: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Content {
    run_id: RunId,
    run: Run,
    producer: ProducerId,
    offset: Offset,
    previous: Option<BatchLocation>,
    topic: TopicContent,
}

/// The fields of a [`TopicPosition`], whose own serialization is for humans.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct TopicContent {
    id: TopicId,
    offset: Offset,
    previous: Option<BatchLocation>,
    written_ms: u64,
}

impl Content {
    fn checksum(&self) -> u32 {
        StateHash::of_value(self).0 as u32
    }
}

impl Placement {
    /// Decodes the bytes at a location of a chain. Returns `None` unless they are an intact placement.
    #[must_use]
    pub fn from_chain_item(bytes: &[u8]) -> Option<Self> {
        let body = bytes.strip_prefix(&u32::from(Self::OPCODE).to_le_bytes())?.get(size_of::<u32>()..)?;
        decode_exact::<Self>(body).ok().filter(|placement| placement.checksum == placement.content.checksum())
    }

    /// Returns the id of the run, which includes that of its transaction.
    #[must_use]
    pub fn run_id(&self) -> RunId {
        self.content.run_id
    }

    /// Returns the batches that get their offsets.
    #[must_use]
    pub fn run(&self) -> &Run {
        &self.content.run
    }

    /// Returns the producer of the batches.
    #[must_use]
    pub fn producer(&self) -> ProducerId {
        self.content.producer
    }

    /// Returns the position of the run's batch that follows `earlier` records. Its links are those of the placement.
    #[must_use]
    pub fn position_after(&self, earlier: u64) -> BatchPosition {
        let Content { offset, previous, topic, .. } = self.content;
        let topic = TopicPosition {
            id: topic.id,
            offset: topic.offset.plus(earlier),
            previous: topic.previous,
            written_ms: topic.written_ms,
        };
        BatchPosition { offset: offset.plus(earlier), previous, topic }
    }

    /// Returns the name of the run's topic, if it has one that still exists.
    #[must_use]
    pub fn topic_name<'a>(&self, state: &'a StateMachine) -> Option<&'a str> {
        state.topics.name_of(self.content.topic.id).filter(|name| *name != UNNAMED_TOPIC)
    }

    /// Returns the location of this effect, which is in the entry `index`.
    #[must_use]
    pub fn location(&self, index: u64) -> BatchLocation {
        let bytes = EFFECT_HEADER_BYTES + encoded_size(self);
        BatchLocation { index, at: (self.end_byte_offset - bytes) as u32, bytes: bytes as u32 }
    }
}

impl StateMachine {
    /// Returns the placement that a run gets if it is placed next, or `None` if the run or its topic does not exist.
    pub(crate) fn placement_of(&self, run_id: RunId) -> Option<Placement> {
        let run = *self.staging.run(run_id)?;
        let source = self.staging.part(run_id.part_id())?.source;
        let topic_name = match source.topic {
            Some(id) => Some(self.topics.name_of(id)?),
            None => None,
        };
        let BatchPosition { offset, previous, topic } = self.next_batch_position(source.producer, topic_name);
        let topic = TopicContent {
            id: topic.id,
            offset: topic.offset,
            previous: topic.previous,
            written_ms: topic.written_ms,
        };
        let content = Content { run_id, run, producer: source.producer, offset, previous, topic };
        Some(Placement { content, checksum: content.checksum(), end_byte_offset: 0 })
    }
}

impl WriteOp for Placement {
    type Assignment = ();

    const OPCODE: u16 = 0x400a;

    fn is_applicable(&self, (): (), state: &StateMachine) -> bool {
        let first = state.staging.runs_of(self.run_id().transaction).next();
        let expected = first.and_then(|(id, _)| state.placement_of(id));
        state.producer(self.producer()).is_ok()
            && expected.is_some_and(|it| (it.content, it.checksum) == (self.content, self.checksum))
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        let Content { run_id, run, producer, .. } = self.content;
        let position = self.position_after(0);
        let topic = self.topic_name(state).map(str::to_owned);
        let is_first = run_id.part_id() == (run_id.transaction, 0) && run_id.first_record == 0;
        inject_bug!(StagedRecordsNotCounted, let is_first = false);
        if is_first && !state.groups.is_empty() {
            let matches = state.groups.match_transaction(run_id.transaction, state);
            state.groups.apply_transaction(matches, state.log_time_ms);
        }

        let run = Run { chain: run.chain.ending_at(self.location(state.entry_index)), ..run };
        let chain_bytes_max = state.initial_config.settings().batch_chain_bytes_max;
        state.producers.apply_placement(producer, topic.as_deref(), position.offset, run, chain_bytes_max);
        state.append_run(topic.as_deref(), &position, run);
        state.staging.remove_placed_run(run_id);
        if state.producers.name(producer).is_some() {
            state.staging.set_placed_end_offset(producer, state.end_offset);
        }
        // No client waits for this response.
        Response::Rejected(Rejection::Unavailable)
    }

    fn set_payload(&mut self, tail: Bytes, at: usize) -> bool {
        self.end_byte_offset = at;
        tail.is_empty()
    }
}
