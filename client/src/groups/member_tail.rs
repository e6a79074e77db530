//! The source of a group member's records: a tail of its own, or the reads that its partitions share.

use std::task::{Context, Poll};

use crate::{
    client::Client,
    error::TailError,
    groups::shared_reads::{PartitionTail, SharedReads},
    protocol::{Offset, RecordFilter},
    records::{tail::Tail, tail_record::TailRecord},
};

/// Returns the records of a group or of a partition once and in order.
#[derive(Debug)]
pub(crate) enum MemberTail {
    Own(Box<Tail>),
    Shared(Box<PartitionTail>),
}

impl MemberTail {
    /// Reads the records that match a filter, from an offset. The filter of one of several partitions uses `shared`.
    pub(super) async fn open(
        client: &Client,
        shared: Option<&SharedReads>,
        from: Offset,
        filter: RecordFilter,
    ) -> Result<Self, TailError> {
        Ok(match shared.zip(filter.partition.filter(|partition| partition.of.get() > 1)) {
            Some((shared, partition)) => Self::Shared(shared.tail(client, from, filter, partition).into()),
            None => Self::Own(client.tail_filtered(from, filter).await?.into()),
        })
    }

    pub(super) fn shared_reads(&self) -> Option<&SharedReads> {
        match self {
            Self::Own(_) => None,
            Self::Shared(tail) => Some(tail.shared_reads()),
        }
    }

    pub(super) fn filter(&self) -> &RecordFilter {
        match self {
            Self::Own(tail) => tail.filter(),
            Self::Shared(tail) => tail.filter(),
        }
    }

    /// Returns the offset before which all records were returned or filtered out.
    pub(super) fn position(&self) -> Offset {
        match self {
            Self::Own(tail) => tail.position(),
            Self::Shared(tail) => tail.position(),
        }
    }

    pub(super) fn poll_next_before(
        &mut self,
        context: &mut Context<'_>,
        end: Offset,
    ) -> Poll<Result<Option<TailRecord>, TailError>> {
        match self {
            Self::Own(tail) => tail.poll_next_before(context, end),
            Self::Shared(tail) => tail.poll_next_before(context, end),
        }
    }
}
