//! The recovery of a restored cluster, which does not know what the old cluster did after the backup.
//!
//! ```text
//!   restore ──► paused ── resume_ids, resume_tasks ──► resumed, with precautions ── finish ──► normal
//! ```

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use thiserror::Error;

pub use crate::protocol::stored::{RecoveryState, TaskRecovery};
use crate::{
    Client, Compare, CompareOp, IdSequenceError, KeyRange, KvError, Listing, Op, Revision, Transaction,
    stored::{
        StoredValue as _,
        kinds::{CLUSTER, ID_RESUMED, RECOVERY_STATE},
    },
};

/// Number of id sequences that are resumed at the same time.
const CONCURRENT_RESUMES: usize = 64;

/// Resumes id sequences and tasks after a restore. Created by [`Client::recovery`]. Changes need the ACL rule `admin`.
#[derive(Clone, Copy, Debug)]
pub struct Recovery<'a> {
    client: &'a Client,
}

/// An unfinished recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecoveryStatus {
    /// What is paused, and which precautions apply.
    pub state: RecoveryState,
    /// Keys with a lower revision were written by the old cluster.
    pub first_revision: Revision,
}

/// The reason why a step of the recovery was not taken.
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
pub enum RecoveryError {
    /// The cluster was never restored, or its recovery is finished.
    #[error("nothing was changed: this cluster was not restored, or its recovery is finished")]
    NotRecovering,
    /// The id sequence, or all of them, were resumed before.
    #[error(
        "nothing was skipped: the ids are not paused. To skip more, run `sequor ids alter NAME --start ID`"
    )]
    IdsNotPaused,
    /// The recovery cannot finish while something is paused.
    #[error(
        "nothing was changed: ids or tasks are still paused. `sequor recovery status` says how to resume them"
    )]
    StillPaused,
    /// An id sequence cannot be read or resumed.
    #[error(transparent)]
    Ids(#[from] IdSequenceError),
    /// A request failed. It is safe to repeat the call.
    #[error(transparent)]
    Kv(#[from] KvError),
}

impl Client {
    /// Returns the handle that resumes id sequences and tasks after a restore.
    #[must_use]
    pub fn recovery(&self) -> Recovery<'_> {
        Recovery { client: self }
    }
}

impl Recovery<'_> {
    /// Returns a compare that holds unless a recovery is unfinished. It saves a call of [`Recovery::status`].
    #[must_use]
    pub fn is_absent() -> Compare {
        Compare::absent(RECOVERY_STATE.key(CLUSTER))
    }

    /// Returns the status, or `None` if the cluster was never restored or its recovery is finished.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the read is rejected or times out, and [`KvError::Decode`] for an unknown format.
    pub async fn status(self) -> Result<Option<RecoveryStatus>, KvError> {
        let Some(item) = self.client.kv().get(RECOVERY_STATE.key(CLUSTER)).await? else { return Ok(None) };
        Ok(Some(RecoveryStatus { state: RecoveryState::decode(&item)?, first_revision: item.created }))
    }

    /// Skips `skip` ids of one sequence, and resumes it. The backup need not know the name.
    ///
    /// # Errors
    ///
    /// Returns [`RecoveryError::IdsNotPaused`] if the sequence is in use again, and [`RecoveryError::Ids`] if the name
    /// is invalid or a request fails.
    pub async fn resume_sequence(self, name: &str, skip: u64) -> Result<(), RecoveryError> {
        if self.client.ids(name).resume(skip).await? { Ok(()) } else { Err(RecoveryError::IdsNotPaused) }
    }

    /// Skips `skip` ids of each paused sequence, and resumes it. Until the recovery is finished, a sequence with a new
    /// name or a higher start value skips as many. `skip` must exceed what any of them has allocated since the backup,
    /// also in earlier restores of it. Returns the number of resumed sequences.
    ///
    /// # Errors
    ///
    /// Returns [`RecoveryError::NotRecovering`] or [`RecoveryError::IdsNotPaused`] if nothing is paused, and
    /// [`IdSequenceError::SkipExceedsMax`] if `skip` would exhaust a sequence: resume that by name. After a failed
    /// request, a repeated call continues with the remaining sequences. If a sequence cannot be decoded, the call
    /// resumes the others, and then returns [`KvError::Decode`].
    pub async fn resume_ids(self, skip: u64) -> Result<usize, RecoveryError> {
        let Listing { items: sequences, decode_errors } = self.client.id_sequences("").await?;
        for small in sequences.iter().filter(|info| !info.is_deleted && (1..=skip).contains(&info.remaining))
        {
            if self.client.ids(&small.name).is_paused().await? {
                return Err(IdSequenceError::SkipExceedsMax { name: small.name.clone(), skip }.into());
            }
        }

        let sequences = sequences.into_iter().map(|info| self.client.ids(info.name));
        let resumes = stream::iter(sequences).map(|sequence| async move { sequence.resume(skip).await });
        let resumed: Vec<bool> = resumes.buffer_unordered(CONCURRENT_RESUMES).try_collect().await?;
        // Ending the pause would also resume a sequence that has skipped nothing.
        if let Some(error) = decode_errors.into_iter().next() {
            return Err(IdSequenceError::from(error).into());
        }

        self.update(|state| {
            let skipped_ids = state.skipped_ids.saturating_add(skip);
            let resumed = RecoveryState { are_ids_paused: false, skipped_ids, ..state };
            if state.are_ids_paused { Ok(put(resumed)) } else { Err(RecoveryError::IdsNotPaused) }
        })
        .await?;
        Ok(resumed.into_iter().filter(|was_paused| *was_paused).count())
    }

    /// Sets whether and how the tasks that are not recorded as done may start.
    ///
    /// # Errors
    ///
    /// Returns [`RecoveryError::NotRecovering`] without a recovery, and [`RecoveryError::Kv`] if a request fails.
    pub async fn resume_tasks(self, tasks: TaskRecovery) -> Result<(), RecoveryError> {
        self.update(|state| Ok(put(RecoveryState { tasks, ..state }))).await
    }

    /// Ends the precautions: new sequences begin at their start value, and new tasks run without a check.
    ///
    /// # Errors
    ///
    /// Returns [`RecoveryError::StillPaused`] unless ids and tasks are resumed. Otherwise fails like
    /// [`Recovery::resume_tasks`].
    pub async fn finish(self) -> Result<(), RecoveryError> {
        self.update(|state| {
            if state.is_paused() {
                return Err(RecoveryError::StillPaused);
            }
            let deletes = [KeyRange::One(RECOVERY_STATE.key(CLUSTER)), ID_RESUMED.all_keys()].map(Op::delete);
            Ok(deletes.into_iter().fold(Transaction::new(), Transaction::then))
        })
        .await
    }

    /// Applies the transaction that `plan` derives from the state, by compare-and-set.
    async fn update(
        self,
        plan: impl Fn(RecoveryState) -> Result<Transaction, RecoveryError>,
    ) -> Result<(), RecoveryError> {
        loop {
            let state = self.status().await?.ok_or(RecoveryError::NotRecovering)?.state;
            let unchanged =
                Compare::Value(KeyRange::One(RECOVERY_STATE.key(CLUSTER)), CompareOp::Equal, state.encode());
            if self.client.kv().transact(plan(state)?.when(unchanged)).await?.failed_compare.is_none() {
                return Ok(());
            }
        }
    }
}

fn put(state: RecoveryState) -> Transaction {
    Transaction::new().then(Op::put(RECOVERY_STATE.key(CLUSTER), state.encode()))
}
