//! A model of the cluster: leases, and the lock of each job.

use std::{collections::BTreeMap, time::Duration};

use crate::TimeSinceBoot;

pub(super) const JOBS: usize = 3;
pub(super) const STEP: Duration = Duration::from_millis(25);

#[derive(Default)]
pub(super) struct ClusterModel {
    pub(super) ttl: Duration,
    /// Whether this simulation run has no faults.
    pub(super) has_no_faults: bool,
    pub(super) down_until: TimeSinceBoot,
    /// Log time, which stops while the cluster is down.
    log_time: TimeSinceBoot,
    /// The expiry of each lease, in log time.
    leases: BTreeMap<u64, TimeSinceBoot>,
    last_lease_id: u64,
    pub(super) locks: [Option<u64>; JOBS],
    /// For each job, how long it has waited although a machine could have started it.
    pub(super) wait_times: [Duration; JOBS],
}

impl ClusterModel {
    pub(super) fn new(ttl: Duration, is_fault_free: bool) -> Self {
        Self { ttl, has_no_faults: is_fault_free, ..Self::default() }
    }

    pub(super) fn grant(&mut self) -> u64 {
        self.last_lease_id += 1;
        self.leases.insert(self.last_lease_id, self.log_time + self.ttl);
        self.last_lease_id
    }

    /// Renews a lease. Returns `false` if it has already ended.
    pub(super) fn renew(&mut self, lease: u64) -> bool {
        self.leases.get_mut(&lease).map(|end| *end = self.log_time + self.ttl).is_some()
    }

    pub(super) fn revoke(&mut self, lease: u64) {
        self.leases.remove(&lease);
        (0..JOBS).for_each(|job| self.unlock(job, lease));
    }

    /// Returns the unlocked job that has waited longest, provided that `lease` is valid.
    pub(super) fn free_job(&self, lease: u64) -> Option<usize> {
        let free = (0..JOBS).filter(|job| self.locks[*job].is_none() && self.leases.contains_key(&lease));
        free.max_by_key(|job| self.wait_times[*job])
    }

    pub(super) fn claim(&mut self, job: usize, lease: u64) {
        (self.locks[job], self.wait_times[job]) = (Some(lease), Duration::ZERO);
    }

    pub(super) fn unlock(&mut self, job: usize, lease: u64) {
        self.locks[job].take_if(|holder| *holder == lease);
    }

    pub(super) fn step(&mut self, now: TimeSinceBoot) {
        if now >= self.down_until {
            self.log_time += STEP;
        }
        while let Some((lease, _)) = self.leases.iter().find(|(_, end)| self.log_time >= **end) {
            self.revoke(*lease);
        }
    }
}
