//! Repairs corrupt and missing segments with entries from the peers. If no peer supplies an entry, the broker looks for
//! a checkpoint that does not need it (`core/applied_state/repair_fallback.rs`), and only then reports a loss.

use std::collections::{BTreeMap, BTreeSet};

use sequor_protocol::BrokerId;
use sequor_wal::{
    CorruptionDetails, Entry, EntryId, Index, MissingEntryRange, RepairError, RepairPlan, inspect,
};

use super::{
    repair::{FaultDetection, LOG_TARGET, RepairFailure, Repairer},
    repair_mode::RepairRetries,
    repair_requests,
    snapshot_fetch::FetchFailure,
};
use crate::core::{
    DataLossEstimate,
    applied_state::{repair_fallback::RepairFallback, snapshot::Snapshot},
};

/// What the repair of one segment has changed.
pub(super) enum RepairOutcome {
    /// The segment was rewritten.
    Rewritten,
    /// The start of the log was deleted.
    Trimmed,
    /// A snapshot has replaced the whole log.
    Replaced,
}

/// A gap that the reachable peers could not fill.
pub(super) struct UnfilledGap {
    gap: MissingEntryRange,
    /// The entry that no peer has supplied.
    pub(super) missing_index: Index,
    /// The peers that may still be able to help, each with the reason why it has not.
    wait_reason_by_peer: BTreeMap<BrokerId, String>,
}

impl Repairer {
    /// Repairs the given segments.
    pub(super) async fn repair_segments(
        &self,
        corruptions: &[CorruptionDetails],
        detection: FaultDetection,
        retries: &mut RepairRetries<'_>,
    ) -> Result<(), RepairFailure> {
        let mut files: BTreeSet<_> = corruptions.iter().map(|corruption| corruption.file.clone()).collect();
        // Several segments are corrupt. Search the whole log, because each restart would find only one more.
        if detection == FaultDetection::AfterRepair
            && let Ok(inspection) = self.run_disk_task(|local| inspect(&*local.disk)).await
        {
            // An inspection may report the trimmed start of a corrupt log as missing.
            let trimmed = self.last_trimmed_segment().await;
            let found = inspection.segment_findings().map(|corruption| corruption.file.clone());
            files.extend(found.filter(|file| Some(file) > trimmed.as_ref()));
        }

        while let Some(file) = files.pop_first() {
            match self.repair_segment(&file, retries).await {
                Ok(RepairOutcome::Rewritten) => {}
                Ok(RepairOutcome::Trimmed) => {
                    let trimmed = self.last_trimmed_segment().await;
                    files.retain(|file| Some(file) > trimmed.as_ref());
                }
                Ok(RepairOutcome::Replaced) => break,
                Err(RepairFailure::Repair(RepairError::UnknownRange { .. })) if self.is_sole_member() => {
                    return Err(RepairFailure::NoPeers);
                }
                // The next startup recovers the log from this segment on.
                Err(RepairFailure::Repair(RepairError::UnknownRange { .. })) => {
                    tracing::warn!(
                        target: LOG_TARGET,
                        file,
                        "the contents of this file are unknown; recovering the tail of the log from all peers"
                    );
                    self.mark_log_tail_lost().await?;
                }
                Err(failure) => return Err(failure),
            }
        }
        Ok(())
    }

    async fn last_trimmed_segment(&self) -> Option<String> {
        self.run_disk_task(|local| RepairPlan::segment_name_before_first(&*local.disk).ok().flatten()).await
    }

    /// Repairs the segment `file`, or removes it if the cluster no longer needs its corrupt entries.
    pub(super) async fn repair_segment(
        &self,
        file: &str,
        retries: &mut RepairRetries<'_>,
    ) -> Result<RepairOutcome, RepairFailure> {
        let checkpoint = self.checkpoint.borrow().clone();
        let log_start = EntryId::before_first_entry(&self.local_log.identity.cluster_id);
        let start_of =
            move |file: &str| checkpoint.as_ref().map_or(log_start, |it| it.entry_before_segment(file));
        let mut plan = self.plan_segment_repair(start_of, file.to_owned()).await?;
        let mut adopted = None;
        let entries = loop {
            let mut unfilled = match self.fetch_gaps(plan.missing_ranges()).await {
                Ok(entries) => break entries,
                Err(unfilled) => unfilled,
            };
            match self.find_fallback_snapshot(&mut unfilled).await? {
                Some((RepairFallback::TrimLog, _, snapshot)) => {
                    plan.skip_entries_through(snapshot.prev_entry);
                    adopted = Some(snapshot);
                    continue;
                }
                Some((_, peer, snapshot)) => {
                    match self.replace_log_with_snapshot(peer, snapshot, retries).await? {
                        Ok(()) => return Ok(RepairOutcome::Replaced),
                        Err(reason) => _ = unfilled.wait_reason_by_peer.insert(peer, reason.to_string()),
                    }
                }
                None if unfilled.wait_reason_by_peer.is_empty() => {
                    return Err(self.data_loss_error(&plan, unfilled.gap));
                }
                None => {}
            }
            retries.report_and_back_off(&unfilled.wait_reason_by_peer).await;
        };

        let Some(snapshot) = adopted else {
            return self.execute_plan(plan, entries).await.map(|()| RepairOutcome::Rewritten);
        };

        let first = snapshot.prev_entry.index + 1;
        tracing::warn!(target: LOG_TARGET, first, "the corrupt entries are no longer needed; trimming the log");
        self.run_disk_task(move |local| snapshot.adopt_checkpoint(&*local.disk, &local.identity)).await?;
        self.execute_plan(plan, entries).await?;
        self.reload_checkpoint().await;
        Ok(RepairOutcome::Trimmed)
    }

    /// Plans the repair of the segment `file`: see [`RepairPlan::for_segment`].
    pub(super) async fn plan_segment_repair(
        &self,
        start_of: impl Fn(&str) -> EntryId + Send + 'static,
        file: String,
    ) -> Result<RepairPlan, RepairFailure> {
        let plan = self
            .run_disk_task(move |local| {
                RepairPlan::for_segment(&*local.disk, &local.identity, start_of, &file)
            })
            .await?;
        if !plan.is_log_end_known() {
            if self.is_sole_member() {
                return Err(RepairFailure::NoPeers);
            }
            self.mark_log_tail_lost().await?;
        }

        for gap in plan.missing_ranges() {
            tracing::warn!(
                target: LOG_TARGET,
                file = plan.file_name(),
                first = gap.prev_entry.index + 1,
                last = gap.last_entry.index,
                "entries are corrupt; fetching them from the other brokers"
            );
        }
        Ok(plan)
    }

    /// Executes a plan. `entries` fill its gaps.
    pub(super) async fn execute_plan(
        &self,
        plan: RepairPlan,
        entries: Vec<Entry>,
    ) -> Result<(), RepairFailure> {
        let file = plan.file_name();
        let fetched =
            self.run_disk_task(move |local| plan.execute(&*local.disk, &mut entries.into_iter())).await?;
        tracing::warn!(target: LOG_TARGET, file, fetched, "repaired the log");
        Ok(())
    }

    /// Looks for a snapshot that lets this broker trim or replace its log now: first its own, then those of its peers.
    async fn find_fallback_snapshot(
        &self,
        unfilled: &mut UnfilledGap,
    ) -> Result<Option<(RepairFallback, BrokerId, Snapshot)>, RepairFailure> {
        let missing = unfilled.missing_index;
        let evaluate = |snapshot: Snapshot| {
            self.run_disk_task(move |local| {
                snapshot.fallback_for_missing_entry(&*local.disk, &local.identity, missing)
            })
        };
        if let Ok(Some(own)) = self.run_disk_task(|local| Snapshot::load_newest(&*local.disk)).await
            && missing <= own.prev_entry.index
            && evaluate(own.clone()).await? == Some(RepairFallback::TrimLog)
        {
            return Ok(Some((RepairFallback::TrimLog, BrokerId(self.local_log.identity.broker_id), own)));
        }

        let mut peers = self.broker.peers();
        peers.retain(|peer| !unfilled.wait_reason_by_peer.contains_key(peer));
        for peer in peers {
            let reason = match self.fetch_checkpoint(peer, Some(missing)).await? {
                Ok(snapshot) => match evaluate(snapshot.clone()).await? {
                    Some(RepairFallback::AwaitCheckpoint) => {
                        "its checkpoint is older than this log".to_owned()
                    }
                    Some(fallback) => return Ok(Some((fallback, peer, snapshot))),
                    None => continue,
                },
                Err(FetchFailure::NoCheckpoint) => continue,
                Err(reason) => reason.to_string(),
            };
            unfilled.wait_reason_by_peer.insert(peer, reason);
        }
        Ok(None)
    }

    fn data_loss_error(&self, plan: &RepairPlan, gap: MissingEntryRange) -> RepairFailure {
        if self.is_sole_member() {
            return RepairFailure::NoPeers;
        }

        let first = gap.prev_entry.index + 1;
        let last = gap.last_entry.index;
        let checkpoint = self.checkpoint.borrow();
        let loss = checkpoint
            .as_ref()
            .map(|start| DataLossEstimate::estimate(start, first, last, plan.salvaged_entries()));
        RepairFailure::EntriesLost {
            file: plan.file_name(),
            first,
            last,
            loss: loss.unwrap_or_default().into(),
        }
    }

    /// Fetches the entries of all gaps, in order.
    pub(super) async fn fetch_gaps(
        &self,
        gaps: impl Iterator<Item = MissingEntryRange>,
    ) -> Result<Vec<Entry>, UnfilledGap> {
        let mut entries = Vec::new();
        for gap in gaps {
            entries.extend(self.fetch_gap(gap).await?);
        }
        Ok(entries)
    }

    /// Fetches the entries of a gap. Each peer continues where the previous one had no intact copy.
    async fn fetch_gap(&self, gap: MissingEntryRange) -> Result<Vec<Entry>, UnfilledGap> {
        let mut peers = self.broker.peers();
        let mut unfilled = UnfilledGap {
            gap,
            missing_index: gap.prev_entry.index + 1,
            wait_reason_by_peer: BTreeMap::new(),
        };
        // A peer may supply entries that a later leader has replaced, so each peer gets to be the first.
        for _ in 0..peers.len() {
            let mut entries = Vec::new();
            let mut rest = gap;
            while rest.prev_entry.index < gap.last_entry.index {
                let Some(next) =
                    self.fetch_from_any_peer(&peers, rest, &mut unfilled.wait_reason_by_peer).await
                else {
                    break;
                };
                rest.prev_entry = next.iter().fold(rest.prev_entry, EntryId::successor);
                entries.extend(next);
            }

            if rest.prev_entry.is_same_entry(gap.last_entry) {
                return Ok(entries);
            }
            if entries.is_empty() {
                break;
            }
            unfilled.missing_index = gap.last_entry.index.min(rest.prev_entry.index + 1);
            peers.rotate_left(1);
        }
        Err(unfilled)
    }

    /// Returns the first entries of `gap` from the first peer that has them. Skips and records unreachable peers.
    async fn fetch_from_any_peer(
        &self,
        peers: &[BrokerId],
        gap: MissingEntryRange,
        unreachable: &mut BTreeMap<BrokerId, String>,
    ) -> Option<Vec<Entry>> {
        for peer in peers {
            if unreachable.contains_key(peer) {
                continue;
            }
            match self.fetch_entries(*peer, gap).await {
                Ok(entries) if entries.is_empty() => {}
                Ok(entries) => return Some(entries),
                Err(reason) => _ = unreachable.insert(*peer, reason),
            }
        }
        None
    }

    /// Fetches the first entries of `gap` from one peer. The error describes why there is no response.
    pub(super) async fn fetch_entries(
        &self,
        peer: BrokerId,
        gap: MissingEntryRange,
    ) -> Result<Vec<Entry>, String> {
        self.broker
            .request_from_peer(peer, async |connection| repair_requests::fetch_entries(connection, gap).await)
            .await
    }
}
