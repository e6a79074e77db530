//! What a group member does when the log or its topic is trimmed past the offset that it reads.

use crate::{
    client::Client,
    groups::error::ConsumerError,
    protocol::{ConsumerGroupState, GroupLag, Offset},
    records::tail::Tail,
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
    fn may_skip_to(self, first: Offset) -> bool {
        match self {
            Self::Fail => false,
            Self::FindFirstRecord { end_at_join } => first <= end_at_join,
            Self::Skip => true,
        }
    }

    /// Returns the number of records that the group skips to reach `lag.first`, and logs them.
    ///
    /// # Errors
    ///
    /// Returns [`ConsumerError::Trimmed`] if the group has missed records, and may not skip them.
    pub(crate) async fn skip_or_fail(self, client: &Client, lag: &GroupLag) -> Result<u64, ConsumerError> {
        if !lag.may_have_missed_records() {
            return Ok(0);
        }
        if !self.may_skip_to(lag.first) {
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
            lag.first,
            ConsumerError::from_trimmed_records(&estimate, missed)
        );
        Ok(missed)
    }
}

/// The tail that replaces a trimmed one.
#[derive(Debug)]
pub(crate) struct ResumedTail {
    pub(crate) tail: Tail,
    pub(crate) missed_records: u64,
}

/// Opens a new tail after a trim has passed the old tail's offset `read`. `seen` counts the group's committed records
/// plus this member's uncommitted ones.
pub(crate) async fn resume_after_trim(
    client: Client,
    group: ConsumerGroupState,
    policy: TrimPolicy,
    read: Offset,
    seen: u64,
) -> Result<ResumedTail, ConsumerError> {
    let mut lag = client.groups().lag(&group).await?;
    let passed = lag.group.processed.earlier + lag.group.processed.later;
    lag.records = (lag.records + passed).saturating_sub(seen);
    lag.first_unprocessed = lag.first_unprocessed.max(read);

    let missed_records = policy.skip_or_fail(&client, &lag).await?;
    Ok(ResumedTail { tail: client.tail_filtered(lag.first, group.filter).await?, missed_records })
}
