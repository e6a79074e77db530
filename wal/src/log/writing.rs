//! What the log writes next: one block and one vote at a time.
//!
//! A [`Ticket`] carries them to whoever writes and syncs. The next ticket is made when that one is back.

use std::sync::Arc;

use super::{InFlight, Log, Outstanding};
use crate::format::block::{self, HEADER_BYTES as BLOCK_HEADER_BYTES, Reason, Salt};
use crate::log::extent::BlockPlace;
use crate::format::segment::Active;
use crate::log::ticket::BlockWrite;
use crate::{Done, Spare, Ticket};

impl Log {
    /// The next ticket, if there is something to write. At most one ticket is in flight at a time. Entries
    /// that need a new segment wait for a spare; votes do not wait.
    pub fn poll_ticket(&mut self) -> Option<Ticket> {
        if self.outstanding.is_some() {
            return None;
        }
        let block = self.next_block();
        let vote = self.votes.write();
        if block.is_none() && vote.is_none() {
            return None;
        }
        self.tickets += 1;
        self.outstanding = Some(Outstanding {
            number: self.tickets,
            has_vote: vote.is_some(),
            block: block.as_ref().map(|write| InFlight {
                place: BlockPlace {
                    region: Arc::clone(&write.region),
                    segment: write.header.segment,
                    alignment: write.alignment,
                    position: write.salt.position,
                    first: write.header.first_index,
                    last: write.last(),
                },
                written: write.last(),
                padded_bytes: write.padded_bytes(),
                is_sync_marker: write.entries.is_empty(),
            }),
        });
        Some(Ticket { number: self.tickets, vote, block })
    }

    /// The next block, with its position: all staged entries, as far as they fit.
    fn next_block(&mut self) -> Option<BlockWrite> {
        assert!(self.written == self.durable(), "the block before must be durable");
        let first = self.tail.iter().next().map(|(entry, _)| entry.encoded_bytes());
        if first.is_none() {
            self.sync_marker_wanted &= self.unproven;
            if !self.sync_marker_wanted {
                return None;
            }
        }
        let reason = self.make_room(BLOCK_HEADER_BYTES + first.unwrap_or(0))?;
        let active = self.active.as_mut().expect("there is room in it");
        let room = active.header.bytes - active.position;
        let bytes_max = usize::try_from(room).unwrap_or(usize::MAX).min(self.settings.block_bytes_max);

        let mut entries = Vec::new();
        let mut bytes = BLOCK_HEADER_BYTES;
        for (entry, position) in self.tail.iter() {
            bytes += entry.encoded_bytes();
            if bytes > bytes_max && !entries.is_empty() {
                bytes -= entry.encoded_bytes();
                break;
            }
            entries.push((entry.clone(), position.chain));
        }
        self.sync_marker_wanted &= !entries.is_empty();
        let bounded = "a block is no larger than a segment";
        let base = self.tail.base();
        let header = block::Header {
            reason,
            entries: u32::try_from(entries.len()).expect(bounded),
            length: u32::try_from(bytes - BLOCK_HEADER_BYTES).expect(bounded),
            segment: active.header.segment,
            first_index: base.index + 1,
            prev_term: base.term,
            prev_chain: base.chain,
            durable: base.index,
            commit: self.commit.min(base.index),
        };
        let alignment = active.header.alignment;
        let salt = Salt { incarnation: self.incarnation, segment: header.segment, position: active.position };
        let stale = self.cached.take_stale();
        active.position += block::align_up(header.bytes(), alignment);
        self.cached.write(&active.region, salt.position..active.position);
        assert!(active.position <= active.header.bytes, "a block does not leave its segment");
        self.written = base.index + u64::from(header.entries);
        Some(BlockWrite { region: Arc::clone(&active.region), salt, alignment, header, entries, stale })
    }

    /// Makes sure that `bytes` fit into the active segment. Takes a spare if needed; returns `None` if no
    /// spare is ready.
    fn make_room(&mut self, bytes: usize) -> Option<Reason> {
        let reason = match &self.active {
            _ if self.cut_pending => Reason::Cut,
            None => Reason::First,
            Some(active) if active.header.bytes - active.position < bytes as u64 => Reason::Roll,
            Some(_) => return Some(Reason::Follows),
        };
        let Spare { region, header } = self.spares.take()?;
        self.votes.begin_segment(header.segment);
        let position = header.first_position();
        self.active = Some(Active { region, header, position });
        self.cut_pending = false;
        Some(reason)
    }

    /// Takes back the ticket in flight. Everything in it is durable.
    ///
    /// # Panics
    /// If `done` belongs to another ticket.
    #[expect(clippy::needless_pass_by_value, reason = "a ticket is taken back once")]
    pub fn handle_synced(&mut self, done: Done) {
        let outstanding = self.outstanding.take().expect("a ticket is out");
        assert_eq!(outstanding.number, done.number(), "tickets are taken back in order");
        if outstanding.has_vote {
            self.votes.synced();
            self.counters.vote_syncs += 1;
        }
        if let Some(InFlight { place, written, padded_bytes, is_sync_marker }) = outstanding.block {
            self.counters.blocks += 1;
            self.counters.block_bytes += padded_bytes;
            self.counters.log_syncs += 1;
            self.unproven = !is_sync_marker;
            if written.term >= self.latest.term {
                self.latest = written;
            }
            // These entries were cut while they were in flight. They are on disk, but not in the log.
            if place.last.index >= place.first {
                self.tail.retire(place.last.index);
                self.extents.push(place);
            }
        }
        self.generations.synced(self.durable(), self.votes.durable());
    }
}
