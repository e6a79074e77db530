//! Decides up to which entry the leader reclaims the log next.
//!
//! Brokers delete only their oldest segments, so all live data before a boundary must be relocated to free them:
//!
//! ```text
//!   ├─ garbage ─┼─ mostly garbage ─┼─ live ─┼─ mostly garbage ─┼─ live ─┼──────── newest entries ────────┤
//!                        ▲ step: fits into the free space      ▲ target ▲ limit: the window's age or size
//! ```

use sequor_injected_bugs::inject_bug;
use sequor_wal::{Index, Log};

use super::{
    indexed_state_machine::AppliedView,
    relocation::ITEMS_PER_SLICE,
    retention::is_reclaim_urgent,
    state_pins::{StatePins, staged_run_sizes},
};
use crate::core::WindowLimits;

/// By default, the window takes at most the capacity of the volume divided by this.
const WINDOWS_PER_VOLUME: u64 = 4;
/// A relocation copies at most this many bytes per byte by which the log shrinks.
const COPY_RATIO: u64 = 1;
/// The ratio while space is short.
const SHORT_COPY_RATIO: u64 = 4;
/// Live data is negligible up to the size of a segment divided by this.
const NEGLIGIBLE_DIVISOR: u64 = 64;

/// One relocation.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReclaimStep {
    /// The state needs no entry before this index afterwards.
    pub(super) end_index: Index,
    /// Whether the step has space only for those batches of an extent that precede `end_index`.
    pub(super) splits_extents: bool,
}

impl WindowLimits {
    /// Returns the size limit in bytes, unless it depends on a volume that is not measured.
    pub(super) fn bytes_max(self, applied: AppliedView<'_>) -> Option<u64> {
        self.bytes.or_else(|| Some(applied.replica.volume.capacity_bytes()? / WINDOWS_PER_VOLUME))
    }

    /// Returns the index before which the log may be reclaimed.
    pub(super) fn reclaim_limit(self, applied: AppliedView<'_>) -> Index {
        if applied.replica.is_space_short() {
            return applied.state.applied_index() + 1;
        }
        let since_ms = applied.machine().log_time_ms().checked_sub(self.age_ms);
        let by_age = since_ms.and_then(|since_ms| applied.state.times().first_index_since(since_ms));

        let bytes_max = self.bytes_max(applied).unwrap_or(u64::MAX);
        let mut newer_bytes = applied.log().total_segment_bytes();
        let excess = applied.log().closed_segment_ends_and_sizes().take_while(|(_, bytes)| {
            newer_bytes -= bytes;
            newer_bytes >= bytes_max
        });
        let by_size = excess.last().map(|(boundary, _)| boundary);
        by_age.max(by_size).unwrap_or(0).max(applied.state.reader_pins().window_index)
    }
}

/// What a relocation of the oldest segments frees beyond what its copy ratio requires.
struct RelocationGain {
    bytes: i128,
    ratio: u64,
    /// The padding that the relocation writes if it copies anything. It is 0 once `bytes` includes it.
    padding_bytes: u64,
}

impl RelocationGain {
    fn new(ratio: u64, key_count: usize, alignment: u32) -> Self {
        // Each slice of the scan of the keys may write a block and a sync marker for one value. Without this cost, the
        // leader could keep relocating in order to free the padding of the previous relocation.
        let slice_count = (key_count / ITEMS_PER_SLICE) as u64;
        Self { bytes: 0, ratio, padding_bytes: slice_count * 2 * u64::from(alignment) }
    }

    fn cost(&self, written_bytes: u64) -> i128 {
        i128::from(written_bytes + written_bytes / self.ratio)
    }

    fn add_segment(&mut self, file_bytes: u64, live_bytes: u64) {
        let padding_bytes = if live_bytes > 0 { std::mem::take(&mut self.padding_bytes) } else { 0 };
        self.bytes += i128::from(file_bytes) - self.cost(live_bytes + padding_bytes);
    }
}

/// Returns the index up to `limit` before which a relocation frees the most within its ratio, if there is one. The
/// result follows from the newest checkpoint, which can only overestimate the live data.
pub(super) fn reclaim_target(applied: AppliedView<'_>, newest: &StatePins, limit: Index) -> Option<Index> {
    let log = applied.log();
    let limit = limit.min(newest.applied_index + 1);
    let ratio = if applied.replica.is_space_short() { SHORT_COPY_RATIO } else { COPY_RATIO };
    // Records expire in the order of the log, so the rest of a partly expired segment usually follows soon.
    let may_end_with = |live_bytes| {
        live_bytes <= log.settings().segment_bytes / NEGLIGIBLE_DIVISOR || is_reclaim_urgent(applied)
    };

    let mut gain = RelocationGain::new(ratio, applied.machine().kv().len(), log.settings().alignment);
    let first_needed = newest.first_needed_index();
    let mut start = first_needed;
    let mut best_gain = 0;
    let mut target = None;
    let segments = log.closed_segment_ends_and_sizes().take_while(|(boundary, _)| *boundary <= limit);
    for (boundary, file_bytes) in segments.filter(|(boundary, _)| *boundary > first_needed) {
        let live_bytes = newest.live_bytes_in(start..boundary);
        let earlier_gain = gain.bytes;
        gain.add_segment(file_bytes, live_bytes);
        if gain.bytes > best_gain {
            best_gain = gain.bytes;
            target = if may_end_with(live_bytes) {
                Some(boundary)
            } else {
                (earlier_gain > 0).then_some(start).or(target)
            };
        }
        start = boundary;
    }

    // The segments of the followers start at other entries, so they may gain from the rest of the last one.
    let rest_bytes = newest.live_bytes_in(start.min(limit)..limit);
    let includes_rest =
        target == Some(start) && may_end_with(rest_bytes) && gain.cost(rest_bytes) < gain.bytes;
    if includes_rest { Some(limit) } else { target }
}

/// Returns the longest step towards `target` that fits into the free space. The segments that it frees make room for
/// the next one.
pub(super) fn next_step(applied: AppliedView<'_>, newest: &StatePins, target: Index) -> Option<ReclaimStep> {
    let budget_bytes = applied.replica.relocation_budget_bytes();
    inject_bug!(RelocationIgnoresBudget, let budget_bytes = u64::MAX);
    let first_needed = newest.first_needed_index();
    let live = newest.live_bytes_by_index.range(..target).map(|(index, bytes)| (*index, *bytes));
    let Some(whole_end) = first_excess(live, budget_bytes) else {
        return (target > first_needed).then_some(ReclaimStep { end_index: target, splits_extents: false });
    };

    // Split extents take no more than their entries. The other half is for their descriptions, and for the runs of open
    // transactions, which cannot be split.
    let mut staged: Vec<_> = staged_run_sizes(applied.machine()).collect();
    staged.sort_unstable();
    let staged_end = first_excess(staged.into_iter(), budget_bytes / 4).unwrap_or(target);
    let split_end =
        end_within_bytes(applied.log(), first_needed, budget_bytes / 2).min(staged_end).min(target);
    let end_index = whole_end.max(split_end);
    (end_index > first_needed).then_some(ReclaimStep { end_index, splits_extents: split_end > whole_end })
}

/// Returns the entry of the first item with which the total size exceeds `bytes_max`.
fn first_excess(mut items: impl Iterator<Item = (Index, u64)>, bytes_max: u64) -> Option<Index> {
    let mut total_bytes = 0;
    items.find_map(|(index, bytes)| {
        total_bytes += bytes;
        (total_bytes > bytes_max).then_some(index)
    })
}

/// Returns the end of the entries from `first` on that take at most `bytes_max` bytes. The sizes are overestimated, so
/// it includes one entry unless the reserve is nearly used up.
fn end_within_bytes(log: &Log, first: Index, bytes_max: u64) -> Index {
    let mut fitting = first + u64::from(bytes_max >= log.settings().segment_bytes / 8);
    let mut excessive = log.durable_index() + 1;
    while fitting + 1 < excessive {
        let middle = fitting.midpoint(excessive);
        if log.estimate_bytes_between(first, middle).is_some_and(|bytes| bytes <= bytes_max) {
            fitting = middle;
        } else {
            excessive = middle;
        }
    }
    fitting
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relocation_does_not_pay_if_it_frees_only_its_own_padding() {
        // A relocation of one small value in each of 1,024 slices fills one segment.
        let pays = |live_bytes_by_segment: &[u64]| {
            let mut gain = RelocationGain::new(SHORT_COPY_RATIO, 1024 * ITEMS_PER_SLICE, 4096);
            for live_bytes in live_bytes_by_segment {
                gain.add_segment(8 << 20, *live_bytes);
            }
            gain.bytes > 0
        };
        assert!(!pays(&[100_000]));
        assert!(pays(&[0]), "a relocation without live data writes no padding");
        assert!(pays(&[100_000, 100_000]), "one scan of the keys serves all segments");
    }
}
