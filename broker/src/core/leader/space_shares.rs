//! The share of each principal in the leader's disk and checkpoints. `sequor_state::cluster::shared_limits` has the
//! rule, and checks it for the tables of the state machine.
//!
//! The state machine counts the records of each principal. Its keys are those that it may write, as for the quota
//! `limit keys`. Counting them on each write would slow down all writes, so the leader estimates their size, and only
//! once half of a limit is in use. Old values stay on disk until they are compacted, so the leader also counts what
//! each principal has written since the oldest revision. A new leader starts that count at zero.

use std::collections::{BTreeMap, VecDeque};

use sequor_protocol::{Rejection, ResourceUsage, Revision};
use sequor_state::{
    cluster::{
        authorization::Principal,
        shared_limits::{ResourceGrowth, check_share},
    },
    keys::kv::KeySizeEstimate,
    state_machine::{EvaluationResult, StateMachine},
};

use super::LeaderContext;
use crate::core::{replica::adds_retained_data, time::MonotonicTime};

/// For how many microseconds the leader reuses an estimate.
const ESTIMATE_TTL_US: u64 = 1_000_000;
/// A limit divided by this is a small part of it. An estimate is renewed once its principal has written that much, and
/// a principal that holds less can always make small updates.
const SMALL_PART_DIVISOR: u64 = 64;
/// The leader counts the history of a principal's keys in steps of this many bytes.
const HISTORY_STEP_BYTES: u64 = 1 << 20;

/// The size of this broker's checkpoints.
#[derive(Clone, Debug)]
pub(in crate::core) struct CheckpointSize {
    /// The size of the newest checkpoint, and its limit.
    pub usage: ResourceUsage,
    /// An upper estimate of the bytes that the later entries add to it.
    pub growth_bytes: u64,
}

/// What the leader knows about the keys of each principal.
#[derive(Debug, Default)]
pub(super) struct SpaceShares {
    by_client: BTreeMap<String, KeyUsage>,
}

#[derive(Debug, Default)]
struct KeyUsage {
    estimate: KeySizeEstimate,
    estimate_expires_at: MonotonicTime,
    /// The bytes that the principal has written since the estimate.
    unestimated_bytes: u64,
    /// The bytes that it has written up to each of these revisions, and after the previous one.
    history: VecDeque<(Revision, u64)>,
    /// The sum of `history`.
    history_bytes: u64,
}

impl SpaceShares {
    /// Checks that a request keeps its principal within its shares, and counts the keys that it writes.
    pub(super) fn check(
        &mut self,
        context: &LeaderContext<'_>,
        state: &StateMachine,
        principal: &Principal,
        evaluation: &EvaluationResult,
        growth: &ResourceGrowth,
    ) -> Result<(), Rejection> {
        let added_bytes = growth.record_bytes + growth.key_value_bytes;
        let stores_data = added_bytes > 0 || growth.extends_checkpoint;
        if !stores_data && !growth.extends_producer || !state.has_share(principal) {
            return Ok(());
        }

        let client = principal.name();
        let disk = context.replica.volume.usage().filter(|_| added_bytes > 0);
        let checkpoint =
            context.checkpoint_size.filter(|it| it.usage.count + it.growth_bytes > it.usage.limit / 2);
        let checkpoint = checkpoint.map(|it| &it.usage);
        let keys = match self.by_client.get_mut(client) {
            Some(keys) => keys,
            None => self.by_client.entry(client.to_owned()).or_default(),
        };
        keys.remove_compacted(state.kv().oldest_revision());
        let half_used = disk.iter().filter(|disk| disk.count > disk.limit / 2).chain(checkpoint);
        let estimate = match half_used.map(|usage| usage.limit).min().filter(|_| stores_data) {
            Some(limit) => keys.current_estimate(context.now, state, client, limit),
            None => KeySizeEstimate::default(),
        };

        // As on a full disk, locks and small updates continue, unless they are what takes the space.
        let is_large = adds_retained_data(evaluation);
        if let Some(disk) = disk {
            let record_bytes = if is_large { state.record_bytes_of(client) } else { 0 };
            let held = record_bytes + estimate.value_bytes.max(keys.history_bytes);
            if is_large || held > disk.limit / SMALL_PART_DIVISOR {
                check_share(client, held, added_bytes, &disk)?;
            }
        }
        if let Some(checkpoint) = checkpoint {
            let held = state.checkpoint_bytes_of(client) + estimate.checkpoint_bytes;
            if is_large || growth.extends_checkpoint || held > checkpoint.limit / SMALL_PART_DIVISOR {
                check_share(client, held, 0, checkpoint)?;
            }
        }
        keys.record_write(state.kv().revision().plus(1), growth.key_value_bytes);
        Ok(())
    }
}

impl KeyUsage {
    fn record_write(&mut self, revision: Revision, bytes: u64) {
        self.unestimated_bytes += bytes;
        self.history_bytes += bytes;
        match self.history.back_mut() {
            _ if bytes == 0 => {}
            Some(newest) if newest.1 < HISTORY_STEP_BYTES => *newest = (revision, newest.1 + bytes),
            _ => self.history.push_back((revision, bytes)),
        }
    }

    fn remove_compacted(&mut self, oldest: Revision) {
        while let Some(&(_, bytes)) = self.history.front().filter(|(revision, _)| *revision <= oldest) {
            self.history.pop_front();
            self.history_bytes -= bytes;
        }
    }

    /// Returns the size of the principal's current keys, precisely enough for a limit of `limit` bytes.
    fn current_estimate(
        &mut self,
        now: MonotonicTime,
        state: &StateMachine,
        client: &str,
        limit: u64,
    ) -> KeySizeEstimate {
        if now >= self.estimate_expires_at || self.unestimated_bytes >= limit / SMALL_PART_DIVISOR {
            self.estimate = state.kv().estimate_writable_keys(client);
            self.estimate_expires_at = now + ESTIMATE_TTL_US;
            self.unestimated_bytes = 0;
        }
        self.estimate
    }
}
