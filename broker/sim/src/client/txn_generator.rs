//! Plans a client's next key-value transaction: either random ops, or one of the library's coordination patterns.
//!
//! | pattern | what the client does |
//! |---|---|
//! | lock | acquires a lock with its own lease, and writes the fenced keys, sometimes after losing the lease |
//! | group | advances the committed offset, and appends a record as the result |
//! | ids | reserves the next range of ids |

use std::time::Duration;

use sequor_broker::core::time::MonotonicTime;
use sequor_client::core::{LocalProducerId, ProducerOptions};
use sequor_protocol::{FenceScope, Op, ProducerId, RevokeRequest};

use super::{
    super::random::{chance_per_mille, random_in_range},
    SimClient, TIMEOUT_US, TTL_US,
};
use crate::consistency_check::{FENCED_KEY, GROUP_OFFSET_KEY, IDS_KEY, KvHistoryRequest};

/// Share of the transactions, per mille, that follow the lock pattern.
const LOCKS_PER_MILLE: u64 = 200;
const GROUP_COMMITS_PER_MILLE: u64 = 80;
const IDS_PER_MILLE: u64 = 80;
/// Probability, per mille, that the lock holder lets its lease expire before it writes.
const LEASE_EXPIRES_PER_MILLE: u64 = 200;
const REVOKES_PER_MILLE: u64 = 150;
/// The range of increments of a counter.
const COUNTER_INCREMENT: (u64, u64) = (1, 100);
/// A key that is sometimes fenced.
pub(super) const SOMETIMES_FENCED_KEY: &str = "k/5";

/// The contents of a planned transaction.
#[derive(Debug)]
pub(super) struct TxnPlan {
    pub(super) request: KvHistoryRequest,
    /// The op that sets or removes a fence, if any.
    pub(super) fence_op: Option<Op>,
    /// Whether the transaction appends a record.
    pub(super) appends_record: bool,
}

/// The client's progress in acquiring the lock.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum LockState {
    #[default]
    NoLease,
    Leasing(LocalProducerId),
    Leased(LocalProducerId, ProducerId),
    /// The client has the lock, as far as it knows.
    Locked(LocalProducerId, ProducerId),
}

impl LockState {
    /// Returns the client's lease, which the library keeps alive.
    pub(super) fn lease_session(self) -> Option<LocalProducerId> {
        match self {
            Self::NoLease => None,
            Self::Leasing(key) | Self::Leased(key, _) | Self::Locked(key, _) => Some(key),
        }
    }
}

impl SimClient {
    /// Plans the next transaction of a session. `id` identifies the request in the history.
    pub(super) fn plan_txn(&mut self, now: MonotonicTime, id: u64, session: ProducerId) -> TxnPlan {
        let recipe =
            if self.has_fault_phase_ended { 1000 } else { random_in_range(&mut self.random, (0, 999)) };
        let counters_from = LOCKS_PER_MILLE + GROUP_COMMITS_PER_MILLE;
        if recipe < LOCKS_PER_MILLE {
            if let Some(plan) = self.plan_lock_txn(now, id) {
                return plan;
            }
        } else if recipe < counters_from + IDS_PER_MILLE {
            let appends_record = recipe < counters_from;
            let counter = if appends_record { GROUP_OFFSET_KEY } else { IDS_KEY };
            let by = random_in_range(&mut self.random, COUNTER_INCREMENT);
            let request =
                KvHistoryRequest::advance_counter(id, counter, by, &self.kv_workload.last_seen_values);
            return TxnPlan { request, fence_op: None, appends_record };
        }

        let mut request = KvHistoryRequest::random(id, &self.kv_workload.last_seen_values, |per_mille| {
            chance_per_mille(&mut self.random, per_mille)
        });
        // Keys written with this lease disappear when the session ends, and watchers see that.
        request.lease = chance_per_mille(&mut self.random, 150).then_some(session.0);

        // Sometimes fence one key. The brokers then reject other clients' writes to it. Once this session has ended,
        // they reject all writes to it.
        let scope = FenceScope::Prefix(SOMETIMES_FENCED_KEY.into());
        let fence_op = if request.lease.is_some() && chance_per_mille(&mut self.random, 300) {
            Some(Op::Fence { scope, lease: session.into() })
        } else {
            chance_per_mille(&mut self.random, 20).then_some(Op::Unfence(scope))
        };
        TxnPlan { request, fence_op, appends_record: chance_per_mille(&mut self.random, 200) }
    }

    /// Plans the next transaction of the lock pattern. Returns `None` while the client has no lease.
    fn plan_lock_txn(&mut self, now: MonotonicTime, id: u64) -> Option<TxnPlan> {
        let deadline = self.random_deadline(now, TIMEOUT_US);
        match self.kv_workload.lock_state {
            LockState::NoLease => {
                let ttl = Duration::from_micros(random_in_range(&mut self.random, TTL_US));
                let key = self.core.open_anonymous_producer(
                    self.local_time(now),
                    ttl,
                    ProducerOptions::default(),
                    deadline,
                );
                self.kv_workload.sessions.insert(key);
                self.kv_workload.lock_state = LockState::Leasing(key);
                None
            }
            LockState::Leasing(_) => None,
            LockState::Leased(_, lease) => {
                let fence_op =
                    Some(Op::Fence { scope: FenceScope::Prefix(FENCED_KEY.into()), lease: lease.into() });
                Some(TxnPlan {
                    request: KvHistoryRequest::acquire_lock(id, lease.0),
                    fence_op,
                    appends_record: false,
                })
            }
            LockState::Locked(key, lease) => {
                if chance_per_mille(&mut self.random, LEASE_EXPIRES_PER_MILLE) {
                    self.core.close_producer(key);
                } else if chance_per_mille(&mut self.random, REVOKES_PER_MILLE) {
                    self.core.call(self.local_time(now), RevokeRequest { session: lease }, deadline);
                }
                Some(TxnPlan {
                    request: KvHistoryRequest::fenced_write(id, lease.0),
                    fence_op: None,
                    appends_record: false,
                })
            }
        }
    }
}
