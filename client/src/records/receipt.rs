//! What a producer is told of its records: where they are written, or that they are lost.

use crate::error::AppendError;
use crate::protocol::{Appended, Epoch, Offset, Sequence, Span};

/// The place of a written batch or record. A majority of the brokers has it on stable storage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// Sequence of the first record.
    pub first_sequence: Sequence,
    /// Offset of the first record.
    pub first_offset: Offset,
    /// Offset of the last record.
    pub last_offset: Offset,
    /// How many records.
    pub records: u32,
    /// The epoch that wrote the records. Normally this is the producer's own epoch. With
    /// [`from_sequence`](crate::OpenProducer::from_sequence), a producer can repeat numbers from before it was opened.
    /// An older epoch may have written those. If several epochs did, this is the epoch of the first record.
    pub epoch: Epoch,
    /// Whether an earlier attempt had written the records, or some of them. They were not written again.
    pub duplicate: bool,
    /// True if only the leader is known to have the batch ([`Acks::Leader`](crate::protocol::Acks::Leader)). Another
    /// leader may give it other offsets, or lose it.
    pub provisional: bool,
    /// The places of the last records, if they do not follow the first ones or another epoch wrote them. This happens
    /// when an earlier attempt wrote them in other batches.
    pub rest: Vec<Span>,
}

impl Receipt {
    /// The receipt of records that begin at `start`. `rest` has the places of the last ones.
    pub(crate) fn new(first_sequence: Sequence, start: Span, duplicate: bool, rest: Vec<Span>) -> Self {
        let last = rest.last().unwrap_or(&start);
        Self {
            first_sequence,
            first_offset: start.offset,
            last_offset: last.offset.plus(u64::from(last.count.max(1)) - 1),
            records: start.count + rest.iter().map(|span| span.count).sum::<u32>(),
            epoch: start.epoch,
            duplicate,
            provisional: false,
            rest,
        }
    }

    /// The receipt of a batch that lies there.
    pub(crate) fn of(first_sequence: Sequence, place: Appended) -> Self {
        let Appended { first: offset, count, epoch, duplicate, rest, .. } = place;
        let scattered: u32 = rest.iter().map(|span| span.count).sum();
        Self::new(first_sequence, Span { offset, count: count - scattered, epoch }, duplicate, rest)
    }

    /// One receipt for both, if `next` belongs to the records that follow these.
    pub(crate) fn joined(&self, next: &Self) -> Self {
        let duplicate = self.duplicate || next.duplicate;
        let mut places: Vec<Span> = Vec::new();
        for place in self.places().chain(next.places()) {
            match places.last_mut() {
                Some(last) if last.is_followed_by(&place) => last.count += place.count,
                _ => places.push(place),
            }
        }
        let start = places.remove(0);
        Self::new(self.first_sequence, start, duplicate, places)
    }

    /// The places of the records, in order.
    pub fn places(&self) -> impl Iterator<Item = Span> {
        let scattered: u32 = self.rest.iter().map(|span| span.count).sum();
        let start = Span { offset: self.first_offset, count: self.records - scattered, epoch: self.epoch };
        std::iter::once(start).chain(self.rest.iter().copied())
    }

    /// The receipt of each record of a batch, in order.
    pub(crate) fn of_records(&self) -> impl Iterator<Item = Self> {
        let places = self.places().flat_map(|span| {
            (span.offset.0..).take(span.count as usize).map(move |offset| Span {
                offset: Offset(offset),
                count: 1,
                epoch: span.epoch,
            })
        });
        (self.first_sequence.0..).zip(places).map(|(sequence, place)| {
            let record = Self::new(Sequence(sequence), place, self.duplicate, Vec::new());
            Self { provisional: self.provisional, ..record }
        })
    }
}

/// Records that are lost, or may be, without their caller knowing it. The caller had its answer before the outcome was
/// known ([`Acks::Leader`](crate::protocol::Acks::Leader)), or did not wait for an answer.
#[derive(Clone, Debug)]
pub struct Lost {
    /// The first sequence.
    pub first: Sequence,
    /// The last sequence.
    pub last: Sequence,
    /// What became of the records. If several consecutive batches were lost, this is the outcome of the first one.
    pub why: AppendError,
}
