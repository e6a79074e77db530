//! The notices with which workers explain why they do not claim a run.

use sequor_client::{
    Compare, KeyRange, KeyValue, KvError, Lease, Op, RangeQuery, Transaction, stored::StoredValue,
};
use serde::{Deserialize, Serialize};

use super::{
    Listing, ScheduleClient, ScheduledRun,
    keys::{REJECTION, parse_run_key, schedule_key_range},
};
use crate::stored_types::parse_name_and_suffix;

/// A record that a worker declined to claim a scheduled run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeclinedRunNotice {
    /// The schedule's name.
    pub schedule_name: String,
    /// The fire time of the run, as Unix time in milliseconds.
    pub fire_time_ms: i64,
    /// The worker that rejected the run.
    pub worker: String,
    /// `true` if the worker is at its concurrency limit, `false` if it is not allowed to execute the command.
    pub is_worker_at_capacity: bool,
    /// When the worker first rejected the run, as Unix time in milliseconds.
    pub first_declined_at_ms: i64,
}

/// The stored form of a [`DeclinedRunNotice`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct RejectionRecord {
    pub(crate) since_ms: i64,
    pub(crate) at_capacity: bool,
}

impl StoredValue for RejectionRecord {
    const FORMAT: u8 = 1;
}

impl ScheduleClient {
    /// Records that `worker` is not allowed to execute the run's command. The run expires unless another worker claims
    /// it.
    ///
    /// # Errors
    ///
    /// Returns [`KvError`] if the write fails or its outcome is unknown. The call is safe to retry.
    pub async fn decline_as_forbidden(
        &self,
        run: &ScheduledRun,
        worker: &str,
        now_ms: i64,
    ) -> Result<(), KvError> {
        self.record_declined_run(run, worker, now_ms, None).await
    }

    /// Records that `worker` has no capacity for the run. If no other worker claims the run, its outcome names this
    /// worker. The record is deleted when `lease` expires.
    ///
    /// # Errors
    ///
    /// Returns [`KvError`] if the write fails or its outcome is unknown. The call is safe to retry.
    pub async fn decline_at_capacity(
        &self,
        run: &ScheduledRun,
        worker: &str,
        lease: &Lease,
    ) -> Result<(), KvError> {
        self.record_declined_run(run, worker, self.client.wall_clock_ms(), Some(lease)).await
    }

    /// Records a worker's first rejection of a run. Only a worker that is at capacity passes its lease.
    async fn record_declined_run(
        &self,
        run: &ScheduledRun,
        worker: &str,
        since_ms: i64,
        lease: Option<&Lease>,
    ) -> Result<(), KvError> {
        let key = [&run.key(REJECTION)[..], b"\0", worker.as_bytes()].concat();
        let put = Op::put(key.clone(), RejectionRecord { since_ms, at_capacity: lease.is_some() }.encode());
        let put = lease.map(Lease::id).into_iter().fold(put, Op::with_lease);
        let txn = Transaction::new().when(Compare::absent(key)).when(run.unchanged_compare()).then(put);
        self.kv.transact(txn).await.map(drop)
    }

    /// Returns the workers' rejections of the pending runs of one schedule, or of all.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the cluster does not respond or rejects the read.
    pub async fn declined_runs(&self, name: Option<&str>) -> Result<Listing<DeclinedRunNotice>, KvError> {
        self.declined_runs_in(schedule_key_range(REJECTION, name)).await
    }

    pub(super) async fn declined_runs_in(
        &self,
        keys: KeyRange,
    ) -> Result<Listing<DeclinedRunNotice>, KvError> {
        let mut notices = Listing::default();
        for item in self.kv.all(RangeQuery::new(keys)).await?.page.items {
            notices.push(decode_notice(&item).map(Some))?;
        }
        Ok(notices)
    }
}

fn decode_notice(item: &KeyValue) -> Result<DeclinedRunNotice, KvError> {
    let (name, fire_time_ms) = parse_run_key(item)?;
    let worker = parse_name_and_suffix(item)?.1.split_once('\0').unwrap_or_default().1.to_owned();
    let RejectionRecord { since_ms, at_capacity } = RejectionRecord::decode(item)?;
    Ok(DeclinedRunNotice {
        schedule_name: name.to_owned(),
        fire_time_ms,
        worker,
        is_worker_at_capacity: at_capacity,
        first_declined_at_ms: since_ms,
    })
}
