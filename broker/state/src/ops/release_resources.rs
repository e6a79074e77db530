//! `ReleaseRequest` frees the items of a revoked principal, one page at a time.
//!
//! | item | is released, unless |
//! |---|---|
//! | a session | it is a lease with a user's key, and holds no lock |
//! | a staged transaction | its owner is an existing key. It then fails, and keeps its entry |
//! | a producer name | it has used a sequence number, another principal has opened or fenced it, or a group needs it |
//! | a fence | it is held, another principal has held it or may use it, or it protects an existing producer name |
//!
//! The log stores a [`Release`], followed by the effects that single requests would have.

use sequor_protocol::{
    AclPermission, FenceScope, ProducerId, Rejection, ReleaseCursor, ReleaseRequest, ReleaseResponse,
    Response, Sequence, SessionPurpose, TransactionError, TransactionId,
    limits::{KV_KEY_BYTES_MAX, LEASE_KEYS_BYTES_MAX},
    stored::kinds,
};
use serde::{Deserialize, Serialize};

use super::{ChangeStaged, EntryEffect, EvaluationResult, LoggedOp, Retire, WriteOp};
use crate::{cluster::ownership::PrincipalId, keys::fences::FenceHolder, state_machine::StateMachine};

/// A page ends after this many items, including those of other principals.
const SCANNED_ITEMS_MAX: usize = 4096;
/// A page ends once it has removed this many items, keys and staged runs.
const REMOVALS_MAX: usize = 1024;
/// A page ends once its effects have this many bytes.
const PAGE_BYTES: usize = 64 << 10;
/// Maximum size of a page in an entry, in bytes. Its last effect can be a session with all its keys.
pub(super) const PAGE_BYTES_MAX: usize = PAGE_BYTES + LEASE_KEYS_BYTES_MAX + KV_KEY_BYTES_MAX;

/// Starts the effects of one page of a release, and removes its fences.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    /// The name of the revoked principal.
    pub principal: String,
    /// The scopes whose fences are removed.
    pub fences: Vec<FenceScope>,
}

impl WriteOp for Release {
    type Assignment = ();

    const OPCODE: u16 = 0x002f;

    fn is_applicable(&self, (): (), _: &StateMachine) -> bool {
        true
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        self.fences.iter().for_each(|scope| state.fences.remove(scope));
        // The evaluation has already built the response for the client.
        Response::Rejected(Rejection::Unavailable)
    }
}

/// The effects of one request, and the state after them.
struct ReleasePage {
    state: StateMachine,
    owner: PrincipalId,
    effects: Vec<EntryEffect>,
    fences: Vec<FenceScope>,
    scanned_count: usize,
    removal_count: usize,
    bytes: usize,
}

impl StateMachine {
    /// Evaluates a request to release resources, without changing the state.
    pub(super) fn evaluate_release(&self, request: &ReleaseRequest) -> EvaluationResult {
        let principal = request.principal.clone();
        if request.from.is_some() && !self.kv.acl().has_no_rules(&principal) {
            return EvaluationResult::Reject(Rejection::PrincipalHasRules { client: principal });
        }

        let mut page = ReleasePage {
            state: self.clone(),
            owner: self.principals.id_of(&principal),
            effects: Vec::new(),
            fences: Vec::new(),
            scanned_count: 0,
            removal_count: 0,
            bytes: 0,
        };
        let next = match &request.from {
            None => None,
            Some(ReleaseCursor::Sessions(from)) => Some(page.end_sessions(self, *from)),
            Some(ReleaseCursor::Transactions(from)) => Some(page.abort_transactions(self, *from)),
            Some(ReleaseCursor::Producers(from)) => {
                Some(page.delete_producers(self, from, request.deletes_producers))
            }
            Some(ReleaseCursor::Fences(from)) => page.remove_fences(self, from.as_ref()),
        };

        let ReleasePage { state, mut effects, fences, .. } = page;
        let response = Response::Release(ReleaseResponse { held: state.resources_held_by(&principal), next });
        if effects.is_empty() && fences.is_empty() {
            return EvaluationResult::AlreadyApplied(response);
        }
        effects.insert(0, EntryEffect::Release(LoggedOp::new(Release { principal, fences })));
        EvaluationResult::Commit(effects, response)
    }
}

/// Each method visits one table of the state `before`, and returns where the next page starts.
impl ReleasePage {
    fn end_sessions(&mut self, before: &StateMachine, from: ProducerId) -> ReleaseCursor {
        for (id, session) in before.sessions.iter_from(from) {
            if !self.try_scan_item() {
                return ReleaseCursor::Sessions(id);
            }
            let has_user_keys = || before.kv.lease_keys(id, b"\x01").next().is_some();
            let holds_lock = || before.kv.lease_keys(id, &[]).any(|key| kinds::LOCK_ENTRY.contains(&key));
            if session.owner == self.owner
                && (session.purpose != SessionPurpose::Lease || !has_user_keys() || holds_lock())
            {
                let end = self.state.build_end_session_op(id, true);
                self.removal_count += end.key_deletions.len();
                self.add_effect(EntryEffect::EndSession(LoggedOp::new(end)));
            }
        }
        ReleaseCursor::Transactions(TransactionId(0))
    }

    fn abort_transactions(&mut self, before: &StateMachine, from: TransactionId) -> ReleaseCursor {
        for transaction in before.staging.iter_from_id(from) {
            if !self.try_scan_item() {
                return ReleaseCursor::Transactions(transaction.id);
            }
            let change = match (before.needs_failed_entry(transaction), transaction.failure) {
                _ if transaction.principal != self.owner => continue,
                (false, _) => ChangeStaged::Abort(transaction.id),
                (true, None) => ChangeStaged::Fail(transaction.id, TransactionError::AbortedByOperator),
                (true, Some(_)) => continue,
            };
            self.removal_count += transaction.run_count as usize;
            self.add_effect(EntryEffect::ChangeStaged(LoggedOp::new(change)));
        }
        ReleaseCursor::Producers(String::new())
    }

    fn delete_producers(&mut self, before: &StateMachine, from: &str, includes_used: bool) -> ReleaseCursor {
        for (id, producer) in before.producers.iter_named_from(from) {
            if !self.try_scan_item() {
                return ReleaseCursor::Producers(producer.name.to_string());
            }
            // The deletion of a name also removes its fence.
            let fence = || before.fences.holder(&FenceScope::Producer(producer.name.to_string()));
            if producer.ownership.is_exclusive_to(self.owner)
                && (includes_used || producer.next_sequence == Sequence(0))
                && fence().is_none_or(|holder| self.is_unused_by_others(before, &holder))
                && before.check_producer_deletable(id).is_ok()
            {
                let delete = Retire { producer: id, epoch: producer.epoch, delete: true };
                self.add_effect(EntryEffect::Retire(LoggedOp::new(delete)));
            }
        }
        ReleaseCursor::Fences(None)
    }

    fn remove_fences(&mut self, before: &StateMachine, from: Option<&FenceScope>) -> Option<ReleaseCursor> {
        for (scope, holder) in before.fences.iter_from(from) {
            if !self.try_scan_item() {
                return Some(ReleaseCursor::Fences(Some(scope.clone())));
            }
            let protects_producer =
                matches!(scope, FenceScope::Producer(name) if before.producers.get_by_name(name).is_some());
            if self.is_unused_by_others(before, holder)
                && !protects_producer
                && !before.kv.acl().is_granted_to_any(&AclPermission::Fence(scope.clone()))
            {
                self.removal_count += 1;
                self.bytes += scope.name_len() + 4;
                self.state.fences.remove(scope);
                self.fences.push(scope.clone());
            }
        }
        None
    }

    /// Returns whether a fence is not held, and only the revoked principal has ever held it.
    fn is_unused_by_others(&self, before: &StateMachine, fence: &FenceHolder) -> bool {
        fence.ownership.is_exclusive_to(self.owner) && !before.sessions.is_alive(fence.lease)
    }

    /// Counts an item, or returns `false` if the page is full.
    fn try_scan_item(&mut self) -> bool {
        self.scanned_count += 1;
        self.scanned_count <= SCANNED_ITEMS_MAX
            && self.removal_count < REMOVALS_MAX
            && self.bytes < PAGE_BYTES
    }

    fn add_effect(&mut self, effect: EntryEffect) {
        self.removal_count += 1;
        self.bytes += effect.encoded_bytes();
        self.state.apply_unchecked(&effect);
        self.effects.push(effect);
    }
}
