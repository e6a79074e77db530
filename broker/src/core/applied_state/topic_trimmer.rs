//! Decides where the leader trims topics (`sequor_state::ops::TrimTopic`): at their limits, and at the target of a trim
//! of the records without a topic. It also splits extents that are partly trimmed, or too large for a lowered limit.

use sequor_protocol::{Offset, UNNAMED_TOPIC};
use sequor_state::{
    ops::{Operation, ResolveRetention, SplitExtent, TrimTopic},
    state_machine::StateMachine,
    topics::topic::Topic,
};
use sequor_wal::{Index, ReadError};

use super::{
    chain_reader::{ChainKind, ChainRead, ChainReader, ChainedBatch},
    indexed_state_machine::AppliedView,
};
use crate::core::reads::{DiskReadWaiter, ReadService};

/// Maximum number of topics that one entry trims.
const TOPICS_PER_ENTRY_MAX: usize = 128;
/// Maximum number of extents that one operation removes.
const EXTENTS_PER_TRIM_MAX: usize = 256;

/// Creates the operations that trim topics.
#[derive(Debug, Default)]
pub(in crate::core) struct TopicTrimmer {
    reader: ChainReader,
    is_reading_disk: bool,
    /// The index of the last entry with trims that this broker proposed.
    pub(in crate::core) last_proposed_index: Index,
}

impl TopicTrimmer {
    /// Returns the trims that are due in the speculative state `head`, as far as they fit into one entry.
    pub(in crate::core) fn due_trim_operations(
        &mut self,
        applied: AppliedView<'_>,
        (head, log_time_ms): (&StateMachine, u64),
        reads: &mut ReadService,
    ) -> Result<Vec<Operation>, ReadError> {
        if head.topics().is_resolving_retention() {
            return Ok(vec![Operation::ResolveRetention(ResolveRetention)]);
        }

        let is_trimming = head.trim_progress() < head.trim_target();
        if !is_trimming && head.topics().next_retention_expiry_ms().is_none_or(|due_ms| due_ms > log_time_ms)
        {
            return Ok(Vec::new());
        }

        let unnamed =
            head.topics().get(UNNAMED_TOPIC).filter(|_| is_trimming).map(|topic| (UNNAMED_TOPIC, topic));
        let others = head
            .topics()
            .due_for_trim(log_time_ms)
            .filter(|(name, _)| !is_trimming || *name != UNNAMED_TOPIC);
        let mut operations = Vec::new();
        for (name, topic) in unnamed.into_iter().chain(others).take(TOPICS_PER_ENTRY_MAX) {
            if self.is_reading_disk || !operations.is_empty() && applied.budget.is_exhausted() {
                break;
            }
            match self.next_trim(applied, (head, log_time_ms), name, topic)? {
                Ok(operation) => operations.push(operation),
                Err(fetch) => {
                    self.is_reading_disk = true;
                    reads.wait_for_disk(DiskReadWaiter::TopicTrim, vec![fetch]);
                }
            }
        }
        Ok(operations)
    }

    /// Continues after a disk read.
    pub(in crate::core) fn resume_after_disk_read(&mut self) {
        self.is_reading_disk = false;
    }

    /// Returns the next trim of a topic that is due. It removes whole extents, or else trims or splits the oldest.
    fn next_trim(
        &mut self,
        applied: AppliedView<'_>,
        (head, log_time_ms): (&StateMachine, u64),
        name: &str,
        topic: &Topic,
    ) -> ChainRead<Operation> {
        let target = if name == UNNAMED_TOPIC { head.trim_target() } else { Offset(0) };
        let trim_to =
            |new_first_offset| Operation::TrimTopic(TrimTopic { name: name.to_owned(), new_first_offset });
        let age_limit_ms = topic.retention().age_limit_ms();
        let mut older_bytes = 0;
        let expired =
            topic.extents_from(topic.first_offset()).take(EXTENTS_PER_TRIM_MAX).take_while(|extent| {
                older_bytes += extent.stored_bytes();
                extent.end_log_offset <= target
                    || topic.reaches_size_limit_without(older_bytes)
                    || age_limit_ms
                        .is_some_and(|age_ms| extent.last_log_time_ms.saturating_add(age_ms) <= log_time_ms)
            });
        if let Some(last) = expired.last() {
            applied.budget.charge(EXTENTS_PER_TRIM_MAX);
            return Ok(Ok(trim_to(last.end_topic_offset)));
        }

        let oldest = topic.oldest_extent().expect("a topic that is due has records");
        if oldest.first_log_offset < target && !topic.has_partly_trimmed_extent() {
            return Ok(self
                .reader
                .find_record_from_log_offset(applied, (topic, oldest), target)?
                .map(trim_to));
        }

        let last = oldest.last_batch_location();
        let batches = self.reader.read_batches(applied, ChainKind::Topic, last, oldest.first_topic_offset)?;
        Ok(batches.map(|batches| {
            Operation::SplitExtent(if topic.has_partly_trimmed_extent() {
                let batches: Vec<_> = batches.chunks(1).map(ChainedBatch::describe).collect();
                SplitExtent::at_first_offset(name.to_owned(), topic, &batches)
            } else {
                SplitExtent::at_limit(
                    name.to_owned(),
                    topic,
                    &ChainedBatch::to_extent_batches(&batches),
                    log_time_ms,
                )
            })
        }))
    }
}
