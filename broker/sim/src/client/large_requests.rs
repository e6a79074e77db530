//! Large requests: thousands of keys in one transaction, a range delete of all of them, a read at an old revision, and
//! large values.
//!
//! The keys of large requests are not recorded in the key-value history, but `response_checker.rs` checks every
//! response about them against the log.

use sequor_broker::core::time::MonotonicTime;
use sequor_client::core::TargetBroker;
use sequor_protocol::{KeyRange, Op, RangeQuery, RangeRequest, Revision};

use super::{
    super::random::{chance_per_mille, random_in_range},
    SimClient, TIMEOUT_US,
};

/// Share of the transactions and reads, per mille, that are large.
const LARGE_PER_MILLE: u64 = 25;
/// The prefix of the keys that large requests use.
const PREFIX: &str = "much/";
/// Number of keys that one transaction writes.
const PUTS: (u64, u64) = (1, 4_000);
/// Maximum number of keys under `PREFIX`.
const KEYS: u64 = 10_000;
/// Size of a large value, in bytes.
const VALUE_BYTES: (u64, u64) = (1, 500_000);

impl SimClient {
    /// Returns extra ops that make a transaction large. Usually returns none.
    pub(super) fn txn_padding_ops(&mut self) -> Vec<Op> {
        if !self.wants_large_request() {
            return Vec::new();
        }
        match random_in_range(&mut self.random, (0, 9)) {
            0..=5 => {
                let first = random_in_range(&mut self.random, (0, KEYS));
                let keys =
                    (first..first + random_in_range(&mut self.random, PUTS)).map(|number| number % KEYS);
                keys.map(|number| Op::put(format!("{PREFIX}{number:04}"), "x")).collect()
            }
            6 | 7 => {
                let bytes = random_in_range(&mut self.random, VALUE_BYTES);
                vec![Op::put(format!("{PREFIX}large"), vec![b'x'; bytes as usize])]
            }
            8 => vec![Op::delete(KeyRange::prefix(format!("{PREFIX}1")))],
            _ => vec![Op::delete(KeyRange::prefix(PREFIX))],
        }
    }

    /// Sometimes reads all keys under `PREFIX`, at the current or an earlier revision.
    pub(super) fn maybe_send_large_read(&mut self, now: MonotonicTime) {
        if !self.wants_large_request() {
            return;
        }

        let at = chance_per_mille(&mut self.random, 500)
            .then(|| self.kv_workload.random_recent_revision(&mut self.random));
        let query = RangeQuery { at: at.map(Revision), ..RangeQuery::new(KeyRange::prefix(PREFIX)) };
        let query = if chance_per_mille(&mut self.random, 300) { query.with_count() } else { query };
        let deadline = self.random_deadline(now, TIMEOUT_US);
        self.core.call_to(
            self.local_time(now),
            TargetBroker::Leader,
            RangeRequest { query, history: false },
            deadline,
        );
    }

    fn wants_large_request(&mut self) -> bool {
        self.sends_large_requests
            && !self.has_fault_phase_ended
            && chance_per_mille(&mut self.random, LARGE_PER_MILLE)
    }
}
