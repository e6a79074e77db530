//! The timestamps of a batch's records, encoded as deltas from the highest one in the smallest width that fits them
//! all.

use bytes::BytesMut;

/// The width of the deltas. Its value is the `flags` byte of the batch header.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TimestampEncoding {
    /// No deltas: all records have the base timestamp.
    #[default]
    Equal = 0,
    /// An `i32` per record, which spans 24 days.
    Narrow = 1,
    /// An `i64` per record.
    Wide = 2,
}

impl TimestampEncoding {
    pub(super) fn from_flags(flags: u8) -> Option<Self> {
        [Self::Equal, Self::Narrow, Self::Wide].get(usize::from(flags)).copied()
    }

    fn for_span(span_ms: u64) -> Self {
        match i32::try_from(span_ms) {
            Ok(0) => Self::Equal,
            Ok(_) => Self::Narrow,
            Err(_) => Self::Wide,
        }
    }

    pub(super) fn bytes_per_record(self) -> usize {
        4 * self as usize
    }

    /// Returns the timestamp of the record at `index`. The addition wraps, so every pair of timestamps has a delta.
    pub(super) fn decode(self, base: i64, deltas: &[u8], index: usize) -> i64 {
        base.wrapping_add(match self {
            Self::Equal => 0,
            Self::Narrow => i32::from_le_bytes(deltas.as_chunks().0[index]).into(),
            Self::Wide => i64::from_le_bytes(deltas.as_chunks().0[index]),
        })
    }
}

/// The timestamps of a batch that is being built.
///
/// Invariant: `values_ms` has one entry per record, except that it is empty while all timestamps are equal.
#[derive(Clone, Debug, Default)]
pub(super) struct Timestamps {
    count: usize,
    min_ms: i64,
    max_ms: i64,
    values_ms: Vec<i64>,
    encoding: TimestampEncoding,
}

impl Timestamps {
    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// Returns the encoded size in bytes.
    pub(super) fn encoded_bytes(&self) -> usize {
        self.count * self.encoding.bytes_per_record()
    }

    /// Returns the encoded size in bytes if this timestamp were added.
    pub(super) fn encoded_bytes_after_push(&self, timestamp: i64) -> usize {
        (self.count + 1) * self.encoding_after_push(timestamp).bytes_per_record()
    }

    fn encoding_after_push(&self, timestamp: i64) -> TimestampEncoding {
        if self.count == 0 {
            return TimestampEncoding::Equal;
        }
        TimestampEncoding::for_span(self.max_ms.max(timestamp).abs_diff(self.min_ms.min(timestamp)))
    }

    pub(super) fn push(&mut self, timestamp: i64) {
        self.encoding = self.encoding_after_push(timestamp);
        if self.encoding == TimestampEncoding::Equal {
            self.min_ms = timestamp;
            self.max_ms = timestamp;
        } else {
            self.values_ms.resize(self.count, self.max_ms);
            self.values_ms.push(timestamp);
            self.min_ms = self.min_ms.min(timestamp);
            self.max_ms = self.max_ms.max(timestamp);
        }
        self.count += 1;
    }

    /// Replaces each timestamp of 0, unless the encoding would then exceed `bytes_max`. That needs a full batch whose
    /// other timestamps are all in January 1970.
    pub(super) fn replace_unset(&mut self, timestamp: i64, bytes_max: usize) {
        if self.values_ms.is_empty() && self.max_ms == 0 {
            self.min_ms = timestamp;
            self.max_ms = timestamp;
        } else if self.values_ms.contains(&0) {
            let mut replaced = Self::default();
            self.values_ms.iter().for_each(|&old| replaced.push(if old == 0 { timestamp } else { old }));
            if replaced.encoded_bytes() <= bytes_max {
                *self = replaced;
            }
        }
    }

    /// Appends the deltas to `out`. Returns the flags and the highest timestamp for the batch header.
    pub(super) fn encode(&self, out: &mut BytesMut) -> (u8, i64) {
        for timestamp in &self.values_ms {
            let delta = timestamp.wrapping_sub(self.max_ms);
            match self.encoding {
                TimestampEncoding::Wide => out.extend_from_slice(&delta.to_le_bytes()),
                _ => out.extend_from_slice(&(delta as i32).to_le_bytes()),
            }
        }
        (self.encoding as u8, self.max_ms)
    }
}
