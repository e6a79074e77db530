//! The cluster: leases, and the lock of each job.

use std::{collections::BTreeMap, time::Duration};

use crate::Time;

pub(super) const JOBS: usize = 3;
pub(super) const STEP: Duration = Duration::from_millis(25);

#[derive(Default)]
pub(super) struct Cluster {
    pub(super) ttl: Duration,
    /// Whether this run has no faults.
    pub(super) is_calm: bool,
    pub(super) down_until: Time,
    /// It stands still while the cluster is down.
    log_time: Time,
    /// When each one ends.
    leases: BTreeMap<u64, Time>,
    granted: u64,
    pub(super) locks: [Option<u64>; JOBS],
    /// For how long each job could have begun, and has not.
    pub(super) waited: [Duration; JOBS],
}

impl Cluster {
    pub(super) fn new(ttl: Duration, is_calm: bool) -> Self {
        Self { ttl, is_calm, ..Self::default() }
    }

    pub(super) fn grant(&mut self) -> u64 {
        self.granted += 1;
        self.leases.insert(self.granted, self.log_time + self.ttl);
        self.granted
    }

    /// False if it has ended.
    pub(super) fn renew(&mut self, lease: u64) -> bool {
        self.leases.get_mut(&lease).map(|end| *end = self.log_time + self.ttl).is_some()
    }

    pub(super) fn revoke(&mut self, lease: u64) {
        self.leases.remove(&lease);
        (0..JOBS).for_each(|job| self.end(job, lease));
    }

    /// The job that has waited for the longest time, if this lease lives.
    pub(super) fn free_job(&self, lease: u64) -> Option<usize> {
        let free = (0..JOBS).filter(|job| self.locks[*job].is_none() && self.leases.contains_key(&lease));
        free.max_by_key(|job| self.waited[*job])
    }

    pub(super) fn claim(&mut self, job: usize, lease: u64) {
        (self.locks[job], self.waited[job]) = (Some(lease), Duration::ZERO);
    }

    pub(super) fn end(&mut self, job: usize, lease: u64) {
        self.locks[job].take_if(|holder| *holder == lease);
    }

    pub(super) fn step(&mut self, now: Time) {
        if now >= self.down_until {
            self.log_time += STEP;
        }
        while let Some((lease, _)) = self.leases.iter().find(|(_, end)| self.log_time >= **end) {
            self.revoke(*lease);
        }
    }
}
