//! `AppendRequest` writes a batch. The log stores the batch in the format in which readers receive it
//! ([`stored_batch`](sequor_protocol::stored_batch)).

use std::borrow::Cow;

use bytes::{Bytes, BytesMut};
use sequor_protocol::{
    AppendRequest, BatchLocation, BatchPosition, Epoch, OffsetSpan, Rejection, Response, SUBTOPIC_SEPARATOR,
    Sequence, StoredBatch, TopicError, TopicPosition, TopicRetention, batch::Batch, stored_batch,
};
use serde::{Serialize, Serializer, ser::SerializeStruct as _};

use super::{EntryEffect, LoggedOp, WriteEvaluation, WriteOp, WriteRequest};
use crate::{
    append::producer_table::AppendDedupResult,
    entry_effects::{EntryDecodeError, validate_batch},
    state_machine::StateMachine,
    topics::topic::{AppendedBatch, Topic},
};

/// An append whose batch has been validated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppendOp {
    /// The validated batch of records.
    pub batch: Batch,
    /// The lowest sequence number that the producer may still retry.
    pub first_unacked: Sequence,
    /// Byte offset of the stored batch in the entry's data.
    pub batch_byte_offset: usize,
    /// See [`AppendRequest::requires_topic`]. The log does not store it.
    pub requires_topic: bool,
}

/// A human-readable summary of the batch, without its records.
impl Serialize for AppendOp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { batch, first_unacked: settled, .. } = self;
        let mut fields = serializer.serialize_struct("Write", 8)?;
        fields.serialize_field("producer", &batch.producer())?;
        fields.serialize_field("epoch", &batch.epoch())?;
        fields.serialize_field("first_sequence", &batch.first_sequence())?;
        fields.serialize_field("last_sequence", &(batch.end_sequence().0 - 1))?;
        fields.serialize_field("first_unacked", settled)?;
        fields.serialize_field("records", &batch.record_count())?;
        fields.serialize_field("bytes", &batch.bytes().len())?;
        match batch.topic() {
            Some(topic) => fields.serialize_field("topic", topic)?,
            None => fields.skip_field("topic")?,
        }
        fields.end()
    }
}

impl AppendOp {
    /// Creates the append of a validated batch that is not in an entry yet.
    #[must_use]
    pub fn new(batch: Batch, first_unacked: Sequence) -> Self {
        Self { batch, first_unacked, batch_byte_offset: 0, requires_topic: false }
    }

    /// Validates the batch of a request.
    pub(crate) fn from_request(append: AppendRequest) -> Result<Self, Rejection> {
        Ok(Self {
            requires_topic: append.requires_topic,
            ..Self::new(validate_batch(append.batch)?.0, append.first_unacked)
        })
    }

    /// Returns the size of the batch in the log, in bytes.
    pub(super) fn stored_bytes(&self) -> usize {
        let has_topic = self.batch.topic().is_some();
        self.batch.bytes().len()
            + if has_topic { stored_batch::TOPIC_PREFIX_BYTES } else { stored_batch::PREFIX_BYTES }
    }
}

impl StateMachine {
    /// Checks that an append may create the topics with these names.
    pub(super) fn check_append_may_create(&self, names: &[&str]) -> Result<(), Rejection> {
        match names.iter().find(|name| name.contains(SUBTOPIC_SEPARATOR)) {
            Some(subtopic) => Err(TopicError::NotFound.into_rejection(subtopic)),
            None => self.check_room_for_topics(names.len()),
        }
    }

    /// Returns the position that this batch gets if it is appended next.
    pub(super) fn next_batch_position(&self, batch: &Batch) -> BatchPosition {
        let topic = batch.topic().map(|name| {
            let topic = self.topics.get(name);
            TopicPosition {
                id: topic.map_or(self.topics.next_id(), Topic::id),
                offset: topic.map(Topic::end_offset).unwrap_or_default(),
                previous: topic.and_then(Topic::last_batch_location),
                written_ms: self.entry_wall_ms,
            }
        });
        BatchPosition {
            offset: self.end_offset,
            previous: self.producers.last_batch_location(batch.producer()),
            topic,
        }
    }

    /// Completes an effect of a transaction, after its earlier effects were applied. The position of a batch depends on
    /// where the batches before it are in the entry, which the evaluation does not know.
    pub fn assign_batch_position(&self, effect: &mut EntryEffect) {
        if let EntryEffect::Append(logged) = effect {
            logged.leader_assignment = self.next_batch_position(&logged.op.batch);
        }
    }
}

impl WriteRequest for AppendOp {
    type Op = Self;

    fn epoch(&self) -> Option<Epoch> {
        Some(self.batch.epoch())
    }

    fn evaluate(&self, state: &StateMachine) -> Result<WriteEvaluation<BatchPosition>, Rejection> {
        Ok(match state.evaluate_append(&self.batch)? {
            AppendDedupResult::Next => {
                let position = state.next_batch_position(&self.batch);
                if let Some((name, topic)) = self.batch.topic().zip(position.topic)
                    && topic.id == state.topics.next_id()
                {
                    if self.requires_topic {
                        return Err(TopicError::NotFound.into_rejection(name));
                    }
                    state.check_append_may_create(&[name])?;
                }
                WriteEvaluation::Write(position)
            }
            AppendDedupResult::Duplicate(span) => WriteEvaluation::AlreadyApplied(Response::Append(
                state.build_append_response(span, true, Vec::new()),
            )),
            AppendDedupResult::Rebatched { .. } => WriteEvaluation::Rebatched(self.batch.clone()),
        })
    }

    fn to_op(&self) -> Self {
        Self { requires_topic: false, ..self.clone() }
    }
}

impl WriteOp for AppendOp {
    type Assignment = BatchPosition;

    const OPCODE: u16 = stored_batch::KIND;

    fn is_applicable(&self, position: BatchPosition, state: &StateMachine) -> bool {
        let batch = &self.batch;
        state.producers.is_next_sequence(batch.producer(), batch.epoch(), batch.first_sequence())
            && position == state.next_batch_position(batch)
    }

    fn apply(&self, position: BatchPosition, state: &mut StateMachine) -> Response {
        debug_assert_eq!(position.offset, state.end_offset, "offsets have no gaps");
        let offset = position.offset;
        let count = self.batch.record_count();
        let epoch = self.batch.epoch();
        let bytes = position.encoded_prefix_len() + self.batch.bytes().len();
        let location = BatchLocation {
            index: state.entry_index,
            at: self.batch_byte_offset as u32,
            bytes: bytes as u32,
        };

        // A sequence number that is not written yet cannot have been acknowledged.
        let first_unacked = self.first_unacked.min(self.batch.first_sequence());
        let chain_bytes_max = state.initial_config.settings().batch_chain_bytes_max;
        state.producers.apply_append(&self.batch, first_unacked, &position, location, chain_bytes_max);

        if let Some((name, TopicPosition { id, written_ms, .. })) = self.batch.topic().zip(position.topic) {
            if id == state.topics.next_id() {
                state.topics.create(name, TopicRetention::Log);
            }
            let batch = AppendedBatch {
                log_offset: offset,
                record_count: count,
                location,
                log_time_ms: state.log_time_ms,
                written_at_ms: written_ms,
                max_timestamp: self.batch.max_timestamp(),
            };
            state.topics.update(name, |topic| topic.append(batch, chain_bytes_max));
        }

        if !state.groups.is_empty() {
            let id = self.batch.producer();
            let name = state.producers.name(id).map_or_else(|| format!("#{id}").into(), Cow::Borrowed);
            state.groups.apply_append(&name, &self.batch, &position, state.log_time_ms);
        }

        state.end_offset = state.end_offset.plus(count.into());
        let span = OffsetSpan { offset, topic_offset: position.topic_offset(), count, epoch };
        Response::Append(state.build_append_response(span, false, Vec::new()))
    }
}

impl LoggedOp<AppendOp> {
    pub(super) fn encode(&self, out: &mut BytesMut) {
        StoredBatch::encode_into(out, &self.leader_assignment, self.op.first_unacked, self.op.batch.bytes());
    }

    /// Decodes the body of an effect that ends at byte `end` of the entry's data.
    pub(super) fn decode(has_topic: bool, body: Bytes, end: usize) -> Result<Self, EntryDecodeError> {
        let StoredBatch { position, first_unacked, batch } =
            StoredBatch::from_body(has_topic, body).map_err(|_| EntryDecodeError::Malformed)?;
        let batch_byte_offset = end - position.encoded_prefix_len() - batch.len();
        let batch = Batch::parse_trusted(batch).map_err(EntryDecodeError::Batch)?;
        if batch.topic().is_some() != has_topic {
            return Err(EntryDecodeError::Malformed);
        }
        Ok(Self {
            op: AppendOp { batch_byte_offset, ..AppendOp::new(batch, first_unacked) },
            leader_assignment: position,
        })
    }
}
