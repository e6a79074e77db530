//! What can go wrong in a consumer group.

use std::{num::NonZeroU32, ops::Range};

use thiserror::Error;

use crate::{
    core::OpenFailure,
    error::{AppendError, CallError, OpenError, TailError},
    keys::kv::KvError,
    locks::lock::LockError,
    protocol::{Filter, Lag, Offset, Refusal, batch::PushError},
};

/// Maximum number of partitions of a group.
pub(crate) const PARTITIONS_MAX: u32 = 60;

/// Why a consumer has no next record, or could not move its position.
#[derive(Clone, Debug, Error)]
pub enum ConsumerError {
    /// Another member is active or is to become it, or somebody has moved the position. Nothing was written. Join
    /// again. For a partition, [`Partitions::next`](crate::Partitions::next) does that.
    #[error("this member is not the active one of its group any more")]
    Superseded,
    /// The group is divided into so many partitions, or into none.
    #[error("the group has {} partitions", .0.map_or(0, NonZeroU32::get))]
    Divided(Option<NonZeroU32>),
    /// The group was begun with this filter, and has passed all records that it does not take.
    /// [`Joining::change_filter`](crate::Joining::change_filter) gives it another one.
    #[error("the group has another filter")]
    OtherFilter(Filter),
    /// Somebody has given the group another filter or another number of partitions since this member has first seen it.
    /// The member leaves it so: it may be an old version of the program.
    #[error("somebody has given the group another filter or another number of partitions meanwhile")]
    Changed,
    /// Another group, or a partition of one, has this name. The partitions of `billing` are called `billing/0`,
    /// `billing/1` and so on.
    #[error("the name {0} is taken: another group has it, or a partition of one")]
    Taken(String),
    /// The log was trimmed beyond records that the group had not processed.
    /// [`Client::skip_trimmed`](crate::Client::skip_trimmed) lets it go on.
    #[error(
        "records were trimmed before this group had processed them: {}{records} of those from offset {} to {}",
        if *.is_counted { "" } else { "up to " }, .offsets.start, .offsets.end.0 - 1
    )]
    Trimmed {
        /// The group. For a partition, the one that it belongs to.
        group: String,
        /// How many records it has missed. Count.
        records: u64,
        /// If not, that is an upper bound.
        is_counted: bool,
        /// Where they were.
        offsets: Range<Offset>,
    },
    /// A member could not hold so many partitions.
    #[error("a group has at most {PARTITIONS_MAX} partitions")]
    TooMany,
    /// The group could not be joined.
    #[error("the group cannot be joined")]
    Lock(#[from] LockError),
    /// The group's producer could not be opened.
    #[error("the producer of the group cannot be opened")]
    Open(#[from] OpenError),
    /// Keys could not be read or written.
    #[error(transparent)]
    Kv(#[from] KvError),
    /// The cluster did not answer.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The log could not be read.
    #[error(transparent)]
    Tail(#[from] TailError),
    /// Results and position are not written, or their outcome is unknown. Join again: the position shows the outcome.
    #[error("results and position are not written")]
    Write(#[from] AppendError),
    /// Results and state are too large for one transaction. Nothing was written.
    #[error("results and state have {bytes} bytes together, and {limit} are possible")]
    TooLarge {
        /// Their size. Bytes.
        bytes: usize,
        /// The largest possible size. Bytes.
        limit: usize,
    },
    /// A result breaks a limit of records. Nothing was written.
    #[error("a result cannot be written")]
    Record(#[from] PushError),
}

impl ConsumerError {
    /// Whether the cluster could not be reached, or has heard nothing of this member for so long that it has lost its
    /// lock. Nothing is wrong with the group: join it again.
    #[must_use]
    pub fn is_outage(&self) -> bool {
        match self {
            Self::Lock(error) => error.is_outage(),
            Self::Call(error) => error.is_outage(),
            Self::Kv(error) => error.is_outage(),
            // The next holder of the lock guards the group's producer, or has opened it.
            Self::Open(OpenError::Failed(OpenFailure::Refused(
                Refusal::Guarded { .. } | Refusal::Fenced { .. },
            ))) => true,
            Self::Open(error) => KvError::from(error.clone()).is_outage(),
            Self::Write(error) => KvError::from(error.clone()).is_outage(),
            _ => false,
        }
    }

    /// The error for a group that has [missed](crate::Client::missed) so many records.
    pub(crate) fn trimmed(lag: &Lag, records: u64) -> Self {
        let group = lag.group.family().to_owned();
        Self::Trimmed { group, records, is_counted: lag.is_counted, offsets: lag.open..lag.first }
    }
}
