//! Consumer group errors.

use std::{num::NonZeroU32, ops::Range};

use thiserror::Error;

use crate::{
    error::{AppendError, CallError, OpenProducerError, TailError},
    groups::trim::UnprocessedRecords,
    keys::kv::KvError,
    locks::lock::LockError,
    protocol::{GroupLag, Offset, RecordFilter, Rejection, batch::BatchPushError, limits::NAME_BYTES_MAX},
    stored::DecodeError,
};

/// Maximum number of partitions of a group.
pub(crate) const PARTITIONS_MAX: u32 = 60;
/// Maximum length of a group name in bytes, so that the name of the group's lock and producer is valid.
const GROUP_NAME_BYTES_MAX: usize = NAME_BYTES_MAX - "consumer/".len();
/// Maximum number of groups that an error message names.
const GROUPS_NAMED_MAX: usize = 3;

/// An error from joining a consumer group, reading its records, changing its position or trimming the log.
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
pub enum ConsumerError {
    /// This member is no longer active: another member has taken over or is about to, or the group's position was
    /// moved. Nothing was written. Join the group again; for a partition,
    /// [`PartitionedConsumer::next`](crate::PartitionedConsumer::next) does so.
    #[error("this member is no longer the active member of its group, or the group's offset has changed")]
    Superseded,
    /// The group that this member has seen was deleted, or its partition was replaced by a repartitioning. Nothing was
    /// written. Do not join again automatically: that creates a new group, which processes every record again.
    #[error("the consumer group or its partition was deleted. A new group would process every record again")]
    Deleted,
    /// The group has a different number of partitions than requested. Holds the actual number, or `None` if the group
    /// is not partitioned.
    #[error("the requested partition count differs from the consumer group's: the group has {} partitions", .0.map_or(0, NonZeroU32::get))]
    PartitionCountMismatch(Option<NonZeroU32>),
    /// The group has a different filter than requested, and has skipped the records that do not match it. Holds the
    /// group's filter. [`ConsumerBuilder::change_filter`](crate::ConsumerBuilder::change_filter) replaces it.
    #[error("the consumer group already exists with a different filter than requested")]
    FilterMismatch(Box<RecordFilter>),
    /// Another client changed the group's filter or number of partitions after this member first saw the group. The
    /// member does not revert the change, because it may be an old version of the application.
    #[error("another client has changed the group's filter or number of partitions")]
    Reconfigured,
    /// The name belongs to another group or to one of its partitions. The partitions of `billing` are called
    /// `billing/0`, `billing/1` and so on.
    #[error("the consumer group name {0} is taken by another group or one of its partitions")]
    NameTaken(String),
    /// Records were trimmed from the log before the group processed them.
    /// [`Groups::skip_trimmed`](crate::Groups::skip_trimmed) lets the group continue.
    #[error(
        "records were trimmed before this group had processed them: {}{records} of the records from offset {} to {}",
        if *.is_counted { "" } else { "up to " }, .offsets.start, .offsets.end.0 - 1
    )]
    Trimmed {
        /// The name of the group. For a partition, the name of its parent group.
        group: String,
        /// Number of records that the group missed.
        records: u64,
        /// Whether `records` is exact. Otherwise it is an upper bound.
        is_counted: bool,
        /// The range of offsets that contained the missed records.
        offsets: Range<Offset>,
    },
    /// The log was not trimmed, because these groups have not processed all of the records. The group that is furthest
    /// behind comes first. [`ClusterAdmin::trim_log_with`](crate::ClusterAdmin::trim_log_with) keeps or deletes such
    /// records.
    #[error("nothing was trimmed: {}", describe_unprocessed(.0))]
    Unprocessed(Vec<UnprocessedRecords>),
    /// A seek would delete the dead letter at this offset, whose record cannot be read again. The group was not moved.
    #[error(
        "the group was not moved: its dead letter at offset {0} is the only copy of a removed record. Retry or \
         discard it first"
    )]
    DeadLetterIsOnlyCopy(Offset),
    /// The group name is empty or too long, or contains a control character.
    #[error("a consumer group name must have 1 to {GROUP_NAME_BYTES_MAX} bytes and no control characters")]
    InvalidName,
    /// More than 60 partitions were requested.
    #[error("too many partitions: a group has at most {PARTITIONS_MAX} partitions")]
    TooManyPartitions,
    /// The group's lock could not be acquired, or was lost.
    #[error("the consumer group cannot be joined")]
    Lock(#[source] LockError),
    /// The group's producer could not be opened.
    #[error("the producer of the group cannot be opened")]
    Open(#[from] OpenProducerError),
    /// Keys could not be read or written.
    #[error(transparent)]
    Kv(#[from] KvError),
    /// A request was rejected or timed out, or the client is closed.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The log could not be read.
    #[error(transparent)]
    Tail(#[from] TailError),
    /// The commit failed or its outcome is unknown. Join the group again: its position shows the outcome.
    #[error("cannot commit the consumer group's results and offset")]
    Write(#[from] AppendError),
    /// The record at this offset is already committed, so its results would be duplicated. Nothing was written.
    #[error("nothing was committed: offset {0} is already committed. Commit each record once")]
    AlreadyCommitted(Offset),
    /// This member has not delivered the record at this offset, or has rewound since. Nothing was written.
    #[error(
        "nothing was committed: this member has not delivered offset {0}. Commit a record that it has returned"
    )]
    NotDelivered(Offset),
    /// The commit leaves out the uncommitted record at this offset, which would never be delivered again. Nothing was
    /// written.
    #[error(
        "nothing was committed: the commit would skip offset {0}, which was delivered but is not committed. Commit \
         the records in order, or pass them all to one commit"
    )]
    Skipped(Offset),
    /// The commit has results, but neither a record nor a new state, so a restarted program would write the results
    /// again. Nothing was written.
    #[error(
        "nothing was committed: the commit has results but no records. Pass the records that produced them"
    )]
    NoProgress,
    /// The results and the state are too large for one transaction. Nothing was written.
    #[error("the commit is too large: its results and state total {bytes} bytes; the limit is {limit}")]
    TooLarge {
        /// Total size of the results and the state in bytes.
        bytes: usize,
        /// The maximum size in bytes.
        limit: usize,
    },
    /// The results change their topic more than 1,023 times. Nothing was written.
    #[error("nothing was committed: {}", BatchPushError::TooManyBatches)]
    TooManyTopicChanges,
    /// The record at this offset was read from another topic than the group's. Nothing was written.
    #[error(
        "nothing was committed: the record at offset {0} is from another topic. Commit it with the consumer that has \
         returned it"
    )]
    ForeignRecord(Offset),
    /// The shutdown future of [`ConsumerBuilder::run_until`](crate::ConsumerBuilder::run_until) has completed, so the
    /// member delivers no more records. It can still commit.
    #[error("the consumer is shutting down")]
    ShuttingDown,
    /// A result record exceeds one of the limits for records. Nothing was written.
    #[error("a result record of the consumer group exceeds a record limit, so nothing was committed")]
    Record(#[from] BatchPushError),
}

impl From<DecodeError> for ConsumerError {
    fn from(error: DecodeError) -> Self {
        KvError::from(error).into()
    }
}

impl From<LockError> for ConsumerError {
    fn from(error: LockError) -> Self {
        match error {
            // A group's lock is named after the group.
            LockError::InvalidName => Self::InvalidName,
            error => Self::Lock(error),
        }
    }
}

/// Describes the unprocessed records of the first few groups.
fn describe_unprocessed(groups: &[UnprocessedRecords]) -> String {
    let named: Vec<_> = groups.iter().take(GROUPS_NAMED_MAX).map(ToString::to_string).collect();
    match groups.len() - named.len() {
        0 => named.join("; "),
        others => format!("{}; and {others} more", named.join("; ")),
    }
}

impl ConsumerError {
    /// Returns whether the cluster was unreachable, or this member missed its keep-alives and lost its lock. The group
    /// itself is intact: join it again.
    #[must_use]
    #[doc(hidden)]
    pub fn is_outage(&self) -> bool {
        match self {
            Self::Lock(error) => error.is_outage(),
            Self::Call(error) => error.is_outage(),
            Self::Kv(error) => error.is_outage(),
            // The next holder of the lock has fenced or opened the group's producer.
            Self::Open(OpenProducerError::Fenced(_)) => true,
            Self::Open(error) => KvError::from(error.clone()).is_outage(),
            Self::Write(error) => KvError::from(error.clone()).is_outage(),
            _ => false,
        }
    }

    /// Returns whether the results or the state of a commit exceed a limit. Nothing was written, and the member can
    /// continue with a smaller commit.
    #[must_use]
    pub fn exceeds_commit_limit(&self) -> bool {
        matches!(self, Self::TooLarge { .. } | Self::TooManyTopicChanges | Self::Record(_))
    }

    /// Converts the error of a write by the group's producer.
    pub(super) fn from_write(error: AppendError) -> Self {
        match error {
            // Another client has joined the group, or has deleted the group and its producer.
            AppendError::Fenced(_) | AppendError::Rejected(Rejection::SessionExpired) => Self::Superseded,
            other => other.into(),
        }
    }

    /// Returns the error for a group that has [missed](crate::Groups::count_trimmed_unprocessed) `records` records.
    pub(crate) fn from_trimmed_records(lag: &GroupLag, records: u64) -> Self {
        let group = lag.group.parent_or_own_name().to_owned();
        Self::Trimmed {
            group,
            records,
            is_counted: lag.is_exact,
            offsets: lag.first_unprocessed..lag.removed_end,
        }
    }
}
