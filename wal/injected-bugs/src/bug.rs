//! The list of injected bugs, and the selection of the active one.

use std::{cell::Cell, env, process, sync::LazyLock};

macro_rules! define_bugs {
    ($($(#[$doc:meta])+ $name:ident,)+) => {
        /// An injected bug.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Bug {
            $($(#[$doc])+ $name,)+
        }

        const BUGS_BY_NAME: &[(&str, Bug)] = &[$((stringify!($name), Bug::$name)),+];
    };
}

define_bugs! {
    // Found by `tools/scripts/hunt.sh`, which reads this section. A prefix such as `Member` selects the fault profile.

    /// A follower acknowledges entries before their fsync.
    AckBeforeSync,
    /// A `Ready` is reported to Raft as durable immediately.
    PersistEarly,
    /// The leader counts its own copy before its fsync.
    OwnUnsyncedCopy,
    /// The speculative state drops entries that are committed but not applied.
    SpeculativeStateDroppedAtCommit,
    /// A pending response waits for an index, regardless of which entry commits there.
    WaiterByIndex,
    /// A new leader evaluates requests before it has applied an entry of its term.
    AdmissionBeforeNoop,
    /// The leader responds to a retry from an uncommitted entry.
    UncommittedDuplicate,
    /// The producer table is empty after a restart.
    ProducersLostAtRestart,
    /// Opening a producer reuses the previous epoch.
    EpochReused,
    /// A truncation does not start a new segment.
    TruncationKeepsSuffix,
    /// Block checksums are not verified.
    TornBlockAccepted,
    /// A corrupt block is truncated like a torn write, although a later block proves that it was durable.
    CorruptBlockTruncated,
    /// One corrupt copy of the vote makes the older vote win.
    TwoVotes,
    /// Recovery does not fsync the data that it returns.
    TrustUnsynced,
    /// A writer's append is acknowledged because another writer appended the same content.
    OtherWritersAppendAcknowledged,
    /// The client reports a rejection while an earlier attempt may still succeed.
    RejectionWhileInDoubt,
    /// Compares use the applied state instead of the speculative state.
    ComparedOnApplied,
    /// Only the first key of a transaction is written.
    HalfTransaction,
    /// A retried transaction is evaluated again.
    RetryReevaluated,
    /// The brokers do not store idempotency keys.
    IdempotencyKeyNotStored,
    /// The leader reads keys without ReadIndex.
    LeaderSkipsReadIndex,
    /// A value is read one byte off its position.
    ValueMisplaced,
    /// A resumed watch receives only future changes.
    WatchGap,
    /// A follower serves a read without a ReadIndex from the leader.
    FollowerSkipsReadIndex,
    /// A follower delivers all records of its log.
    FollowerServesUncommitted,
    /// A follower with a fast clock does not adjust down to the leader's.
    ClockNeverFalls,
    /// A watch whose next revision was compacted silently skips ahead.
    WatchSkipsCompactedChanges,
    /// Log time is the leader's wall clock.
    ExpiryByWallClock,
    /// A new leader's clock is an hour ahead.
    ExpiryAtElection,
    /// The leader confirms a keep-alive that it does not log, but keeps the old deadline.
    StaleExpiry,
    /// Two successive holders of a fence get the same fencing token.
    TokenReused,
    /// Any client may write after the holder's lease expires.
    FenceLostWithLease,
    /// Fencing tokens are not checked.
    TokensIgnored,
    /// Compares are ignored in a transaction that appends records, such as a consumer offset commit.
    CommitNotCompared,
    /// Each new leader restarts the TTL of every session.
    TtlRestartedAtElection,
    /// A new leader relies on the logged deadline of a tracked session.
    LeaseEarlyAfterElection,
    /// A topic starts again at offset 0 after a trim of all its records.
    TopicOffsetReused,
    /// A compare of a topic's end offset always succeeds.
    TopicEndNotCompared,
    /// A subscription continues in a new topic with the same name.
    TopicIdIgnored,
    /// A reader of several topics is not told that it has missed removed records.
    PrefixSkipsRemoved,
    /// A broker deletes segments whose records a topic keeps.
    TopicsNotRetained,
    /// A change of the rules replaces the retention of topics that have their own.
    RuleOverridesOwnRetention,
    /// Readers of several topics are not told that a deleted topic had unread records.
    DeletionIsNoRemoval,
    /// A scan of the window delivers records that their topic has removed.
    ScanDeliversRemoved,
    /// A reader of the whole log skips the records before the window.
    ReaderSkipsToWindow,
    /// A relocation copies whole extents, although they exceed the free space.
    RelocationIgnoresBudget,
    /// A broker deletes segments with the batches of an open transaction.
    StagedBatchesNotRetained,
    /// A broker deletes segments with the staged batches of a commit that is not trimmed.
    CommittedBatchesNotRetained,
    /// The lag of consumer groups omits the records of staged transactions.
    StagedRecordsNotCounted,
    /// The commit of a failed transaction succeeds, without its records.
    FailedTransactionCommitted,
    /// A failed transaction is removed, so the next batch of its key begins a new one.
    FailedTransactionForgotten,
    /// A batch joins the transaction of a key whatever the key's revision is.
    StagedOwnerNotCompared,
    /// A commit places the batches of a producer that was fenced since.
    StagedEpochNotCompared,
    /// A batch that begins a transaction joins the producer's abandoned one.
    StagedBeginContinues,
    /// A transaction stays open after a batch has exceeded its size limit.
    StagedLimitKeepsTransaction,
    /// The sequence numbers of discarded records still count as written.
    StagedSequencesNotAborted,
    /// A staged batch counts as committed once it has left the deduplication window.
    StagedResolvedAsCommitted,
    /// The index of owners keeps a transaction that has ended. Only `check_invariants` notices that.
    StagedOwnerStaysIndexed,
    /// The size of the request queue still counts a byte of each served request. Only `check_invariants` notices that.
    QueueSizeLeaks,
    /// The leader expires a transaction before its timeout.
    StagedExpiryEarly,
    /// The leader expires no transaction.
    StagedExpiryOmitted,
    /// A placement does not wake idle subscriptions.
    StagedCommitWakesNoReader,
    /// A learner counts as a voter.
    MemberLearnerCounted,
    /// A removed broker still counts as a voter.
    MemberRemovedCounted,
    /// A new broker starts without the initial members.
    MemberWithoutMembers,
    /// After a restart, Raft receives a configuration change twice.
    MemberChangeTwice,
    /// The leader keeps the changes of an operation that panicked.
    DraftNotRebuilt,
    /// A leader repeats a probe whose first copy is still queued.
    NarrowProbeRepeated,
    /// The commit rate does not limit the uncommitted bytes.
    NarrowNoCommitWindow,
    /// Only complete messages show that a peer is alive.
    NarrowActivityIgnored,
    /// A broker that has lost its vote queries only one other broker.
    VoteWithoutAskingAll,
    /// Recovery takes damage at the end of the log for a torn write, although the entries are recorded as durable.
    LossDurableEndIgnored,
    /// A broker records the durable end of its log only once a second.
    LossDurableEndLate,
    /// A restarted broker votes without comparing the logs of the reachable voters.
    LossVoteWithoutGuard,
    /// A follower ignores that its leader lacks committed entries.
    LossProofIgnored,
    /// A follower takes a conflict with an uncommitted entry for a proof of lost commits.
    UncommittedEntryProvesLoss,
    /// A checkpoint's segment table lists segments that a truncation can still hide.
    TableHoldsUncommitted,
    /// The leader never relocates promised data.
    NoRelocation,
    /// A broker does not record that it has deleted its log for a snapshot.
    DiscardedLogForgotten,
    /// A restore keeps the sessions of writers and locks.
    RestoreKeepsSessions,
    /// A restore keeps the staged transactions open.
    RestoreKeepsTransactions,
    /// A point-in-time restore starts from the newest checkpoint, even if that is after the restore point.
    RestoreFromLaterCheckpoint,

    // Used by integration tests.

    /// A snapshot replaces a longer log.
    SnapshotDropsAcknowledged,
    /// A put of the key `panic/put` and a deletion of `panic/delete` panic on the leader.
    OperationPanics,
    /// The leader admits the deletion of a topic that a group reads. Upgrade tests use this as the old version.
    TopicInUseAdmitted,
    /// The build supports one more feature level. Upgrade tests use this as the new version.
    NextFeatureLevel,
    /// A broker applies a change of a topic's retention differently from its peers.
    RetentionChangeIgnored,
    /// Consecutive failing records are dead-lettered without a limit.
    OutageDeadLettered,
    /// A handler loop commits several records with the state after the first of them.
    GroupCommitKeepsFirstState,

    // Found by the simulator of the Kafka gateway.

    /// A delayed `InitProducerId` aborts the open transaction.
    InitWithoutReceipt,
    /// A delayed `AddPartitionsToTxn` adds its partitions to a later transaction.
    AddPartitionsWithoutReceipt,
    /// A delayed `EndTxn` ends a later transaction.
    EndTxnWithoutReceipt,
    /// A delayed `TxnOffsetCommit` replaces later offsets.
    OffsetCommitWithoutReceipt,
    /// A delayed batch of an aborted transaction joins a later one.
    BatchWithoutReceipt,
    /// A batch joins a transaction that has not added its partition.
    BatchWithoutPartition,
    /// A transaction replaces an offset that a consumer has committed in the meantime.
    PendingOffsetRewinds,
    /// The end offset of a compacted topic ignores open transactions.
    BarrierIgnoresTransactions,
    /// A partition gets a new owner while a transaction has pending offsets for it.
    HandoverIgnoresTransactions,
    /// A member is removed one second after its last contact if its connection has ended.
    DisconnectEvictsMember,
    /// A new coordinator does not fence the previous one.
    AdoptionNotStored,

    // Found by the supervisor's simulator.

    /// A process has no watchdog, and keeps running after its lease holder has died.
    HelperWithoutWatchdog,
    /// A watchdog ignores the lease deadline while the lease holder is alive.
    WatchdogTrustsItsHolder,
    /// A supervisor that the cluster rejects keeps running with its lease.
    RejectedHolderKeepsLease,
    /// A supervisor whose slots are all in use logs no warning.
    NoWarningWhenFull,
    /// A watchdog reports a termination before the child processes have exited.
    DescendantsStay,
    /// No SIGKILL follows a SIGTERM while the lease is valid.
    NoSigkill,
    /// A supervisor exits and releases its lease while a command is running.
    LeaseReleasedEarly,
    /// A watchdog reports an exit code after the lease has expired.
    LateSuccess,
}

static SELECTED_BUG: LazyLock<Option<Bug>> = LazyLock::new(bug_from_environment);

thread_local! {
    static ACTIVE_BUG: Cell<Option<Bug>> = Cell::new(*SELECTED_BUG);
}

impl Bug {
    /// Returns whether this bug is active. Exits the process with code 2 if `SEQUOR_BUG` names an unknown bug.
    #[must_use]
    pub fn is_active(self) -> bool {
        ACTIVE_BUG.get() == Some(self)
    }

    /// Makes this bug the only active one on the current thread, regardless of `SEQUOR_BUG`.
    pub fn activate_on_this_thread(self) {
        ACTIVE_BUG.set(Some(self));
    }
}

fn bug_from_environment() -> Option<Bug> {
    let selected = env::var_os("SEQUOR_BUG").filter(|name| !name.is_empty())?;
    let Some((_, bug)) = BUGS_BY_NAME.iter().find(|(name, _)| selected == *name) else {
        // The simulator would catch a panic and report a violation, as if it had found the bug.
        eprintln!(
            "error: unknown bug {selected:?} in SEQUOR_BUG: use a name from wal/injected-bugs/src/bug.rs"
        );
        process::exit(2);
    };
    Some(*bug)
}
