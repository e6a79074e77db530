//! What a group member does when its tail reports removed records.
//!
//! The tail of a group of several topics also fails for records that the group does not need, such as its own output.
//! The member then verifies that nothing is missing, and opens a tail that skips those removals. The stored group skips
//! a removal only if the member has reported a loss for it: the others may still concern uncommitted records.

use std::task::{Context, Poll, ready};

use futures_util::FutureExt as _;
use tokio::task::JoinHandle;

use crate::{
    client::Client,
    error::TailError,
    groups::{error::ConsumerError, member_tail::MemberTail, shared_reads::SharedReads},
    protocol::{ConsumerGroupState, GroupLag, Offset, RemovalId},
    records::tail_record::TailRecord,
    warning::warn_visibly,
};

/// The `tracing` target of the warnings about skipped records.
pub(crate) const TRIMMED_TARGET: &str = "sequor_client::trimmed";

/// Whether a member may continue without records that were trimmed before it had received them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TrimPolicy {
    /// The member fails.
    Fail,
    /// The group starts at the first record, which moves on a topic at its retention limit. Until its first delivery,
    /// the member skips trimmed records that existed when it joined.
    FindFirstRecord { end_at_join: Offset },
    /// The member always skips them.
    Skip,
}

impl TrimPolicy {
    fn may_skip_to(self, removed_end: Offset) -> bool {
        match self {
            Self::Fail => false,
            Self::FindFirstRecord { end_at_join } => removed_end <= end_at_join,
            Self::Skip => true,
        }
    }

    /// Returns the number of removed records that the group skips, and logs them.
    ///
    /// # Errors
    ///
    /// Returns [`ConsumerError::Trimmed`] if the group has missed records, and may not skip them.
    pub(crate) async fn skip_or_fail(self, client: &Client, lag: &GroupLag) -> Result<u64, ConsumerError> {
        if !lag.may_have_missed_records() {
            return Ok(0);
        }
        if !self.may_skip_to(lag.removed_end) {
            return match client.groups().count_trimmed_unprocessed(std::slice::from_ref(lag)).await?[0] {
                0 => Ok(0),
                missed => Err(ConsumerError::from_trimmed_records(lag, missed)),
            };
        }

        // An exact count for a filter needs a scan of the backlog, during which more records would be trimmed.
        let missed = lag.missed_records_max();
        let estimate = GroupLag { is_exact: lag.group.reads_every_offset(), ..lag.clone() };
        warn_visibly!(
            target: TRIMMED_TARGET,
            "consumer group {} continues at offset {}: {}",
            lag.group.name,
            lag.first_remaining(),
            ConsumerError::from_trimmed_records(&estimate, missed)
        );
        Ok(missed)
    }
}

/// The tail of a group member. It continues after a trim if the [`TrimPolicy`] allows it.
#[derive(Debug)]
pub(crate) struct GroupTail {
    client: Client,
    tail: MemberTail,
    policy: TrimPolicy,
    /// Replaces the tail after the log was trimmed past its position. Runs as a tokio task, so that reads stay cancel
    /// safe.
    resume_task: Option<JoinHandle<Result<ResumedTail, ConsumerError>>>,
    missed_records: u64,
    resumed_at: Offset,
    last_skipped_removal: RemovalId,
    error: Option<ConsumerError>,
}

impl GroupTail {
    pub(super) fn new(client: Client, tail: MemberTail, policy: TrimPolicy, missed_records: u64) -> Self {
        Self {
            client,
            tail,
            policy,
            resume_task: None,
            missed_records,
            resumed_at: Offset(0),
            last_skipped_removal: RemovalId::NONE,
            error: None,
        }
    }

    /// Polls for the next record before `end`. The member holds `uncommitted` records of `group`.
    pub(super) fn poll_next_before(
        &mut self,
        context: &mut Context<'_>,
        end: Offset,
        group: &ConsumerGroupState,
        uncommitted: usize,
    ) -> Poll<Result<Option<TailRecord>, ConsumerError>> {
        loop {
            if let Some(resume_task) = &mut self.resume_task {
                match ready!(resume_task.poll_unpin(context)).unwrap_or(Err(TailError::Closed.into())) {
                    Ok(resumed) => {
                        self.resumed_at = resumed.tail.position();
                        if resumed.missed_records > 0 && group.filter.topic.is_none() {
                            self.last_skipped_removal = resumed.tail.filter().last_skipped_removal;
                        }
                        self.tail = resumed.tail;
                        self.missed_records += resumed.missed_records;
                    }
                    Err(error) => self.fail(error),
                }
                self.resume_task = None;
            }

            if let Some(error) = &self.error {
                return Poll::Ready(Err(error.clone()));
            }

            match ready!(self.tail.poll_next_before(context, end)) {
                Ok(next) => return Poll::Ready(Ok(next)),
                Err(error) if error.is_trimmed() => {
                    let seen = group.processed.earlier + group.processed.later + uncommitted as u64;
                    let resume = resume_after_trim(
                        self.client.clone(),
                        self.tail.shared_reads().cloned(),
                        group.clone(),
                        self.policy,
                        self.position(),
                        seen,
                    );
                    self.resume_task = Some(self.client.config().spawn(resume));
                }
                Err(error) => self.fail(error.into()),
            }
        }
    }

    /// Ends the tail. Every read returns this error until the next rewind.
    fn fail(&mut self, error: ConsumerError) {
        self.error = Some(error);
    }

    /// Starts again at the group's position.
    pub(super) async fn rewind(
        &mut self,
        group: &ConsumerGroupState,
        first_uncommitted: Option<Offset>,
    ) -> Result<(), ConsumerError> {
        // The records before `resumed_at` are already reported as missed, unless the member has received them.
        self.resumed_at = first_uncommitted.map_or(self.resumed_at, |first| first.min(self.resumed_at));
        let from = group.position.max(self.resumed_at);
        let filter = group.tail_filter(self.last_skipped_removal);
        self.tail = MemberTail::open(&self.client, self.tail.shared_reads(), from, filter).await?;
        self.resume_task = None;
        self.error = None;
        Ok(())
    }

    /// Ends [`TrimPolicy::FindFirstRecord`].
    pub(super) fn record_delivery(&mut self) {
        if !self.skips_trimmed() {
            self.policy = TrimPolicy::Fail;
        }
    }

    pub(super) fn skips_trimmed(&self) -> bool {
        self.policy == TrimPolicy::Skip
    }

    /// Counts and logs a failed record that was trimmed before it could be stored as a dead letter.
    pub(super) fn record_missed_dead_letter(&mut self, group: &str, offset: Offset) {
        self.missed_records += 1;
        warn_visibly!(
            target: TRIMMED_TARGET,
            "consumer group {group} has no dead letter for offset {offset}: it is trimmed"
        );
    }

    pub(super) fn missed_records(&self) -> u64 {
        self.missed_records
    }

    /// Returns the offset at which the member has last continued after a trim.
    pub(super) fn resumed_at(&self) -> Offset {
        self.resumed_at
    }

    /// Returns the newest removal for which a member of a group of several topics has skipped records.
    pub(super) fn last_skipped_removal(&self) -> RemovalId {
        self.last_skipped_removal
    }

    pub(super) fn position(&self) -> Offset {
        self.tail.position()
    }
}

/// The tail that replaces a trimmed one.
#[derive(Debug)]
struct ResumedTail {
    tail: MemberTail,
    missed_records: u64,
}

/// Opens a new tail after a trim has passed the old tail's offset `read`. `seen` counts the group's committed records
/// plus this member's uncommitted ones.
async fn resume_after_trim(
    client: Client,
    shared_reads: Option<SharedReads>,
    group: ConsumerGroupState,
    policy: TrimPolicy,
    read: Offset,
    seen: u64,
) -> Result<ResumedTail, ConsumerError> {
    let mut lag = client.groups().lag(&group).await?;
    let passed = lag.group.processed.earlier + lag.group.processed.later;
    lag.records = (lag.records + passed).saturating_sub(seen);
    lag.first_unprocessed = lag.first_unprocessed.max(read);

    // The tail reads ahead during the check, so the member advances even if each check outlasts the next removal.
    let filter = group.tail_filter(lag.last_removal);
    let tail = MemberTail::open(&client, shared_reads.as_ref(), lag.first_remaining(), filter).await?;
    let missed_records = policy.skip_or_fail(&client, &lag).await?;
    Ok(ResumedTail { tail, missed_records })
}
