//! The results of appends: where records were written, or that they were lost.

use crate::{
    error::AppendError,
    protocol::{AppendResponse, Epoch, Offset, OffsetSpan, Sequence},
};

/// The position in the log of a written batch or record. The records are durable on a quorum unless `provisional` is
/// set.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AppendAck {
    /// Sequence number of the first record.
    pub first_sequence: Sequence,
    /// Offset of the first record.
    pub first_offset: Offset,
    /// The topic offset of the first record, if the records have a topic.
    pub topic_offset: Option<Offset>,
    /// Offset of the last record.
    pub last_offset: Offset,
    /// Number of records.
    pub records: u32,
    /// The epoch that wrote the records, normally the producer's own. With
    /// [`from_sequence`](crate::ProducerBuilder::from_sequence), a producer can resend sequence numbers that an older
    /// epoch wrote. If several epochs wrote the records, this is the epoch of the first record.
    pub epoch: Epoch,
    /// Whether an earlier attempt had already written some or all of the records. They were not written again.
    pub duplicate: bool,
    /// Whether only the leader is known to have the batch ([`Acks::Leader`](crate::protocol::Acks::Leader)). After a
    /// leader change, the batch may get different offsets or be lost.
    pub provisional: bool,
    /// The spans of the remaining records, if they are not contiguous with the first ones or have another epoch. This
    /// happens when an earlier attempt wrote them in different batches.
    pub extra_spans: Vec<OffsetSpan>,
}

impl AppendAck {
    /// Creates an acknowledgement from the span of the first records and the spans of the remaining ones.
    pub(crate) fn new(
        first_sequence: Sequence,
        start: OffsetSpan,
        duplicate: bool,
        rest: Vec<OffsetSpan>,
    ) -> Self {
        let last = rest.last().unwrap_or(&start);
        Self {
            first_sequence,
            first_offset: start.offset,
            topic_offset: start.topic_offset,
            last_offset: last.offset.plus(u64::from(last.count.max(1)) - 1),
            records: start.count + rest.iter().map(|span| span.count).sum::<u32>(),
            epoch: start.epoch,
            duplicate,
            provisional: false,
            extra_spans: rest,
        }
    }

    /// Creates an acknowledgement from a broker's append response.
    pub(crate) fn from_response(first_sequence: Sequence, response: AppendResponse) -> Self {
        let AppendResponse { first: offset, topic_offset, count, epoch, duplicate, rest, .. } = response;
        let scattered: u32 = rest.iter().map(|span| span.count).sum();
        Self::new(
            first_sequence,
            OffsetSpan { offset, topic_offset, count: count - scattered, epoch },
            duplicate,
            rest,
        )
    }

    /// Merges this acknowledgement with `next`, which covers the records that follow.
    pub(crate) fn merge(&self, next: &Self) -> Self {
        let duplicate = self.duplicate || next.duplicate;
        let mut spans: Vec<OffsetSpan> = Vec::new();
        for span in self.spans().chain(next.spans()) {
            match spans.last_mut() {
                Some(last) if last.is_followed_by(&span) => last.count += span.count,
                _ => spans.push(span),
            }
        }

        let start = spans.remove(0);
        Self::new(self.first_sequence, start, duplicate, spans)
    }

    /// Returns the spans of offsets that hold the records, in order.
    pub fn spans(&self) -> impl Iterator<Item = OffsetSpan> {
        let scattered: u32 = self.extra_spans.iter().map(|span| span.count).sum();
        let start = OffsetSpan {
            offset: self.first_offset,
            topic_offset: self.topic_offset,
            count: self.records - scattered,
            epoch: self.epoch,
        };
        std::iter::once(start).chain(self.extra_spans.iter().copied())
    }

    /// Returns one acknowledgement per record, in order.
    pub(crate) fn per_record(&self) -> impl Iterator<Item = Self> {
        let spans = self
            .spans()
            .flat_map(|span| (0..span.count).map(move |index| OffsetSpan { count: 1, ..span.skip(index) }));
        (self.first_sequence.0..).zip(spans).map(|(sequence, span)| {
            let record = Self::new(Sequence(sequence), span, self.duplicate, Vec::new());
            Self { provisional: self.provisional, ..record }
        })
    }
}

/// A range of records that were or may have been lost, and whose append did not return the error. Either the write was
/// acknowledged before its outcome was known ([`Acks::Leader`](crate::protocol::Acks::Leader)), or the caller dropped
/// the [`AckFuture`](crate::AckFuture).
#[derive(Clone, Debug)]
pub struct LostRecordRange {
    /// The first sequence number.
    pub first: Sequence,
    /// The last sequence number.
    pub last: Sequence,
    /// Why the records were lost. For several consecutive batches, the error of the first one.
    pub error: AppendError,
}
