//! What a simulated client does beside its staged transactions (`staging_workload.rs`): it trims the log, aborts
//! transactions as an operator, resolves sequence numbers, and changes consumer groups in its commits.

use sequor_broker::core::time::MonotonicTime;
use sequor_client::core::{ClientCoreEvent, Transaction};
use sequor_protocol::{
    Compare, CompareOp, ConsumerGroupState, KeyRange, ListGroupsRequest, ListTransactionsRequest, Offset, Op,
    Request, Response, StagedAction, TrimRequest,
    stored::{StoredValue as _, kinds},
};

use super::{SimClient, TIMEOUT_US, history_recorder::HistoryRecorder};
use crate::{
    checks::lag_model::group_filters,
    random::{chance_per_mille, pick, random_in_range},
};

/// The pauses between two requests are this many times as long as those between the steps of a transaction.
const PAUSE_FACTOR: u64 = 6;
/// A trim keeps up to this many of the records that the client has read, so it often splits a transaction.
const KEPT_RECORDS_MAX: u64 = 300;

impl SimClient {
    /// Sends the next request if it is due. Returns the time of the following one.
    pub(super) fn run_staging_admin(&mut self, now: MonotonicTime, step_pause_us_max: u64) -> MonotonicTime {
        if self.staging.next_admin_request_at <= now {
            let pause_us = random_in_range(&mut self.random, (0, PAUSE_FACTOR * step_pause_us_max));
            self.staging.next_admin_request_at = now + pause_us;
            let request: Request = match random_in_range(&mut self.random, (0, 19)) {
                0 => ListTransactionsRequest::first_page().into(),
                1..=3 if self.trims_log => {
                    let read = self.core.subscription_position(self.subscription).unwrap_or_default();
                    let kept = random_in_range(&mut self.random, (0, KEPT_RECORDS_MAX));
                    TrimRequest { before: Offset(read.0.saturating_sub(kept)), reclaim_now: true }.into()
                }
                _ => ListGroupsRequest { keys: kinds::GROUP_OFFSET.all_keys() }.into(),
            };
            let deadline = self.random_deadline(now, TIMEOUT_US);
            self.core.call(self.local_time(now), request, deadline);

            if chance_per_mille(&mut self.random, 300)
                && let Some(resolve) = self.staging.resolve_request(chance_per_mille(&mut self.random, 300))
            {
                self.core.call(self.local_time(now), resolve, deadline);
            }
        }
        self.staging.next_admin_request_at
    }

    /// Handles the response to a listing. Returns any other event to the caller.
    pub(super) fn handle_staging_admin_event(
        &mut self,
        now: MonotonicTime,
        event: ClientCoreEvent,
    ) -> Option<ClientCoreEvent> {
        match event {
            ClientCoreEvent::CallSucceeded { response: Response::ListGroups(page), .. } => {
                self.staging.listed_groups = page.lags;
            }
            ClientCoreEvent::CallSucceeded { response: Response::ListTransactions(page), .. }
                if !page.transactions.is_empty() && !self.has_fault_phase_ended =>
            {
                let listed = pick(&mut self.random, &page.transactions);
                let abort = Transaction::new()
                    .when(Compare::Staged(listed.owner.clone(), CompareOp::Equal, listed.id))
                    .then(Op::Staged(listed.owner.clone(), StagedAction::Fail));
                let deadline = self.random_deadline(now, TIMEOUT_US);
                self.core.transact_idempotent(self.local_time(now), abort, deadline);
            }
            other => return Some(other),
        }
        None
    }

    /// Often adds to a commit the creation of a group, its deletion, or a move of its offset. The commit then fails if
    /// the group has changed since the client has listed it.
    pub(super) fn with_group_change(
        &mut self,
        commit: Transaction,
        recorder: &mut HistoryRecorder,
    ) -> Transaction {
        if chance_per_mille(&mut self.random, 300) {
            return commit;
        }

        let (name, filter) = pick(&mut self.random, &group_filters()).clone();
        let key = kinds::GROUP_OFFSET.key(name);
        // Each stored value is unique, so that a compare detects every change.
        let updated_ms = recorder.next_id().cast_signed();
        let Some(listed) = self.staging.listed_groups.iter().find(|lag| lag.group.name == name) else {
            let group =
                ConsumerGroupState { name: name.into(), filter, updated_ms, ..ConsumerGroupState::default() };
            return commit.when(Compare::absent(key.clone())).then(Op::put(key, group.encode()));
        };

        let keys = KeyRange::One(key.clone());
        let commit = commit.when(Compare::Value(keys.clone(), CompareOp::Equal, listed.group.encode()));
        if chance_per_mille(&mut self.random, 100) {
            return commit.then(Op::delete(keys));
        }

        // The model stands in for a consumer's subscription.
        let unprocessed = recorder.topic_checker.lag_model().matches_from(&filter, listed.group.position);
        let left = random_in_range(&mut self.random, (0, unprocessed.len() as u64 / 2));
        let mut group = ConsumerGroupState { updated_ms, ..listed.group.clone() };
        for offset in &unprocessed[..unprocessed.len() - left as usize] {
            group.position = offset.plus(1);
            group.processed.earlier += u64::from(*offset < listed.since);
            group.processed.later += u64::from(*offset >= listed.since);
        }
        commit.then(Op::put(key, group.encode()))
    }
}
