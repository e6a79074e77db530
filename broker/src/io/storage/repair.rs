//! Automatic repair of a broker's data from its peers, in the spirit of protocol-aware recovery (Alagappan et al., FAST
//! 2018). No operator has to act.
//!
//! ```text
//!  corruption ─► stop the core ─► find what is missing ─► fetch it from peers ─► rewrite the file ─► restart
//! ```
//!
//! | corrupt or lost | fetched from peers | verified by |
//! |---|---|---|
//! | a log segment | the entries | the chain checksum of the first intact entry after the gap |
//! | a segment that the peers have trimmed | a checkpoint that does not need it, or a snapshot | as for a checkpoint |
//! | all checkpoints | a checkpoint, and the log that it needs | the checkpoint's hash, and the log's chain checksum |
//! | the vote | the terms of all members | nothing: `core/replica/lost_vote_recovery.rs` explains why this is safe |
//! | the tail of the log | the terms of all members, and the most up-to-date log | as for the vote |
//! | nothing, but the leader has trimmed past this log | a snapshot | as for a checkpoint |
//!
//! The repairs are in `segment_repair.rs`, `snapshot_fetch.rs` and `tail_recovery.rs`.
//!
//! If only one of two checkpoints is corrupt, no peer is needed: the running broker writes a new one
//! (`checkpoints.rs`). It also rewrites the vote file if one of the two copies in it is intact.
//!
//! During a repair the broker has no core ([`RecoveringBroker`]). It waits as long as any peer may have the data that
//! it needs, and reports which peers it is waiting for.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    sync::Arc,
};

use sequor_protocol::BrokerId;
use sequor_state::feature_level::UnsupportedLevel;
use sequor_wal::{
    BrokerIdentity, CorruptionDetails, Disk, IoPriority, LogSettings, OpenError, RepairError, SyncError,
    remove_spare_segments,
};
use thiserror::Error;
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep},
};

use super::{
    checkpoints,
    data_loss_marker::Marker,
    repair_mode::{RecoveringBroker, RepairRetries},
};
use crate::{
    config::Config,
    core::{CoreStartupState, DataLossEstimate, HaltReason, VoteRecovery},
    io::{
        DataDirError, ServeError,
        error_chain::format_error_chain,
        host_environment::HostEnvironment,
        limits::{REOPEN_BACKOFF, REOPEN_TIMEOUT},
        monitor::MonitorHandle,
        shared_broker_state::Broker,
        startup::{self, BoundSocket, StartupResources},
    },
};

/// The `tracing` target of the log lines of all repairs.
pub(in crate::io) const LOG_TARGET: &str = module_path!();

/// A fault that a broker can repair only with data from its peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::io) enum RepairableFault {
    /// Log segments are corrupt.
    Log(Vec<CorruptionDetails>),
    /// The tail of the log is lost, as the text describes.
    LostTail(String),
    /// No readable checkpoint matches the log.
    Checkpoint,
    /// The vote is lost.
    Vote(CorruptionDetails, Box<VoteRecovery>),
    /// Nothing is corrupt, but the given leader has trimmed the entries that this broker needs next, so it needs a
    /// snapshot.
    Behind(BrokerId),
    /// The broker has discarded its log, and the transfer of the snapshot was interrupted.
    Discarded,
}

/// When a fault was detected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::io) enum FaultDetection {
    /// The broker was running, so the end of its log was intact.
    WhileServing,
    /// The broker could not open its data directory.
    AtStartup,
    /// The broker could not open its data directory directly after it had repaired a segment.
    AfterRepair,
}

impl RepairableFault {
    /// Returns whether the fault can recur after a successful repair.
    pub(in crate::io) fn may_recur(&self) -> bool {
        matches!(self, Self::Behind(_))
    }
}

/// The reason why a repair failed.
#[derive(Debug, Error)]
pub(in crate::io) enum RepairFailure {
    /// The broker has no peers.
    #[error(
        "there is no other broker to fetch an intact copy of the log from. If only the end of the log is lost, \
         `sequor member recover` creates a new cluster from the rest. Otherwise restore a backup"
    )]
    NoPeers,
    /// A repair could replace entries that the cluster has lost.
    #[error(
        "this broker is quarantined, and keeps its files, because they have committed writes that the cluster has \
         lost. Do not replace it: see docs/operations.md#lost-commits"
    )]
    Quarantined,
    /// A peer reported that this broker is no longer a member.
    #[error("{}", HaltReason::Removed)]
    Removed,
    /// The cluster has a higher feature level than this version supports.
    #[error(transparent)]
    Outdated(#[from] UnsupportedLevel),
    /// All peers responded, and have lost their checkpoints too.
    #[error(
        "neither this broker nor any other has a readable checkpoint: see docs/operations.md for how to \
         proceed"
    )]
    NoCheckpoint,
    /// All peers responded, and none has an intact copy of the entries.
    #[error(
        "no broker has an intact copy of entries {first} to {last} in {file}. They contained {loss}. Leave all data \
         directories unchanged, and see docs/operations.md for how to proceed"
    )]
    EntriesLost {
        /// The local segment file.
        file: String,
        /// The index of the first missing entry.
        first: u64,
        /// The index of the last missing entry.
        last: u64,
        /// A summary of what the entries contained.
        loss: Box<DataLossEstimate>,
    },
    /// The segment could not be written, or its range of entries is unknown.
    #[error(transparent)]
    Repair(#[from] RepairError),
    /// The disk failed.
    #[error(transparent)]
    Disk(#[from] SyncError),
    /// This broker cannot open its data directory or its socket for the repair.
    #[error("cannot contact the other brokers")]
    Start(#[from] Box<ServeError>),
}

impl ServeError {
    /// Returns the fault that stopped the broker, if its peers can help to repair it.
    pub(in crate::io) fn repairable_fault(&self) -> Option<RepairableFault> {
        match self {
            Self::Corrupt(corruptions) => Some(RepairableFault::Log(corruptions.clone())),
            Self::LostEntries { reason } => Some(RepairableFault::LostTail(reason.clone())),
            Self::NeedsSnapshot { leader } => Some(RepairableFault::Behind(*leader)),
            Self::Data { source, .. } => match source {
                DataDirError::Log(OpenError::Corrupt(corruption)) => {
                    Some(RepairableFault::Log(vec![corruption.clone()]))
                }
                DataDirError::Log(OpenError::EndLost(corruption)) => {
                    Some(RepairableFault::LostTail(corruption.to_string()))
                }
                DataDirError::LogDiscarded => Some(RepairableFault::Discarded),
                DataDirError::NoUsableCheckpoint(_) => Some(RepairableFault::Checkpoint),
                DataDirError::VoteCorrupt { damage: corruption, lost_vote, .. } => {
                    Some(RepairableFault::Vote(corruption.clone(), lost_vote.clone()))
                }
                _ => None,
            },
            _ => None,
        }
    }
}

/// Repairs a fault. Waits for the peers as long as any of them may be able to help.
///
/// # Errors
///
/// Returns a [`RepairFailure`] if no peer has the data or the local disk fails. The corrupt data is left unchanged.
pub(in crate::io) async fn repair(
    config: &Config,
    host: &dyn HostEnvironment,
    bound: &BoundSocket,
    monitor: &MonitorHandle,
    fault: &RepairableFault,
    detection: FaultDetection,
) -> Result<(), RepairFailure> {
    let StartupResources {
        disk,
        identity,
        checkpoint: start,
        incarnation_pins,
        credentials,
        endpoint_config,
        socket,
    } = acquire_repair_resources(config, host, bound).await?;
    if !matches!(Marker::Quarantine.read(&*disk), Ok(None)) {
        return Err(RepairFailure::Quarantined);
    }

    let start = start.map(|newest| newest.startup_state).ok();
    let known_peers = incarnation_pins.known_peers().collect();
    let network =
        startup::create_endpoint(config, host, socket, endpoint_config, credentials).map_err(Box::new)?;
    let recovering =
        RecoveringBroker::new(Arc::clone(&disk), &identity, network, incarnation_pins).map_err(Box::new)?;
    if let Some(start) = &start {
        recovering.add_members(start.state().members(), start.last_index());
    }

    let settings = startup::log_settings(config, &*disk);
    let local_log = LocalLog { disk, identity, settings };
    let repairer = Repairer {
        broker: Rc::clone(&recovering),
        local_log,
        checkpoint: start.into(),
        known_peers,
        has_fetched_checkpoint: Cell::new(false),
    };

    let run =
        Box::pin(repairer.run(fault, detection, |activity| RepairRetries::new(monitor, host, activity)));
    let result = tokio::select! {
        result = run => result,
        () = recovering.removal_signal.notified() => Err(RepairFailure::Removed),
    };
    recovering.close().await;
    result
}

/// Acquires all startup resources except the log. Retries while this process is still releasing them from its previous
/// run of the broker.
async fn acquire_repair_resources(
    config: &Config,
    host: &dyn HostEnvironment,
    bound: &BoundSocket,
) -> Result<StartupResources, Box<ServeError>> {
    let until = Instant::now() + REOPEN_TIMEOUT;
    loop {
        match startup::acquire_resources(config, host, bound) {
            Err(error) if error.is_resource_in_use() && Instant::now() < until => sleep(REOPEN_BACKOFF).await,
            prepared => return prepared.map_err(Box::new),
        }
    }
}

/// Writes a checkpoint of a core that has halted because of a corrupt segment. The repair then knows which entries the
/// state still needs, and the restart reads only the newest segment.
pub(in crate::io) async fn checkpoint_halted_core(broker: &Broker) {
    let state = {
        let core = broker.core();
        (1..=core.log().durable_index()).contains(&core.applied_index()).then(|| core.capture_state())
    };
    let Some(Ok(state)) = state else { return };
    let disk = broker.disk();
    if let Err(error) =
        run_blocking(move || state.write_verified_checkpoint(&*disk, &IoPriority::high())).await
    {
        tracing::warn!(error = format_error_chain(&error), "cannot write a checkpoint before the repair");
    }
}

/// Runs the repairs of one broker, using the data that it still has.
pub(super) struct Repairer {
    pub(super) broker: Rc<RecoveringBroker>,
    pub(super) local_log: LocalLog,
    /// The newest readable checkpoint.
    pub(super) checkpoint: RefCell<Option<CoreStartupState>>,
    /// All peers that this broker has ever connected to.
    pub(super) known_peers: Vec<BrokerId>,
    /// Whether a peer has already sent a checkpoint during this repair.
    pub(super) has_fetched_checkpoint: Cell<bool>,
}

/// The data directory of the broker under repair, and what is needed to open its log.
#[derive(Clone)]
pub(super) struct LocalLog {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) identity: BrokerIdentity,
    pub(super) settings: LogSettings,
}

impl Repairer {
    /// Runs a blocking function on the data directory, on another thread.
    pub(super) async fn run_disk_task<T: Send + 'static>(
        &self,
        work: impl FnOnce(LocalLog) -> T + Send + 'static,
    ) -> T {
        let local = self.local_log.clone();
        run_blocking(move || work(local)).await
    }

    /// Loads the newest checkpoint again, after the repair has replaced it.
    pub(super) async fn reload_checkpoint(&self) {
        let newest = self.run_disk_task(|local| checkpoints::load_newest(&*local.disk).ok()).await;
        self.checkpoint.replace(newest.map(|newest| newest.startup_state));
    }

    /// Returns whether this broker is the only member.
    pub(super) fn is_sole_member(&self) -> bool {
        self.checkpoint.borrow().is_some() && self.broker.peers().is_empty()
    }

    async fn run<'a>(
        &self,
        fault: &RepairableFault,
        detection: FaultDetection,
        retries: impl Fn(&str) -> RepairRetries<'a>,
    ) -> Result<(), RepairFailure> {
        if detection == FaultDetection::WhileServing {
            self.run_disk_task(|local| remove_spare_segments(&*local.disk)).await?;
        }
        match fault {
            RepairableFault::Vote(_, lost_vote) => {
                let mut retries = retries("recovering its lost vote from the other brokers");
                self.recover_vote(VoteRecovery::clone(lost_vote), &mut retries).await
            }
            RepairableFault::Log(corruptions) => {
                self.repair_segments(corruptions, detection, &mut retries("repairing its log")).await
            }
            RepairableFault::Discarded => {
                self.resume_snapshot_transfer(&mut retries("fetching a snapshot")).await
            }
            RepairableFault::Behind(leader) => {
                let mut retries = retries("fetching a snapshot from the leader");
                match self.fetch_leader_snapshot(*leader, &mut retries).await {
                    // The log is intact, so the broker can start, and report its quarantine to the leader.
                    Err(RepairFailure::Quarantined) => Ok(()),
                    result => result,
                }
            }
            _ if self.is_sole_member() => Err(RepairFailure::NoPeers),
            RepairableFault::LostTail(_) => {
                self.recover_log_tail(&mut retries("recovering the lost tail of its log")).await
            }
            RepairableFault::Checkpoint => {
                self.recover_checkpoint(&mut retries("fetching a checkpoint, because none is readable")).await
            }
        }
    }
}

/// Runs a blocking function on another thread.
pub(super) async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    spawn_blocking(work).await.expect("the blocking task does not panic")
}
