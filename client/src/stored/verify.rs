//! Finds the stored values that cannot be decoded.

use futures_util::future::try_join_all;

use super::{DecodeError, StoredType, health, kinds, locks};
use crate::{
    Kv, KvError, RangeQuery,
    protocol::stored::{AuditEntry, LastBackup, RecoveryState, VALIDATED_TYPES},
};

/// The types that the brokers and this library store.
pub const STORED_TYPES: &[StoredType] = &{
    let mut all = [VALIDATED_TYPES[0]; VALIDATED_TYPES.len() + OTHER_TYPES.len()];
    let (validated, others) = all.split_at_mut(VALIDATED_TYPES.len());
    validated.copy_from_slice(VALIDATED_TYPES);
    others.copy_from_slice(OTHER_TYPES);
    all
};

/// The types that the leader does not validate.
const OTHER_TYPES: &[StoredType] = &[
    StoredType::new::<AuditEntry>(kinds::AUDIT_ENTRY),
    StoredType::new::<AuditEntry>(kinds::CLIENT_AUDIT_ENTRY),
    StoredType::new::<locks::RejectedWriteReport>(locks::REJECTED_WRITE),
    StoredType::new::<RecoveryState>(kinds::RECOVERY_STATE),
    StoredType::new::<LastBackup>(kinds::LAST_BACKUP),
    StoredType::new::<health::HealthReport>(health::REPORT),
    StoredType::new::<health::CertificateReport>(health::CERTIFICATES),
];

/// Returns the first key of each type whose value cannot be decoded.
///
/// With a `limit`, reads at most that many keys of each type, and at most one response of 1 MiB. Otherwise reads all.
///
/// # Errors
///
/// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed.
pub async fn find_undecodable_values(
    kv: &Kv,
    types: &[StoredType],
    limit: Option<u32>,
) -> Result<Vec<DecodeError>, KvError> {
    let scans = types.iter().map(|stored_type| first_undecodable_value(kv, stored_type, limit));
    Ok(try_join_all(scans).await?.into_iter().flatten().collect())
}

async fn first_undecodable_value(
    kv: &Kv,
    stored_type: &StoredType,
    limit: Option<u32>,
) -> Result<Option<DecodeError>, KvError> {
    let mut unread = Some(stored_type.kind.all_keys());
    while let Some(keys) = unread {
        let page = kv.range(RangeQuery::new(keys).limit(limit.unwrap_or(0))).await?.page;
        if let Err(error) = page.items.iter().try_for_each(|item| stored_type.check_decodable(item)) {
            return Ok(Some(error));
        }
        unread = page.rest.filter(|_| limit.is_none());
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use super::*;
    use crate::{
        protocol::{
            FenceScope, HashPartition, LeaseId, Offset, ProcessedRecordCounts, RecordFilter, Revision, Token,
            stored::{ConsumerGroupState, IdSequenceDefinition, InitialBacklogCount},
        },
        stored::{Counter, GoldenSamples, groups, ids},
    };

    fn sample_group() -> ConsumerGroupState {
        let partition = HashPartition { number: 1, of: NonZeroU32::new(4).unwrap() };
        ConsumerGroupState {
            name: "billing/1".into(),
            position: Offset(300),
            filter: RecordFilter {
                producer: Some("shop".into()),
                keys: Some("eu/".into()),
                partition: Some(partition),
                ..RecordFilter::topic("orders")
            },
            last_skipped_removal: crate::RemovalId(7),
            is_reset: true,
            starts_at_first: false,
            processed: ProcessedRecordCounts { earlier: 5, later: 6 },
            partitions: None,
            failures: 2,
            consecutive_dead_letters: 3,
            last_error: Some("timeout".into()),
            updated_ms: 1000,
        }
    }

    #[test]
    fn stored_values_match_their_golden_bytes() {
        let report =
            health::HealthReport { message: "the ledger is full".into(), advice: "archive it".into() };
        GoldenSamples::default()
            .with(&RecoveryState {
                known_until_ms: 1_800_000_000_000,
                are_ids_paused: false,
                skipped_ids: 1000,
                lost_commits_holder: None,
                tasks: crate::recovery::TaskRecovery::CheckFirst,
            })
            .with(&LastBackup { started_ms: 1_800_000_000_000, last_index: 9 })
            .with(&AuditEntry {
                at_ms: 1000,
                client: "ops".into(),
                change: "topic deleted".into(),
                target: "orders".into(),
                impersonator: Some("edge".into()),
            })
            .with(&locks::StoredLockEntry { is_held: true, value: "host-7".into() })
            .with(&locks::RejectedWriteReport {
                scope: FenceScope::Topic("orders".into()),
                needed: Token(9),
                at_ms: 1000,
            })
            .with(&Counter(4711))
            .with(&IdSequenceDefinition { max: 300, is_deleted: true })
            .with(&ids::StoredAllocation { first: 300, count: 7 })
            .with(&ids::StoredReservation { end: 300, lease: LeaseId(7) })
            .with(&sample_group())
            .with(&InitialBacklogCount {
                reset_revision: Revision(9),
                records: 20,
                first_unprocessed: Offset(300),
            })
            .with(&groups::ApplicationState("sum=7".into()))
            .with(&groups::StoredDeadLetter {
                reason: "exit code 1".into(),
                at_ms: 1000,
                producer: "shop".into(),
                topic: Some(("orders".into(), Offset(3), Offset(300))),
                batch: "start".into(),
                has_overflow: true,
            })
            .with(&groups::DeadLetterOverflow("rest".into()))
            .with(&report)
            .with(&health::CertificateReport(vec![health::ReportedCertificate {
                subject: "it".into(),
                expires: 300,
                advice: "renew".into(),
            }]))
            .assert_matches_file(
                STORED_TYPES,
                concat!(env!("CARGO_MANIFEST_DIR"), "/tests/stored-values.txt"),
            );
    }
}
