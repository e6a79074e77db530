//! The write path of the log: builds the next [`WriteTask`], with at most one block and one vote.
//!
//! The next write task is built only after the previous one has completed.

use std::sync::Arc;

use super::{InFlightBlock, InFlightWrite, Log};
use crate::{
    DurableEnd, SpareSegment, WriteCompletion, WriteTask,
    format::{
        block::{self, BlockKind, ChecksumSalt, HEADER_BYTES as BLOCK_HEADER_BYTES},
        segment::ActiveSegment,
    },
    log::{entry_lookup::BlockLocation, io_task::BlockWrite},
};

impl Log {
    /// Returns the next write task, if there is something to write. At most one write task is in flight. Entries that
    /// need a new segment wait for a spare segment; votes do not wait.
    pub fn poll_write(&mut self) -> Option<WriteTask> {
        if self.in_flight.is_some() {
            return None;
        }

        let block = self.next_block();
        let vote = self.votes.next_write();
        if block.is_none() && vote.is_none() {
            return None;
        }

        self.issued_task_count += 1;
        self.in_flight = Some(InFlightWrite {
            task_id: self.issued_task_count,
            has_vote: vote.is_some(),
            block: block.as_ref().map(|write| InFlightBlock {
                location: BlockLocation {
                    handle: Arc::clone(&write.handle),
                    segment_id: write.header.segment_id,
                    alignment: write.alignment,
                    position: write.salt.position,
                    first_index: write.header.first_index,
                    last_entry: write.last_entry(),
                },
                last_entry: write.last_entry(),
                padded_bytes: write.padded_bytes(),
                is_sync_marker: write.entries_with_crcs.is_empty(),
            }),
        });
        Some(WriteTask { task_id: self.issued_task_count, vote, block })
    }

    /// Builds the next block from as many staged entries as fit (group commit).
    fn next_block(&mut self) -> Option<BlockWrite> {
        assert!(self.written_index == self.durable_index(), "the previous block must be durable");
        let first = self.tail.iter().next().map(|(entry, _)| entry.encoded_bytes());
        if first.is_none() {
            self.sync_marker_requested &= self.last_block_needs_sync_marker;
            if !self.sync_marker_requested {
                return None;
            }
        }
        let (reason, closed_segment) = self.ensure_room_for_block(BLOCK_HEADER_BYTES + first.unwrap_or(0))?;
        let active = self.active_segment.as_mut().expect("ensure_capacity set the active segment");
        let remaining = active.header.file_bytes - active.write_position;
        let bytes_max = usize::try_from(remaining).unwrap_or(usize::MAX).min(self.settings.block_bytes_max);

        let mut entries_with_crcs = Vec::new();
        let mut bytes = BLOCK_HEADER_BYTES;
        for (entry, position) in self.tail.iter() {
            bytes += entry.encoded_bytes();
            if bytes > bytes_max && !entries_with_crcs.is_empty() {
                bytes -= entry.encoded_bytes();
                break;
            }
            entries_with_crcs.push((entry.clone(), position.chained_crc));
        }
        self.sync_marker_requested &= !entries_with_crcs.is_empty();
        let bounded = "a block is no larger than a segment";
        let base = self.tail.last_durable();
        let header = block::BlockHeader {
            kind: reason,
            entry_count: u32::try_from(entries_with_crcs.len()).expect(bounded),
            entries_bytes: u32::try_from(bytes - BLOCK_HEADER_BYTES).expect(bounded),
            segment_id: active.header.segment_id,
            first_index: base.index + 1,
            prev_term: base.term,
            prev_chain: base.chained_crc,
            durable_index: base.index,
            commit_index: self.commit_index.min(base.index),
        };
        let alignment = active.header.alignment;
        let salt = ChecksumSalt {
            incarnation: self.incarnation,
            segment_id: header.segment_id,
            position: active.write_position,
        };
        let eviction = self.page_cache.next_eviction();
        active.write_position += block::align_up(header.unpadded_bytes(), alignment);
        self.page_cache.record_write(&active.handle, salt.position..active.write_position);
        assert!(active.write_position <= active.header.file_bytes, "a block does not leave its segment");
        let zero_fill =
            self.zero_fill.record_block(salt.position..active.write_position, active.header.file_bytes);
        self.written_index = base.index + u64::from(header.entry_count);
        Some(BlockWrite {
            handle: Arc::clone(&active.handle),
            salt,
            alignment,
            header,
            entries_with_crcs,
            eviction,
            zero_fill,
            closed_segment,
        })
    }

    /// Ensures that `bytes` fit into the active segment, switching to a spare segment if needed. Returns the kind of
    /// the next block and the segment that it closes, or `None` if it needs a spare segment and none is ready.
    fn ensure_room_for_block(&mut self, bytes: usize) -> Option<(BlockKind, Option<ActiveSegment>)> {
        let may_roll =
            bytes > BLOCK_HEADER_BYTES && self.spares.has_ready_spares(self.settings.spare_segment_count);
        let reason = match &self.active_segment {
            _ if self.truncation_pending => BlockKind::Truncation,
            None => BlockKind::First,
            Some(active) if active.header.file_bytes - active.write_position < bytes as u64 => {
                BlockKind::Roll
            }
            Some(_) if self.roll_requested && may_roll => BlockKind::Roll,
            // The segment was created with a larger size, and would delay retention.
            Some(active) if active.write_position >= self.settings.segment_bytes && may_roll => {
                BlockKind::Roll
            }
            Some(_) => return Some((BlockKind::Follows, None)),
        };

        let SpareSegment { handle, header } = self.spares.take()?;
        self.votes.set_newest_segment_id(header.segment_id);
        let write_position = header.first_block_position();
        let closed = self.active_segment.replace(ActiveSegment { handle, header, write_position });
        self.truncation_pending = false;
        self.roll_requested = false;
        Some((reason, closed))
    }

    /// Completes the write task in flight, and marks everything in it as durable.
    ///
    /// # Panics
    /// Panics if `completion` does not belong to the write task in flight.
    #[expect(clippy::needless_pass_by_value, reason = "a completion is consumed once")]
    pub fn handle_synced(&mut self, completion: WriteCompletion) {
        let outstanding = self.in_flight.take().expect("a write task is in flight");
        assert_eq!(outstanding.task_id, completion.task_id(), "write tasks complete in order");
        if outstanding.has_vote {
            self.votes.mark_synced();
            self.counters.vote_sync_count += 1;
        }

        if let Some(InFlightBlock { location, last_entry, padded_bytes, is_sync_marker }) = outstanding.block
        {
            self.counters.synced_block_count += 1;
            self.counters.synced_block_bytes += padded_bytes;
            self.counters.segment_sync_count += 1;
            self.last_block_needs_sync_marker = !is_sync_marker;
            if !is_sync_marker {
                self.durable_end
                    .advance(DurableEnd { segment_id: location.segment_id, index: last_entry.index });
            }
            if last_entry.term >= self.highest_term_entry.term {
                self.highest_term_entry = last_entry;
            }

            // Skip a block whose entries were all truncated while it was in flight. They are on disk, but not in the
            // log.
            if location.last_entry.index >= location.first_index {
                self.tail.mark_durable(location.last_entry.index);
                self.extents.push_block(location);
            }
        }
        self.durability.mark_synced(self.durable_index(), self.votes.durable_vote_number());
    }
}
