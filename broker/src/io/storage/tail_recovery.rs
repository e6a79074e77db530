//! Recovers a lost vote, or the lost tail of the log, from all other members. `core/replica/lost_vote_recovery.rs`
//! explains why this is safe.

use std::collections::BTreeMap;

use sequor_protocol::BrokerId;
use sequor_wal::{
    EntryId, LogRestorer, MissingEntryRange, OpenError, RepairError, SyncError, Vote, mark_log_end_lost,
};

use super::{
    repair::{LOG_TARGET, RepairFailure, Repairer, run_blocking},
    repair_mode::RepairRetries,
    repair_requests,
};
use crate::core::{CoreStartupState, VoteRecovery};

impl Repairer {
    pub(super) async fn mark_log_tail_lost(&self) -> Result<(), RepairFailure> {
        Ok(self.run_disk_task(|local| mark_log_end_lost(&*local.disk)).await?)
    }

    /// Waits for a response from every member that may know how this broker has voted.
    async fn collect_peer_terms(&self, lost_vote: &mut VoteRecovery, retries: &mut RepairRetries<'_>) {
        loop {
            self.broker.add_members(&lost_vote.own_report().members, lost_vote.own_report().applied_index);
            let mut unreachable = BTreeMap::new();
            for peer in lost_vote.members_yet_to_report() {
                match self.broker.request_from_peer(peer, repair_requests::fetch_raft_state).await {
                    Ok(Some(report)) => lost_vote.record_report(peer, report),
                    Ok(None) => _ = unreachable.insert(peer, "it is starting or repairing itself".to_owned()),
                    Err(reason) => _ = unreachable.insert(peer, reason),
                }
            }

            // Check again, because a response may have named further members.
            if lost_vote.members_yet_to_report().is_empty() {
                return;
            }

            if !unreachable.is_empty() {
                retries.report_and_back_off(&unreachable).await;
            }
        }
    }

    /// Requests the term of every other member, and then writes a vote that cannot contradict an earlier one.
    pub(super) async fn recover_vote(
        &self,
        lost_vote: VoteRecovery,
        retries: &mut RepairRetries<'_>,
    ) -> Result<(), RepairFailure> {
        self.broker.set_raft_state(lost_vote.own_report());
        let mut lost_vote = lost_vote.with_known_peers(self.known_peers.clone());
        self.collect_peer_terms(&mut lost_vote, retries).await;
        if lost_vote.is_log_behind() {
            // The lost vote file was the only record of which segment is the newest, so the tail of the log may be lost
            // too. Catch up from the peers before voting again.
            return self.catch_up_log(retries).await;
        }

        let vote = lost_vote.safe_vote().expect("all members have responded");
        let incarnation = self
            .local_log
            .identity
            .incarnation
            .expect("the incarnation is generated before the log is first opened");
        self.run_disk_task(move |local| vote.create_vote_file(&*local.disk, incarnation)).await?;
        tracing::warn!(target: LOG_TARGET,
            term = vote.term,
            "all members have reported their terms; this broker votes only in later terms"
        );
        Ok(())
    }

    /// Recovers the lost tail of the log.
    pub(super) async fn recover_log_tail(
        &self,
        retries: &mut RepairRetries<'_>,
    ) -> Result<(), RepairFailure> {
        self.mark_log_tail_lost().await?;
        self.catch_up_log(retries).await
    }

    /// Makes the log at least as up-to-date as that of every other member. Only then may this broker vote and
    /// acknowledge entries again.
    async fn catch_up_log(&self, retries: &mut RepairRetries<'_>) -> Result<(), RepairFailure> {
        let start = self.checkpoint.borrow().clone().ok_or(RepairFailure::NoPeers)?;
        loop {
            let mut lost_vote = VoteRecovery::from_state(BrokerId(self.local_log.identity.broker_id), &start)
                .with_known_peers(self.known_peers.clone());
            self.collect_peer_terms(&mut lost_vote, retries).await;

            let (peer, end) = lost_vote.most_up_to_date_log().ok_or(RepairFailure::NoPeers)?;
            let truncated = self.open_truncated_log(retries).await?;
            let reason = match self.extend_log_from_peer(truncated, peer, end).await? {
                Ok(truncated) => {
                    let vote = lost_vote.safe_vote().expect("all members have responded");
                    let vote = Vote { term: vote.term.max(truncated.highest_durable_term()), ..vote };
                    let identity = self.local_log.identity.clone();
                    let last = truncated.last_entry_id().index;
                    run_blocking(move || truncated.finish_with_vote(&identity, vote)).await?;
                    tracing::warn!(target: LOG_TARGET, last, term = vote.term, "recovered the tail of the log");
                    return Ok(());
                }
                Err(reason) => reason,
            };

            // The peer may have trimmed the next entries, and have a checkpoint that covers them.
            let mut missing = BTreeMap::from([(peer, reason)]);
            if let Err(reason) = self.fetch_snapshot(peer, retries).await? {
                missing.insert(peer, reason.to_string());
            }
            retries.report_and_back_off(&missing).await;
        }
    }

    /// Opens what is left of the log. Deletes unreadable segments at its end.
    async fn open_truncated_log(
        &self,
        retries: &mut RepairRetries<'_>,
    ) -> Result<LogRestorer, RepairFailure> {
        let mut last_repaired = None;
        loop {
            // A log without entries continues from its checkpoint, if that needs none.
            let needs_no_log = |start: &&CoreStartupState| {
                start.compute_log_pins().first_needed_index() > start.last_index()
            };
            let start =
                self.checkpoint.borrow().as_ref().filter(needs_no_log).map(CoreStartupState::last_entry);
            let start =
                start.unwrap_or_else(|| EntryId::before_first_entry(&self.local_log.identity.cluster_id));
            let opened = self.run_disk_task(move |local| {
                LogRestorer::open_after(start, local.disk, &local.identity, local.settings)
            });
            let file = match opened.await {
                Ok(truncated) => return Ok(truncated),
                Err(OpenError::Corrupt(corruption)) if last_repaired.as_ref() != Some(&corruption) => {
                    last_repaired.insert(corruption).file.clone()
                }
                Err(error) => return Err(RepairError::from(error).into()),
            };

            match self.repair_segment(&file, retries).await {
                Err(RepairFailure::Repair(RepairError::UnknownRange { .. })) => {
                    tracing::warn!(target: LOG_TARGET,
                        file,
                        "the log is unreadable from this file on; fetching the rest from the other brokers"
                    );
                    self.run_disk_task(move |local| LogRestorer::delete_segments_from(&*local.disk, &file))
                        .await?;
                }
                result => _ = result?,
            }
        }
    }

    /// Fetches entries from a peer until this log is at least as up-to-date as `end`. The inner error describes why the
    /// peer could not provide them.
    async fn extend_log_from_peer(
        &self,
        mut truncated: LogRestorer,
        peer: BrokerId,
        end: EntryId,
    ) -> Result<Result<LogRestorer, String>, RepairFailure> {
        let is_enough = |last: EntryId| (last.term, last.index) >= (end.term, end.index);
        if is_enough(truncated.last_entry_id()) {
            return Ok(Ok(truncated));
        }

        let mut last =
            truncated.last_committed_entry().map_err(OpenError::from).map_err(RepairError::from)?;
        while !is_enough(last) {
            let gap = MissingEntryRange { prev_entry: last, last_entry: end };
            let entries = match self.fetch_entries(peer, gap).await {
                Ok(entries) if entries.is_empty() => {
                    return Ok(Err(format!("it does not have entry {}", last.index + 1)));
                }
                Ok(entries) => entries,
                Err(reason) => return Ok(Err(reason)),
            };

            (truncated, last) = run_blocking(move || {
                let last = truncated.append(last, entries)?;
                Ok::<_, SyncError>((truncated, last))
            })
            .await?;
        }
        Ok(Ok(truncated))
    }
}
