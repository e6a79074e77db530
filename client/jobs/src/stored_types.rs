//! The types that this crate stores in reserved keys. `stored-values.md` specifies them.

use bytes::Bytes;
use sequor_client::{
    KeyRange, KeyValue, Op,
    stored::{DecodeError, ReservedKey, StoredType, StoredValue},
};
use serde::{Deserialize, Serialize};

#[cfg(feature = "cron")]
use crate::cron;
use crate::{chunked_value::ValuePart, job, once, reboot_lock, task::TaskRecord};

/// Every kind of key of this crate that has a value, with the type of that value.
pub const STORED_TYPES: &[StoredType] = &[
    StoredType::new::<TaskRecord>(once::keys::TASKS.record_kind),
    StoredType::new::<ValuePart>(once::keys::TASKS.result_kind),
    StoredType::new::<TaskRecord>(once::keys::OPEN_TASK),
    StoredType::new::<Timestamp>(once::keys::EXPIRY),
    StoredType::new::<TaskRecord>(job::keys::TASKS.record_kind),
    StoredType::new::<ValuePart>(job::keys::TASKS.result_kind),
    StoredType::new::<TaskRecord>(job::keys::HISTORY),
    StoredType::new::<job::JobRunRecord>(job::keys::RUN),
    StoredType::new::<reboot_lock::RebootSlot>(reboot_lock::SLOT),
    #[cfg(feature = "cron")]
    StoredType::new::<TaskRecord>(cron::keys::TASKS.record_kind),
    #[cfg(feature = "cron")]
    StoredType::new::<ValuePart>(cron::keys::TASKS.result_kind),
    #[cfg(feature = "cron")]
    StoredType::new::<cron::Schedule>(cron::keys::DEFINITION),
    #[cfg(feature = "cron")]
    StoredType::new::<Timestamp>(cron::keys::NEXT_FIRE_TIME),
    #[cfg(feature = "cron")]
    StoredType::new::<cron::PendingRunRecord>(cron::keys::PENDING_RUN),
    #[cfg(feature = "cron")]
    StoredType::new::<cron::RejectionRecord>(cron::keys::REJECTION),
    #[cfg(feature = "cron")]
    StoredType::new::<cron::HistoryRecord>(cron::keys::HISTORY),
    #[cfg(feature = "cron")]
    StoredType::new::<Timestamp>(cron::keys::LAST_SUCCESS),
];

/// A time in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Timestamp(pub(crate) i64);

impl StoredValue for Timestamp {
    const FORMAT: u8 = 1;
}

/// Returns the name and the suffix of a reserved key. All suffixes of this crate are text.
pub(crate) fn parse_name_and_suffix(item: &KeyValue) -> Result<(&str, &str), DecodeError> {
    let parts =
        ReservedKey::parse(&item.key).and_then(|key| Some((key.name, str::from_utf8(key.suffix).ok()?)));
    parts.ok_or_else(|| DecodeError::malformed(&item.key))
}

/// Returns the operation that stores a value, or that deletes the key if there is none.
pub(crate) fn put_or_delete_op(key: Bytes, value: Option<&impl StoredValue>) -> Op {
    match value {
        Some(value) => Op::put(key, value.encode()),
        None => Op::delete(KeyRange::One(key)),
    }
}

#[cfg(all(test, feature = "cron"))]
mod tests {
    use std::time::Duration;

    use sequor_client::{protocol::ClusterId, stored::GoldenSamples};

    use super::*;
    use crate::{
        HostIdentity, JobRunState, PauseReason, RebootSlot, Schedule, SkipReason,
        task::{StoredResult, StoredState},
    };

    const AT_MS: i64 = 1_798_761_600_000;

    #[test]
    fn stored_values_match_their_golden_samples() {
        let worker = || "host-1".to_owned();
        let reason = || "timed out".to_owned();
        let mut samples = GoldenSamples::default()
            .with(&Timestamp(AT_MS))
            .with(&ValuePart::Inline("all".into()))
            .with(&ValuePart::Chunked(7))
            .with(&ValuePart::Chunk("part".into()))
            .with(&RebootSlot {
                host: HostIdentity { name: worker(), id: "id".into() },
                since_ms: AT_MS,
                slots: 2,
            })
            .with(&cron::PendingRunRecord {
                next_ms: AT_MS,
                last_claim: Some(cron::RunClaim {
                    worker: worker(),
                    cluster: ClusterId::default(),
                    recovery_digest: 7,
                }),
            })
            .with(&cron::RejectionRecord { since_ms: AT_MS, at_capacity: true })
            .with(&cron::HistoryRecord::Started);

        for state in [
            StoredState::Running,
            StoredState::Unknown(reason()),
            StoredState::Failed(reason()),
            StoredState::Reset(worker()),
            StoredState::Done(StoredResult::Absent),
            StoredState::Done(StoredResult::Sized(3)),
            StoredState::Done(StoredResult::Discarded),
        ] {
            samples = samples.with(&TaskRecord {
                state,
                at_ms: AT_MS,
                work: "pay".into(),
                fingerprint: 5,
                worker: worker(),
                token: 6,
                attempts: 2,
                duration: Some(Duration::from_millis(1500)),
                retention: Some(Duration::from_secs(60)),
                expire_after: None,
            });
        }
        for state in [
            JobRunState::InProgress { step: "pay".into() },
            JobRunState::Failed { step: "pay".into(), reason: reason() },
            JobRunState::Complete { steps: vec!["pay".into()], content: 9, is_purged: true },
        ] {
            samples = samples.with(&job::JobRunRecord { at_ms: AT_MS, state, worker: worker() });
        }
        for reason in [
            SkipReason::Overlapped,
            SkipReason::Late,
            SkipReason::Paused,
            SkipReason::Cancelled,
            SkipReason::Expired { rejected_by: vec![worker()] },
            SkipReason::Unclaimed { full: vec![worker()] },
        ] {
            samples = samples.with(&cron::HistoryRecord::Skipped(reason));
        }
        for retry_on in ["any", "6,7"] {
            let mut schedule = Schedule::new("30 2 * * *", ["report", "--daily"]);
            schedule.retry.check = vec!["is-sent".into()];
            schedule.retry.retry_on = retry_on.parse().ok();
            schedule.timeout = Some(Duration::from_secs(90));
            schedule.pause = Some(PauseReason::Manual);
            samples = samples.with(&schedule);
        }

        samples.assert_matches_file(
            STORED_TYPES,
            concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/stored-values.txt"),
        );
    }
}
