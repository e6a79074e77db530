//! `ChangeStaged` begins or ends a staged transaction. The leader logs it for the ops of a transaction
//! (`staging/actions.rs`), and when a transaction exceeds its timeout or its size limit.

use sequor_injected_bugs::inject_bug;
use sequor_protocol::{Rejection, Response, TransactionError, TransactionId, TransactionOwner};
use serde::{Deserialize, Serialize};

use super::WriteOp;
use crate::state_machine::StateMachine;

/// A change of a staged transaction, other than a new batch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeStaged {
    /// Begins a transaction without records, with the next id.
    Begin {
        /// The owner, which has no transaction.
        owner: TransactionOwner,
        /// The age in milliseconds at which the transaction expires.
        timeout_ms: u64,
    },
    /// Removes a transaction whose runs the same entry has placed.
    Commit(TransactionId),
    /// Removes a transaction with its records.
    Abort(TransactionId),
    /// Discards the records of an open transaction. The transaction stays, or its owner's next batch would begin a new
    /// one, and the owner would commit only the later records.
    Fail(TransactionId, TransactionError),
}

impl WriteOp for ChangeStaged {
    type Assignment = ();

    const OPCODE: u16 = 0x400b;

    fn is_applicable(&self, (): (), state: &StateMachine) -> bool {
        let table = &state.staging;
        match self {
            Self::Begin { owner, .. } => table.get_by_owner(owner).is_none(),
            Self::Commit(id) => table.get(*id).is_some() && table.runs_of(*id).next().is_none(),
            Self::Abort(id) => table.get(*id).is_some(),
            Self::Fail(id, _) => table.is_open(*id),
        }
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        match *self {
            Self::Begin { ref owner, timeout_ms } => {
                state.staging.begin(owner.clone(), state.entry_principal, state.log_time_ms, timeout_ms);
            }
            Self::Commit(id) => state.commit_transaction(id),
            Self::Abort(id) => _ = state.abort_transaction(id),
            Self::Fail(id, reason) => {
                state.fail_transaction(id, reason);
                inject_bug!(FailedTransactionForgotten, state.staging.remove(id));
                state.last_reclaim_index = state.entry_index;
            }
        }
        // No client waits for this response.
        Response::Rejected(Rejection::Unavailable)
    }
}
