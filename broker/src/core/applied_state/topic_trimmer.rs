//! Decides where the leader trims topics (`sequor_state::ops::TrimTopic`): at their age limits, and where the log is to
//! be trimmed. It also splits the extents that are too large for a lowered limit.

use sequor_protocol::TopicRetention;
use sequor_state::{
    ops::{Operation, SplitExtent, TrimTopic},
    state_machine::StateMachine,
    topics::topic::Topic,
};
use sequor_wal::{Index, ReadError};

use super::{
    chain_reader::{ChainRead, ChainReader, ChainedBatch},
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
        let mut operations = Vec::new();
        for (name, topic) in
            head.topics().due_for_trim(head.trim_target(), log_time_ms).take(TOPICS_PER_ENTRY_MAX)
        {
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
        let expired =
            topic.extents_from(topic.first_offset()).take(EXTENTS_PER_TRIM_MAX).take_while(|extent| {
                match topic.retention() {
                    TopicRetention::Log => extent.end_log_offset <= head.trim_target(),
                    TopicRetention::Own { age_ms, .. } => age_ms
                        .is_some_and(|age_ms| extent.last_log_time_ms.saturating_add(age_ms) <= log_time_ms),
                }
            });

        let name = name.to_owned();
        if let Some(last) = expired.last() {
            applied.budget.charge(EXTENTS_PER_TRIM_MAX);
            return Ok(Ok(Operation::TrimTopic(TrimTopic {
                name,
                new_first_offset: last.end_topic_offset,
                first_record_location: None,
            })));
        }

        let oldest = topic.oldest_extent().expect("a topic that is due has records");
        if topic.retention() != TopicRetention::Log {
            return Ok(self.reader.read_extent(applied, topic, oldest)?.map(|batches| {
                let batches = ChainedBatch::to_extent_batches(&batches);
                Operation::SplitExtent(SplitExtent::new(name, topic, &batches, log_time_ms))
            }));
        }

        let found = self.reader.find_record_from_log_offset(applied, (topic, oldest), head.trim_target())?;
        Ok(found.map(|(new_first_offset, log_offset, index)| {
            Operation::TrimTopic(TrimTopic {
                name,
                new_first_offset,
                first_record_location: Some((log_offset, index)),
            })
        }))
    }
}
