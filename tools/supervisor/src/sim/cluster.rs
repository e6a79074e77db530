//! A model of the cluster: leases, and the lock of each job.

use std::{collections::BTreeMap, time::Duration};

use crate::TimeSinceBoot;

pub(super) const JOBS: usize = 3;
pub(super) const STEP: Duration = Duration::from_millis(25);

#[derive(Default)]
pub(super) struct ClusterModel {
    pub(super) lease_ttl: Duration,
    /// Whether this simulation run has no faults.
    pub(super) is_fault_free: bool,
    pub(super) down_until: TimeSinceBoot,
    /// Log time, which stops while the cluster is down.
    log_time: TimeSinceBoot,
    /// The expiry of each lease, in log time.
    lease_expiries: BTreeMap<u64, TimeSinceBoot>,
    last_lease_id: u64,
    pub(super) holder_lease_by_job: [Option<u64>; JOBS],
    /// For each job, how long it has waited although a machine could have started it.
    pub(super) job_wait_times: [Duration; JOBS],
}

impl ClusterModel {
    pub(super) fn new(lease_ttl: Duration, is_fault_free: bool) -> Self {
        Self { lease_ttl, is_fault_free, ..Self::default() }
    }

    pub(super) fn grant_lease(&mut self) -> u64 {
        self.last_lease_id += 1;
        self.lease_expiries.insert(self.last_lease_id, self.log_time + self.lease_ttl);
        self.last_lease_id
    }

    /// Renews a lease. Returns `false` if it has already ended.
    pub(super) fn renew(&mut self, lease: u64) -> bool {
        self.lease_expiries.get_mut(&lease).map(|end| *end = self.log_time + self.lease_ttl).is_some()
    }

    pub(super) fn revoke(&mut self, lease: u64) {
        self.lease_expiries.remove(&lease);
        (0..JOBS).for_each(|job| self.unlock_job(job, lease));
    }

    /// Returns the unlocked job that has waited longest, provided that `lease` is valid.
    pub(super) fn next_unlocked_job(&self, lease: u64) -> Option<usize> {
        let free = (0..JOBS).filter(|job| {
            self.holder_lease_by_job[*job].is_none() && self.lease_expiries.contains_key(&lease)
        });
        free.max_by_key(|job| self.job_wait_times[*job])
    }

    pub(super) fn lock_job(&mut self, job: usize, lease: u64) {
        self.holder_lease_by_job[job] = Some(lease);
        self.job_wait_times[job] = Duration::ZERO;
    }

    pub(super) fn unlock_job(&mut self, job: usize, lease: u64) {
        self.holder_lease_by_job[job].take_if(|holder| *holder == lease);
    }

    pub(super) fn step(&mut self, now: TimeSinceBoot) {
        if now >= self.down_until {
            self.log_time += STEP;
        }
        while let Some((lease, _)) = self.lease_expiries.iter().find(|(_, end)| self.log_time >= **end) {
            self.revoke(*lease);
        }
    }
}
