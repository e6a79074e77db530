//! `AppendRequest` writes a batch. The log stores the batch in the format in which readers receive it
//! ([`stored_batch`](sequor_protocol::stored_batch)).

use bytes::{Bytes, BytesMut};
use sequor_protocol::{
    AppendRequest, BatchLocation, BatchPosition, Epoch, OffsetSpan, ProducerId, Rejection, Response,
    SUBTOPIC_SEPARATOR, Sequence, StoredBatch, TopicError, TopicPosition, TopicRetention, UNNAMED_TOPIC,
    batch::Batch, stored_batch,
};
use serde::{Serialize, Serializer, ser::SerializeStruct as _};

use super::{EntryEffect, LoggedOp, WriteEvaluation, WriteOp, WriteRequest};
use crate::{
    append::producer_table::AppendDedupResult,
    entry_effects::{EntryDecodeError, validate_batch},
    staging::table::Run,
    state_machine::StateMachine,
    topics::topic::{AppendedRun, Topic},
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
        stored_batch::stored_bytes(&self.batch)
    }

    /// Checks that the batch's topic exists, or that the batch may create it.
    pub(super) fn check_topic_may_be_used(&self, state: &StateMachine) -> Result<(), Rejection> {
        match self.batch.topic().filter(|name| state.topics.get(name).is_none()) {
            Some(name) if self.requires_topic => Err(TopicError::NotFound.into_rejection(name)),
            Some(name) => check_append_may_create(name),
            None => Ok(()),
        }
    }
}

/// Checks that an append may create the topic with this name, which it may unless that is a subtopic.
pub(super) fn check_append_may_create(name: &str) -> Result<(), Rejection> {
    if name.contains(SUBTOPIC_SEPARATOR) { Err(TopicError::NotFound.into_rejection(name)) } else { Ok(()) }
}

impl StateMachine {
    /// Returns the position that the next batch of this producer and topic gets.
    pub(crate) fn next_batch_position(&self, producer: ProducerId, topic: Option<&str>) -> BatchPosition {
        let topic = self.topics.get(topic.unwrap_or(UNNAMED_TOPIC));
        let topic = TopicPosition {
            id: topic.map_or(self.topics.next_id(), Topic::id),
            offset: topic.map(Topic::end_offset).unwrap_or_default(),
            previous: topic.and_then(Topic::last_batch_location),
            written_ms: self.entry_wall_ms,
        };
        BatchPosition {
            offset: self.end_offset,
            previous: self.producers.last_batch_location(producer),
            topic,
        }
    }

    /// Completes an effect of a transaction, after its earlier effects were applied. The position of a batch depends on
    /// where the batches before it are in the entry, which the evaluation does not know.
    pub fn assign_batch_position(&self, effect: &mut EntryEffect) {
        match effect {
            EntryEffect::Append(LoggedOp { op: AppendOp { batch, .. }, leader_assignment }) => {
                *leader_assignment = self.next_batch_position(batch.producer(), batch.topic());
            }
            EntryEffect::Placement(LoggedOp { op, .. }) => {
                *op = self.placement_of(op.run_id()).expect("the evaluation has found the run");
            }
            _ => {}
        }
    }

    /// Adds batches at the end of the log and of their topic, which must exist.
    pub(crate) fn append_run(&mut self, topic: Option<&str>, position: &BatchPosition, run: Run) {
        debug_assert_eq!(position.offset, self.end_offset, "offsets have no gaps");
        let appended = AppendedRun {
            run,
            writer: self.entry_principal,
            log_offset: position.offset,
            log_time_ms: self.log_time_ms,
            written_at_ms: position.topic.written_ms,
        };
        let chain_bytes_max = self.initial_config.settings().batch_chain_bytes_max;
        self.topics.append(topic.unwrap_or(UNNAMED_TOPIC), appended, chain_bytes_max);
        self.end_offset = self.end_offset.plus(run.record_count.into());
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
                let position = state.next_batch_position(self.batch.producer(), self.batch.topic());
                if position.topic.id == state.topics.next_id() {
                    self.check_topic_may_be_used(state)?;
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
            && position == state.next_batch_position(batch.producer(), batch.topic())
    }

    fn apply(&self, position: BatchPosition, state: &mut StateMachine) -> Response {
        let batch = &self.batch;
        let at = self.batch_byte_offset as u32;
        let run = Run::of_batch(
            batch,
            BatchLocation { index: state.entry_index, at, bytes: self.stored_bytes() as u32 },
        );
        let span = OffsetSpan {
            offset: position.offset,
            topic_offset: position.topic_offset(),
            count: batch.record_count(),
            epoch: batch.epoch(),
        };
        let chain_bytes_max = state.initial_config.settings().batch_chain_bytes_max;
        state.producers.apply_append(batch, span, self.first_unacked, run, chain_bytes_max);

        let topic = batch.topic();
        if let Some(name) = topic
            && position.topic.id == state.topics.next_id()
        {
            state.topics.create(name, TopicRetention::Inherited, state.entry_principal);
        }
        if !state.groups.is_empty() {
            let name = state.producers.filter_name(batch.producer());
            state.groups.apply_append(&name, batch, &position, state.log_time_ms);
        }
        state.append_run(topic, &position, run);
        Response::Append(state.build_append_response(span, false, Vec::new()))
    }
}

impl LoggedOp<AppendOp> {
    pub(super) fn encode(&self, out: &mut BytesMut) {
        StoredBatch::encode_into(out, &self.leader_assignment, self.op.first_unacked, self.op.batch.bytes());
    }

    /// Decodes the body of an effect that ends at byte `end` of the entry's data.
    pub(super) fn decode(body: Bytes, end: usize) -> Result<Self, EntryDecodeError> {
        let StoredBatch { position, first_unacked, batch } =
            StoredBatch::from_body(body).map_err(|_| EntryDecodeError::Malformed)?;
        let batch_byte_offset = end - stored_batch::PREFIX_BYTES - batch.len();
        let batch = Batch::parse_trusted(batch).map_err(EntryDecodeError::Batch)?;
        if batch.topic().is_some() != position.topic_offset().is_some() {
            return Err(EntryDecodeError::Malformed);
        }
        Ok(Self {
            op: AppendOp { batch_byte_offset, ..AppendOp::new(batch, first_unacked) },
            leader_assignment: position,
        })
    }
}
