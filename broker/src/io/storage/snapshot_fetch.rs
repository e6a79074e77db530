//! Fetches a snapshot from a peer (`core/applied_state/snapshot.rs`).
//!
//! Once the broker has discarded its log, it cannot start without a snapshot. It therefore continues an interrupted
//! transfer with any peer that has the next entry, and starts over only if none has.

use std::{collections::BTreeMap, io};

use sequor_protocol::{BrokerId, SnapshotProgress};
use sequor_wal::{Disk, EntryId, Index, MissingEntryRange, RepairError, SyncError, snapshot_install};
use thiserror::Error;
use tokio::time::{Instant, sleep};

use super::{
    data_loss_marker::Marker,
    repair::{LOG_TARGET, RepairFailure, Repairer, run_blocking},
    repair_mode::RepairRetries,
    repair_requests,
};
use crate::{
    core::{
        SnapshotReport,
        applied_state::snapshot::{Snapshot, SnapshotInstallStep, SnapshotReceiver, acknowledged_log_end},
    },
    io::limits::{LEADER_RESPONSE_TIMEOUT, SNAPSHOT_DISK_FULL_BACKOFF, SNAPSHOT_RESUME_TIMEOUT},
};

/// The reason why one peer has not provided a snapshot.
#[derive(Debug, Error)]
pub(super) enum FetchFailure {
    /// The peer responded without a checkpoint.
    #[error("it has no usable checkpoint")]
    NoCheckpoint,
    /// The peer did not respond, or its snapshot cannot be installed yet.
    #[error("{0}")]
    Transient(String),
}

/// The result of a request to one peer. Only the outer error ends the repair.
type FetchResult<T> = Result<Result<T, FetchFailure>, RepairFailure>;

impl Repairer {
    /// Fetches a checkpoint, and the part of the log that it needs. The vote and the identity are kept.
    pub(super) async fn recover_checkpoint(
        &self,
        retries: &mut RepairRetries<'_>,
    ) -> Result<(), RepairFailure> {
        loop {
            let peers = self.broker.peers();
            let mut awaited = BTreeMap::new();
            for peer in &peers {
                match self.fetch_snapshot(*peer, retries).await? {
                    Ok(()) => return Ok(()),
                    Err(FetchFailure::NoCheckpoint) => {}
                    Err(FetchFailure::Transient(reason)) => _ = awaited.insert(*peer, reason),
                }
            }

            if awaited.is_empty() && !peers.is_empty() {
                return Err(RepairFailure::NoCheckpoint);
            }
            retries.report_and_back_off(&awaited).await;
        }
    }

    /// Fetches a snapshot from the leader. If the leader provides no checkpoint, the broker restarts with its old log,
    /// because the peers may need its vote for an election. The next leader then tells it whether it still needs a
    /// snapshot.
    pub(super) async fn fetch_leader_snapshot(
        &self,
        leader: BrokerId,
        retries: &mut RepairRetries<'_>,
    ) -> Result<(), RepairFailure> {
        let until = Instant::now() + LEADER_RESPONSE_TIMEOUT;
        while let Err(reason) = self.fetch_snapshot(leader, retries).await? {
            if matches!(reason, FetchFailure::NoCheckpoint) || Instant::now() >= until {
                tracing::warn!(
                    target: LOG_TARGET,
                    %leader,
                    %reason,
                    "this broker is still behind; looking for a leader that can send a snapshot"
                );
                break;
            }
            retries.report_and_back_off(&BTreeMap::from([(leader, reason.to_string())])).await;
        }
        Ok(())
    }

    /// Completes the transfer that a restart has interrupted.
    pub(super) async fn resume_snapshot_transfer(
        &self,
        retries: &mut RepairRetries<'_>,
    ) -> Result<(), RepairFailure> {
        let resume = self
            .run_disk_task(|local| SnapshotReceiver::resume(&local.disk, &local.identity, local.settings));
        let step = self.with_snapshot_reports(None, resume).await?;
        if let SnapshotInstallStep::Receive(receiver) = &step {
            tracing::warn!(target: LOG_TARGET, "resuming the snapshot transfer at {}", receiver.progress());
        }
        self.complete_snapshot_transfer(None, step, retries).await
    }

    /// Installs the newest checkpoint of a peer, with the part of the log that it needs.
    pub(super) async fn fetch_snapshot(
        &self,
        peer: BrokerId,
        retries: &mut RepairRetries<'_>,
    ) -> FetchResult<()> {
        let snapshot = match self.fetch_checkpoint(peer, None).await? {
            Ok(snapshot) => snapshot,
            Err(reason) => return Ok(Err(reason)),
        };
        loop {
            let copy = snapshot.clone();
            let install =
                self.run_disk_task(move |local| copy.install(&local.disk, &local.identity, local.settings));
            let file = match self.with_snapshot_reports(Some(peer), install).await? {
                SnapshotInstallStep::Backfill { file } => file,
                step => return self.continue_snapshot_install(peer, step, retries).await,
            };

            match self
                .with_snapshot_reports(Some(peer), self.backfill_segment(snapshot.prev_entry, file))
                .await
            {
                Ok(Ok(())) => {}
                // The missing entries do not fit into one segment.
                Err(RepairFailure::Repair(RepairError::UnknownRange { .. })) => {
                    return self.replace_log_with_snapshot(peer, snapshot, retries).await;
                }
                failed => return failed,
            }
        }
    }

    /// Writes the entries from `start` up to the local log into the new segment `file`.
    async fn backfill_segment(&self, start: EntryId, file: String) -> FetchResult<()> {
        let plan = self.plan_segment_repair(move |_| start, file).await?;
        match self.fetch_gaps(plan.missing_ranges()).await {
            Ok(entries) => self.execute_plan(plan, entries).await.map(Ok),
            Err(gap) => {
                Ok(Err(FetchFailure::Transient(format!("it does not have entry {}", gap.missing_index))))
            }
        }
    }

    /// Replaces the local log with the snapshot of a peer.
    pub(super) async fn replace_log_with_snapshot(
        &self,
        peer: BrokerId,
        snapshot: Snapshot,
        retries: &mut RepairRetries<'_>,
    ) -> FetchResult<()> {
        let step = self.start_snapshot_transfer(peer, snapshot).await?;
        self.continue_snapshot_install(peer, step, retries).await
    }

    async fn start_snapshot_transfer(
        &self,
        peer: BrokerId,
        snapshot: Snapshot,
    ) -> Result<SnapshotInstallStep, RepairFailure> {
        let replace = self
            .run_disk_task(move |local| snapshot.replace_log(&local.disk, &local.identity, local.settings));
        Ok(self.with_snapshot_reports(Some(peer), replace).await?)
    }

    /// Continues an installation after its first step. Gives up only if the broker still has its own log.
    async fn continue_snapshot_install(
        &self,
        peer: BrokerId,
        step: SnapshotInstallStep,
        retries: &mut RepairRetries<'_>,
    ) -> FetchResult<()> {
        let is_discarded =
            self.run_disk_task(|local| snapshot_install::is_log_discarded(&*local.disk)).await?;
        match step {
            SnapshotInstallStep::Unusable(reason) if !is_discarded => {
                Ok(Err(FetchFailure::Transient(reason)))
            }
            step => self.complete_snapshot_transfer(Some(peer), step, retries).await.map(Ok),
        }
    }

    /// Fetches the newest checkpoint of a peer. `missing` is an entry that no peer has supplied.
    pub(super) async fn fetch_checkpoint(
        &self,
        peer: BrokerId,
        missing: Option<Index>,
    ) -> FetchResult<Snapshot> {
        // Ask for a later checkpoint only if the first was not sufficient, because an earlier one may let the log stay.
        let end = if self.has_fetched_checkpoint.get() {
            self.run_disk_task(|local| acknowledged_log_end(&*local.disk, &local.identity)).await?
        } else {
            None
        };
        let request = self.broker.request_from_peer(peer, async |connection| {
            repair_requests::fetch_checkpoint(connection, end, missing).await
        });
        let response = self.with_snapshot_reports(Some(peer), request).await.map_err(FetchFailure::Transient);
        let snapshot = response.and_then(|snapshot| snapshot.ok_or(FetchFailure::NoCheckpoint));
        if let Ok(fetched) = snapshot.as_ref().cloned() {
            let index = fetched.last_index;
            self.run_disk_task(move |local| check_snapshot(&fetched, peer, &*local.disk)).await?;
            self.has_fetched_checkpoint.set(true);
            tracing::info!(target: LOG_TARGET, index, from = %peer, "fetched a checkpoint from another broker");
        }
        Ok(snapshot)
    }

    /// Runs a step that precedes the transfer of entries. Meanwhile, the source and the leader renew their holds.
    async fn with_snapshot_reports<T>(
        &self,
        source_broker: Option<BrokerId>,
        step: impl Future<Output = T>,
    ) -> T {
        let report = SnapshotReport { source_broker, ..SnapshotReport::default() };
        self.broker.snapshot_report.set(Some(report));
        let result = step.await;
        self.broker.snapshot_report.set(None);
        result
    }

    /// Continues from `step` until a snapshot is installed. `source` is the peer to try first.
    async fn complete_snapshot_transfer(
        &self,
        mut source: Option<BrokerId>,
        mut step: SnapshotInstallStep,
        retries: &mut RepairRetries<'_>,
    ) -> Result<(), RepairFailure> {
        let mut progressed_at = Instant::now();
        loop {
            let mut peers = self.broker.peers();
            peers.sort_by_key(|peer| Some(*peer) != source);
            let mut awaited = BTreeMap::new();
            for peer in &peers {
                let before = next_index(&step);
                step = self.receive_entries(*peer, step, &mut awaited, retries).await?;
                if next_index(&step) != before {
                    source = Some(*peer);
                    progressed_at = Instant::now();
                }
            }

            if matches!(step, SnapshotInstallStep::Done) {
                break;
            }

            self.broker.snapshot_report.set(None);
            if matches!(step, SnapshotInstallStep::DiskFull) {
                tracing::error!(
                    target: LOG_TARGET,
                    retry_s = SNAPSHOT_DISK_FULL_BACKOFF.as_secs(),
                    "the snapshot does not fit on this broker's disk, so the leader now reclaims its garbage. If this \
                     recurs, enlarge the disk, or retain less data"
                );
                let progress = SnapshotProgress { is_disk_full: true, ..SnapshotProgress::default() };
                self.broker
                    .snapshot_report
                    .set(Some(SnapshotReport { progress, ..SnapshotReport::default() }));
                sleep(SNAPSHOT_DISK_FULL_BACKOFF).await;
                self.broker.snapshot_report.set(None);
                step = SnapshotInstallStep::Unusable("its snapshot did not fit on the disk".into());
            }

            if let (Some(source), SnapshotInstallStep::Unusable(reason)) = (source, &step) {
                retries.report_and_back_off(&BTreeMap::from([(source, reason.clone())])).await;
            }

            // After a restart, any of the unreachable peers may have been the source.
            let may_resume = source.map_or(!awaited.is_empty(), |source| awaited.contains_key(&source));
            if (!may_resume || progressed_at.elapsed() >= SNAPSHOT_RESUME_TIMEOUT)
                && let Some(peer) = self.restart_snapshot_transfer(peers, &mut step, &mut awaited).await?
            {
                source = Some(peer);
                continue;
            }
            retries.report_and_back_off(&awaited).await;
        }

        self.run_disk_task(|local| snapshot_install::finish_pending_install(&local.disk)).await?;
        self.reload_checkpoint().await;
        self.broker.snapshot_report.set(None);
        tracing::warn!(target: LOG_TARGET, "installed the checkpoint");
        Ok(())
    }

    /// Replaces the transfer in `step` with a new one from the first peer that has a usable snapshot. Returns that
    /// peer.
    async fn restart_snapshot_transfer(
        &self,
        mut peers: Vec<BrokerId>,
        step: &mut SnapshotInstallStep,
        awaited: &mut BTreeMap<BrokerId, String>,
    ) -> Result<Option<BrokerId>, RepairFailure> {
        peers.retain(|peer| !awaited.contains_key(peer));
        for peer in peers {
            let snapshot = match self.fetch_checkpoint(peer, next_index(step)).await? {
                Ok(snapshot) => snapshot,
                Err(reason) => {
                    awaited.insert(peer, reason.to_string());
                    continue;
                }
            };

            // Close the staged files, so that deleting them frees their space.
            *step = SnapshotInstallStep::Unusable(String::new());
            *step = self.start_snapshot_transfer(peer, snapshot).await?;
            let SnapshotInstallStep::Unusable(reason) = step else { return Ok(Some(peer)) };
            awaited.insert(peer, reason.clone());
        }
        Ok(None)
    }

    /// Receives entries from one peer for as long as it supplies them, and fetches each response while the previous one
    /// is written. Adds the peer to `unreachable` if it does not respond.
    async fn receive_entries(
        &self,
        peer: BrokerId,
        mut step: SnapshotInstallStep,
        unreachable: &mut BTreeMap<BrokerId, String>,
        retries: &mut RepairRetries<'_>,
    ) -> Result<SnapshotInstallStep, RepairFailure> {
        let mut entries = Vec::new();
        while let SnapshotInstallStep::Receive(receiver) = step {
            let MissingEntryRange { prev_entry, last_entry } = receiver.missing_entries();
            let progress = receiver.progress();
            let report =
                SnapshotReport { source_broker: Some(peer), next_index: prev_entry.index + 1, progress };
            self.broker.snapshot_report.set(Some(report));
            if !entries.is_empty() {
                retries.report_snapshot_progress(peer, progress);
            }

            let rest = MissingEntryRange {
                prev_entry: entries.iter().fold(prev_entry, EntryId::successor),
                last_entry,
            };
            let fetch = async {
                if rest.prev_entry.index < last_entry.index {
                    self.fetch_entries(peer, rest).await
                } else {
                    Ok(Vec::new())
                }
            };

            let (written, fetched) = tokio::join!(run_blocking(move || receiver.append(entries)), fetch);
            step = written?;
            entries = fetched.unwrap_or_else(|reason| {
                unreachable.insert(peer, reason);
                Vec::new()
            });
            if entries.is_empty() {
                break;
            }
        }
        Ok(step)
    }
}

/// Returns the next entry of a transfer that is in progress.
fn next_index(step: &SnapshotInstallStep) -> Option<Index> {
    match step {
        SnapshotInstallStep::Receive(receiver) => Some(receiver.missing_entries().prev_entry.index + 1),
        _ => None,
    }
}

/// Checks that this version can read the snapshot of `peer`. Quarantines this broker if it proves lost commits.
fn check_snapshot(snapshot: &Snapshot, peer: BrokerId, disk: &dyn Disk) -> Result<(), RepairFailure> {
    snapshot.check_feature_level()?;
    let Some(index) = snapshot.find_lost_commit(disk)? else { return Ok(()) };
    let reason = format!(
        "the cluster has lost committed entries: this broker has committed entry {index}, which the snapshot of \
         broker {peer} does not have"
    );
    Marker::Quarantine.write(disk, &reason).map_err(|error| SyncError {
        operation: "write",
        file: "the quarantine marker".into(),
        source: io::Error::other(error),
    })?;
    Err(RepairFailure::Quarantined)
}
