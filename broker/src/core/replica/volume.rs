//! How scarce the space of a broker's volume is, long before the disk is full (`disk_full.rs`).
//!
//! The *capacity* is the size of the log plus the free space. The *headroom* is the last part of it, which appends
//! leave to relocations and to small writes.
//!
//! ```text
//!   0                                       3/4                        capacity - headroom
//!   ├────────────── Normal ──────────────────┼────────── Short ─────────────┼─ Backpressure ─┤   size of the log
//! ```
//!
//! A relocation copies at most four bytes per byte freed, so it needs a fifth of the log to be garbage. The volume is
//! therefore `Full` once the live data exceeds four fifths of the log at which backpressure would begin, less a margin.
//!
//! A relocation may have to copy all live data before it reaches garbage. Under backpressure, appends therefore do not
//! stop, but get a small share of its rate. Small batches get it first.

use std::cell::Cell;

use sequor_protocol::{LimitedResourceKind, ResourceUsage, SpacePressure, SpaceStatus};
use sequor_wal::Log;

use crate::core::time::MonotonicTime;

/// The headroom is the capacity divided by this, but at least two segments on all but tiny volumes.
const HEADROOM_DIVISOR: u64 = 32;
/// Under backpressure, appends may write one byte for this many relocated ones. That takes less than half the headroom.
const RELOCATED_BYTES_PER_CREDIT: u64 = 2 * HEADROOM_DIVISOR;
/// Maximum unused credit in bytes. It covers the largest request.
const CREDIT_BYTES_MAX: u64 = 2 << 20;
/// The capacity is the highest of at least this many samples, because a file system frees deleted files with a delay.
const CAPACITY_SAMPLES: u32 = 20;
/// The growth of the live data is averaged over one to two periods of this many microseconds.
const GROWTH_PERIOD_US: u64 = 3_600_000_000;
/// A shorter measurement is extrapolated as if it had lasted this many microseconds.
const GROWTH_PERIOD_US_MIN: u64 = 60_000_000;

/// What a leader needs to know about the space of a broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SpaceReport {
    pub(super) pressure: SpacePressure,
    /// How many bytes one relocation may write.
    pub(super) relocation_bytes_max: u64,
}

impl Default for SpaceReport {
    fn default() -> Self {
        Self { pressure: SpacePressure::Normal, relocation_bytes_max: u64::MAX }
    }
}

/// The space of this broker. It counts as unlimited until the driver has measured it.
#[derive(Debug, Default)]
pub(in crate::core) struct Volume {
    pub(super) report: SpaceReport,
    /// Since when the broker has had no space for appends.
    pub(super) rejecting_since: Option<MonotonicTime>,
    status: Option<SpaceStatus>,
    pub(super) headroom_bytes: u64,
    /// Whether less than the headroom is free.
    pub(in crate::core) is_in_headroom: bool,
    append_credit_bytes: Cell<u64>,
    capacity_bytes: u64,
    /// The highest of the last `sample_count` samples of the capacity.
    recent_capacity_bytes: u64,
    sample_count: u32,
    /// The live bytes at the start of the previous period and of the current one.
    live_samples: Option<[(MonotonicTime, u64); 2]>,
}

/// One measurement of a volume. All sizes are in bytes.
#[derive(Clone, Copy, Debug)]
pub(in crate::core) struct VolumeSample {
    pub(in crate::core) free: u64,
    pub(in crate::core) live: u64,
    /// Whether segments have left the log, but not the disk yet.
    pub(in crate::core) is_deleting: bool,
}

impl Volume {
    pub(in crate::core) fn status(&self) -> Option<SpaceStatus> {
        self.status
    }

    /// Returns the size of the live data, and the size at which the volume is full.
    pub(in crate::core) fn usage(&self) -> Option<ResourceUsage> {
        let SpaceStatus { live_bytes: count, live_bytes_max: limit, .. } = self.status?;
        Some(ResourceUsage { of: LimitedResourceKind::DiskBytes, client: None, count, limit })
    }

    pub(in crate::core) fn capacity_bytes(&self) -> Option<u64> {
        self.status.map(|_| self.capacity_bytes)
    }

    /// Credits the appends with their share of a slice that this leader relocates.
    pub(in crate::core) fn record_relocation(&self, bytes: u64) {
        self.append_credit_bytes
            .update(|credit| (credit + bytes / RELOCATED_BYTES_PER_CREDIT).min(CREDIT_BYTES_MAX));
    }

    /// Returns whether the credit covers an append under backpressure, and charges it if so.
    pub(super) fn try_charge_append(&self, bytes: u64) -> bool {
        let rest = self.append_credit_bytes.get().checked_sub(bytes);
        rest.inspect(|rest| self.append_credit_bytes.set(*rest)).is_some()
    }

    pub(super) fn update(&mut self, now: MonotonicTime, log: &Log, sample: VolumeSample) {
        let VolumeSample { free, live, is_deleting } = sample;
        // The space that missing spare segments are about to take is not available to the log.
        let missing_spares = if log.has_spare_segment() {
            u64::from(!log.has_all_spare_segments())
        } else {
            log.settings().spare_segment_count as u64
        };
        let measured = log.total_segment_bytes().saturating_add(free);
        let measured = measured.saturating_sub(missing_spares * log.settings().segment_bytes);
        self.capacity_bytes = self.capacity_bytes.max(measured);
        self.recent_capacity_bytes = self.recent_capacity_bytes.max(measured);
        self.sample_count += u32::from(!is_deleting);
        if self.sample_count == CAPACITY_SAMPLES {
            self.capacity_bytes = std::mem::take(&mut self.recent_capacity_bytes);
            self.sample_count = 0;
        }

        let capacity = self.capacity_bytes;
        let headroom = (2 * log.settings().segment_bytes).clamp(capacity / HEADROOM_DIVISOR, capacity / 8);
        let live_bytes_max = (capacity - 2 * headroom) / 5 * 4;
        let pressure = if live > live_bytes_max {
            SpacePressure::Full
        } else if free < headroom {
            SpacePressure::Backpressure
        } else if free < capacity / 4 {
            SpacePressure::Short
        } else {
            SpacePressure::Normal
        };

        // Clients keep writing during a relocation, and get the other half.
        let relocation_bytes_max =
            free.saturating_sub(headroom).max(free.min(headroom)).max(log.settings().segment_bytes) / 2;
        self.headroom_bytes = headroom;
        self.is_in_headroom = free < headroom;
        self.report = SpaceReport { pressure, relocation_bytes_max };
        self.rejecting_since =
            self.rejecting_since.or(Some(now)).filter(|_| pressure >= SpacePressure::Backpressure);
        let growth_bytes_per_hour = self.measure_growth(now, live);
        self.status = Some(SpaceStatus { live_bytes: live, live_bytes_max, growth_bytes_per_hour, pressure });
    }

    fn measure_growth(&mut self, now: MonotonicTime, live: u64) -> u64 {
        let [previous, current] = self.live_samples.get_or_insert([(now, live); 2]);
        if now.micros_since(current.0) >= GROWTH_PERIOD_US {
            *previous = std::mem::replace(current, (now, live));
        }
        let seconds = now.micros_since(previous.0).max(GROWTH_PERIOD_US_MIN) / 1_000_000;
        live.saturating_sub(previous.1).saturating_mul(3600) / seconds
    }
}
