//! File-loss faults: files of one broker are lost or replaced by older versions. The broker must detect every
//! detectable loss, and an undetectable loss must not violate safety.
//!
//! The simulator derives the effect of a loss from two sources: the disk as it was before, and the indexes that the
//! followers had acknowledged to their leaders (`disk_model.rs`).
//!
//! | the remaining files | required behaviour |
//! |---|---|
//! | are inconsistent | the broker fails to start, twice in a row; it names the file, and changes no block |
//! | lack entries acknowledged to the current leader | the leader notifies the broker, which stops with an error |
//! | could be a complete directory | the broker starts, all invariants hold, and its log is repaired |
//! | lack only a preallocated segment, or are unchanged | the broker starts with all of its data |
//!
//! A broker that failed to start gets its files back, as if an operator had found the right disk, and then continues. A
//! broker that has lost its newest segments may instead fetch them from its peers (`brokers/lost_vote_recovery.rs`). A
//! broker that stopped while running stays down, because it may have sent messages since the loss that the old files do
//! not reflect.
//!
//! # Why an undetected loss is safe here
//!
//! In general, an undetected loss is unsafe. A broker that lost an entry can vote for a leader that never had the
//! entry. A broker that lost a vote can vote twice. No code in that broker can prevent this, because its disk looks
//! exactly as it once did.
//!
//! The file-loss profile therefore enforces one condition, which an operator can enforce too: **a broker whose disk has
//! lost data rejoins only when all other brokers are running, follow one leader, and have every entry that this leader
//! had at an earlier check** ([`SimWorld::leader_if_safe_to_rejoin`]). This condition guarantees the following:
//!
//! * All other brokers have on disk every entry that was or will be committed because this broker acknowledged it. So
//!   it is safe that the leader still counts this broker's replica, and a leader elected with this broker's vote has
//!   all these entries.
//! * All other brokers have left every term in which this broker ever voted, or follow the leader of that term. So no
//!   candidate of such a term remains. No message from that time is still in flight, because the broker was down for
//!   longer than any message delay.
//! * All messages that the broker sends from now on depend only on the data that it has now, as for any broker that was
//!   down for a long time.
//!
//! While the broker that lost files is down, the checker still counts its lost copies of entries as durable. This is
//! safe because the broker casts no vote, so a conflicting entry could commit only with the help of the other brokers
//! that hold those entries. Only one broker loses files, and the disks have no other faults, so every committed entry
//! keeps an intact replica, and a quorum of disks stays intact.
//!
//! Two losses are undetectable: the entries after the recorded durable end, if they were not acknowledged to any leader
//! or the leader has changed since; and a vote, as long as no entry has its term. An older copy of the whole directory
//! can hide both at once.

mod disk_model;

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};
use rand_chacha::ChaCha8Rng;
use sequor_broker::core::{BrokerCore, time::MonotonicTime};
use sequor_wal::{Disk, EntryId, IdentityFileError, Index, Term, disk::memory::MemoryDisk};

use self::disk_model::{DiskModel, FileLossImpact, Files};
use super::{
    Fault, FaultProfile,
    data_dir_file_names::{IDENTITY_FILE, VOTE_FILE, segment_file_name},
    file_loss_kind::FileLossKind,
};
use crate::{
    brokers::{
        cluster::machine_index,
        machine::{CrashKind, SimMachine, StartError},
    },
    checks::invariants::{InvariantViolation, violation_error},
    random::{chance_per_mille, pick, random_in_range},
    world::{RECOVERY_TIMEOUT_US, SimEvent, SimWorld},
};

/// Maximum number of disk copies to keep.
const COPIES_MAX: usize = 3;
/// Time between two checks whether a broker may rejoin, in microseconds.
const REJOIN_CHECK_INTERVAL_US: u64 = 50_000;
/// Downtime of a broker after its files were restored, in microseconds.
const RESTART_AFTER_RESTORE_US: u64 = 1_000;
/// Probability, per mille, that the lost segment is one of the newest, whose loss may be undetectable.
const RECENT_SEGMENT_PER_MILLE: u64 = 600;
/// Probability, per mille, that a broker fetches its lost newest segments from its peers. Otherwise the files are
/// restored.
const FETCH_FROM_PEERS_PER_MILLE: u64 = 700;
/// Number of segments that count as the newest: the preallocated ones, the active one, and the one before it.
const RECENT_SEGMENTS: u64 = 4;
/// Probability, per mille, of choosing a segment that has changed since the older copy, if there is one.
const CHANGED_PER_MILLE: u64 = 800;

/// A copy of a disk at some time.
#[derive(Clone, Debug)]
struct DiskCopy {
    files: Files,
    model: DiskModel,
}

/// A broker whose disk has lost data, and that has not rejoined yet.
#[derive(Debug)]
struct PendingRejoin {
    broker: u64,
    kind: FileLossKind,
    loss_impact: FileLossImpact,
    /// The disk before the loss.
    disk_before_loss: DiskCopy,
    /// The latest term in which the broker may have voted.
    max_voted_term: Term,
    /// The leader at the last check, and the last entry that it had.
    leader_at_last_check: Option<ObservedLeader>,
}

/// The broker that all running brokers follow.
#[derive(Clone, Copy, Debug)]
struct ObservedLeader {
    id: u64,
    term: Term,
    last_entry: EntryId,
}

/// A loss of acknowledged entries that the leader has yet to detect and report to the affected broker.
#[derive(Clone, Copy, Debug)]
struct PendingLossDetection {
    leader: ObservedLeader,
    /// The start of the current period without other broker faults.
    fault_free_since: MonotonicTime,
    acked_index: Index,
    last_surviving_index: Index,
}

/// The simulator's bookkeeping for file-loss faults.
#[derive(Debug, Default)]
pub(crate) struct FileLossTracker {
    pub(crate) enabled: bool,
    disk_copies: Vec<DiskCopy>,
    /// The last index that a broker has acknowledged to the leader of a term.
    acked_index_by_term_and_broker: BTreeMap<(Term, u64), Index>,
    pending_rejoin: Option<PendingRejoin>,
    pending_detection: Option<PendingLossDetection>,
    /// The broker that lost files, and when it last rejoined with missing data.
    last_rejoin_broker_and_time: Option<(u64, MonotonicTime)>,
    /// The time of the last broker fault.
    last_fault_at: MonotonicTime,
}

impl FileLossTracker {
    pub(crate) fn new(profile: FaultProfile) -> Self {
        Self { enabled: profile == FaultProfile::Loss, ..Self::default() }
    }

    /// Returns whether the broker must stay down until it is safe to rejoin.
    pub(crate) fn must_stay_down(&self, broker: u64) -> bool {
        self.pending_rejoin.as_ref().is_some_and(|rejoin| rejoin.broker == broker)
    }

    /// Discards the older copies of the disk, because its log no longer continues them.
    pub(crate) fn forget_disk_copies(&mut self) {
        self.disk_copies.clear();
    }

    /// Returns whether every detectable loss has been detected.
    pub(crate) fn all_losses_detected(&self) -> bool {
        self.pending_detection.is_none()
    }

    /// Returns whether the broker is not waiting to rejoin after a loss, and has not rejoined after time `at`.
    pub(crate) fn has_no_data_loss_since(&self, broker: u64, at: MonotonicTime) -> bool {
        let is_late = self
            .last_rejoin_broker_and_time
            .is_some_and(|(victim, rejoined_at)| victim == broker && rejoined_at > at);
        !is_late && !self.must_stay_down(broker)
    }

    /// Records the index that follower `from` acknowledges to its leader, if `message` is such an acknowledgement.
    pub(crate) fn record_follower_ack(&mut self, core: &BrokerCore, from: u64, message: &Message) {
        let is_ack = self.enabled
            && message.get_msg_type() == MessageType::MsgAppendResponse
            && !message.reject
            && core.is_leader()
            && core.status().term == message.term;
        if is_ack {
            let acked_index = self.acked_index_by_term_and_broker.entry((message.term, from)).or_default();
            *acked_index = message.index.max(*acked_index);
        }
    }

    /// Records the time of a fault that disturbs a broker.
    pub(crate) fn record_fault(&mut self, now: MonotonicTime, fault: Fault) {
        let disturbs = matches!(
            fault,
            Fault::Crash { .. }
                | Fault::CrashAll { .. }
                | Fault::Stop { .. }
                | Fault::Pause { .. }
                | Fault::BreakLink { .. }
                | Fault::LoseFiles { .. }
        );
        if disturbs {
            self.last_fault_at = now;
        }
    }
}

impl SimWorld {
    /// Takes a copy of the synced contents of a broker's disk.
    pub(crate) fn copy_disk(&mut self, broker: u64) {
        if self.machine(broker).is_halted || self.file_losses.must_stay_down(broker) {
            return;
        }
        let copy = DiskCopy::from_disk(self.machine(broker).disk(), MemoryDisk::durable_file_content);
        let copies = &mut self.file_losses.disk_copies;
        if copies.len() == COPIES_MAX {
            copies.remove(0);
        }
        copies.push(copy);
    }

    /// Kills a broker, and applies a loss to its disk.
    pub(crate) fn crash_and_lose_files(
        &mut self,
        broker: u64,
        kind: FileLossKind,
        crash_kind: CrashKind,
        down_us: u64,
    ) -> Result<(), InvariantViolation> {
        if self.machine(broker).is_halted
            || self.machine(broker).has_lost_acked_entries
            || self.file_losses.pending_rejoin.is_some()
        {
            return Ok(());
        }

        self.crash_broker(broker, crash_kind, Some(down_us))?;
        let machine = &self.machines[machine_index(broker)];
        let before = DiskCopy::from_disk(machine.disk(), MemoryDisk::file_content);
        let Some(after) = before.with_loss(kind, &self.file_losses.disk_copies, &mut self.random) else {
            // The disk has no file of this kind to lose yet. A broker that was running still restarts.
            return Ok(());
        };

        replace_files(&after.files, machine.disk());
        self.coverage.record(Fault::LoseFiles { broker, kind, crash_kind, down_us }.coverage_label());
        let loss_impact = before.model.classify_loss(&after.model);
        let voted = before.model.vote.map_or(0, |vote| vote.term);
        self.file_losses.pending_rejoin = Some(PendingRejoin {
            broker,
            kind,
            loss_impact,
            disk_before_loss: before,
            max_voted_term: voted,
            leader_at_last_check: None,
        });
        self.schedule_after(down_us, SimEvent::Rejoin { broker });
        Ok(())
    }

    /// Restarts a broker whose disk has lost data, if that is safe by now.
    pub(crate) fn try_rejoin_after_loss(&mut self, broker: u64) -> Result<(), InvariantViolation> {
        let Some(mut rejoin) = self.file_losses.pending_rejoin.take() else { return Ok(()) };
        match rejoin.loss_impact.clone() {
            FileLossImpact::Nothing => {
                self.coverage.record(rejoin.kind.nothing_lost_coverage_label());
                self.start_broker(broker)
            }
            FileLossImpact::Inconsistent { file } => {
                self.check_start_fails(broker, &file, &rejoin)?;
                if rejoin.kind == FileLossKind::NewestSegments
                    && chance_per_mille(&mut self.random, FETCH_FROM_PEERS_PER_MILLE)
                {
                    // Discard the disk copies: segments fetched from peers have a different block layout.
                    self.file_losses.forget_disk_copies();
                    self.start_log_tail_recovery(broker);
                    return Ok(());
                }

                replace_files(&rejoin.disk_before_loss.files, self.machine(broker).disk());
                self.schedule_after(RESTART_AFTER_RESTORE_US, SimEvent::Start { broker });
                Ok(())
            }
            FileLossImpact::Undetectable { remaining_index: left, expected } => {
                let Some(leader) = self.leader_if_safe_to_rejoin(&mut rejoin) else {
                    self.file_losses.pending_rejoin = Some(rejoin);
                    self.schedule_after(REJOIN_CHECK_INTERVAL_US, SimEvent::Rejoin { broker });
                    return Ok(());
                };

                // Discard the disk copies: the broker's log may diverge from them from now on.
                self.file_losses.forget_disk_copies();
                self.file_losses.last_rejoin_broker_and_time = Some((broker, self.now));
                self.machine(broker).set_expected_durable_state(expected);

                let acked_index = self
                    .file_losses
                    .acked_index_by_term_and_broker
                    .get(&(leader.term, broker))
                    .copied()
                    .unwrap_or_default();
                if acked_index > left {
                    self.machine(broker).has_lost_acked_entries = true;
                    self.file_losses.pending_detection = Some(PendingLossDetection {
                        leader,
                        fault_free_since: self.now,
                        acked_index,
                        last_surviving_index: left,
                    });
                } else {
                    self.coverage.record(
                        rejoin
                            .kind
                            .undetected_coverage_label(left < rejoin.disk_before_loss.model.last_index()),
                    );
                }

                self.start_broker(broker)?;
                if acked_index > left {
                    self.schedule_after(RECOVERY_TIMEOUT_US, SimEvent::CheckLossDetected { broker });
                }
                Ok(())
            }
        }
    }

    /// Checks that a broker fails to start when `file` is missing or contradicts the other files. Each of two attempts
    /// must name that file, and must not make the corruption worse.
    fn check_start_fails(
        &mut self,
        broker: u64,
        file: &str,
        rejoin: &PendingRejoin,
    ) -> Result<(), InvariantViolation> {
        let kind = rejoin.kind;
        let remains = &rejoin.disk_before_loss.model;
        let left = files_of(self.machine(broker).disk(), MemoryDisk::file_content);
        for _ in 0..2 {
            match self.machines[machine_index(broker)].start(&mut self.random, self.now) {
                Ok(()) => {
                    return violation_error(format!(
                        "broker {broker} starts although {file} is missing or outdated: {kind:?}"
                    ));
                }
                Err(error) if error_names_file(&error, file) => {}
                Err(error) => {
                    return violation_error(format!(
                        "broker {broker} fails to start, but not because of {file} ({kind:?}): {error}"
                    ));
                }
            }

            let found = files_of(self.machine(broker).disk(), MemoryDisk::file_content);
            if let Some(changed) = first_illegally_changed_file(remains, &left, &found) {
                return violation_error(format!(
                    "broker {broker} fails to start ({kind:?}), but modifies {changed}"
                ));
            }
        }

        self.coverage.record(kind.start_failed_coverage_label());
        Ok(())
    }

    /// Returns the leader if a broker may safely rejoin with missing data. All other brokers must be running, follow
    /// this leader, and have every entry that it had at the last check. Its term must be at least the latest term in
    /// which the broker voted.
    fn leader_if_safe_to_rejoin(&self, rejoin: &mut PendingRejoin) -> Option<ObservedLeader> {
        let others: Vec<&SimMachine> =
            self.machines.iter().filter(|machine| machine.id != rejoin.broker).collect();
        let cores: Vec<&BrokerCore> = others
            .iter()
            .filter(|machine| machine.is_running_unpaused())
            .filter_map(|machine| machine.core.as_ref())
            .collect();
        let status = cores
            .iter()
            .find(|core| core.is_leader())
            .map(|core| (core.status(), core.log().last_entry_id()));
        let leader = status.map(|(status, last_entry)| ObservedLeader {
            id: status.id.0,
            term: status.term,
            last_entry,
        });
        let before = std::mem::replace(&mut rejoin.leader_at_last_check, leader);
        let leader = leader?;
        let before = before?;
        let has_all = |core: &&BrokerCore| {
            core.leader().is_some_and(|followed| followed.0 == leader.id)
                && core.status().term == leader.term
                && core.log().durable_index() >= before.last_entry.index
                && core.log().entry_id(before.last_entry.index).ok().flatten() == Some(before.last_entry)
        };

        let is_safe = cores.len() == others.len()
            && (before.id, before.term) == (leader.id, leader.term)
            && leader.term >= rejoin.max_voted_term
            && cores.iter().all(has_all);
        is_safe.then_some(leader)
    }

    /// Records that a broker has stopped because it detected data loss. The broker stays down.
    pub(crate) fn handle_data_loss_halt(&mut self, broker: u64) -> Result<(), InvariantViolation> {
        self.coverage.record("stopped after detecting data loss");
        let machine = self.machine(broker);
        machine.is_halted = true;
        machine.has_lost_acked_entries = false;
        self.file_losses.pending_detection = None;
        self.crash_broker(broker, CrashKind::Kill, Some(0))
    }

    /// Checks that the leader has notified a broker of its lost entries, after the broker has followed that leader for
    /// a while.
    pub(crate) fn check_loss_detected(&mut self, broker: u64) -> Result<(), InvariantViolation> {
        let now = self.now;
        let Some(PendingLossDetection {
            leader,
            fault_free_since: since,
            acked_index,
            last_surviving_index: left,
        }) = self.file_losses.pending_detection
        else {
            return Ok(());
        };

        let leads = |core: &BrokerCore| core.is_leader() && core.status().term == leader.term;
        if !self.core(leader.id).is_some_and(|core| leads(core)) {
            // The broker has acknowledged nothing to the new leader yet, so that leader simply repairs its log.
            self.coverage.record("loss not reported: leader changed");
            self.file_losses.pending_detection = None;
            return Ok(());
        }

        if self.file_losses.last_fault_at > since || !self.is_broker_running_unpaused(broker) {
            self.file_losses.pending_detection = Some(PendingLossDetection {
                leader,
                fault_free_since: now,
                acked_index,
                last_surviving_index: left,
            });
            self.schedule_after(RECOVERY_TIMEOUT_US, SimEvent::CheckLossDetected { broker });
            return Ok(());
        }

        let status = self.core(broker).map(|core| core.status());
        violation_error(format!(
            "broker {broker} has lost its entries after {left}, had acknowledged {acked_index} to its leader {}, \
             and is still running: {status:?}",
            leader.id
        ))
    }
}

impl DiskCopy {
    /// Copies the files of a disk. `image` reads one file.
    fn from_disk(disk: &MemoryDisk, image: impl Fn(&MemoryDisk, &str) -> Option<Vec<u8>>) -> Self {
        let files = files_of(disk, image);
        let another = MemoryDisk::new();
        replace_files(&files, &another);
        Self { model: DiskModel::read(&another), files }
    }

    /// Returns this copy with a loss applied, or `None` if nothing of that kind can be lost yet.
    fn with_loss(&self, kind: FileLossKind, copies: &[Self], random: &mut ChaCha8Rng) -> Option<Self> {
        let mut after = self.clone();
        match kind {
            FileLossKind::Segment => {
                let id = self.pick_segment(random)?;
                after.files.remove(&segment_file_name(id));
                after.model.blocks_by_segment.remove(&id);
                after.model.next_index_by_torn_segment.remove(&id);
                return Some(after);
            }
            FileLossKind::NewestSegments => {
                let first = self.pick_segment(random)?;
                for id in after.model.blocks_by_segment.split_off(&first).into_keys() {
                    after.files.remove(&segment_file_name(id));
                    after.model.next_index_by_torn_segment.remove(&id);
                }
                return Some(after);
            }
            FileLossKind::Vote => {
                after.files.remove(VOTE_FILE)?;
                after.model.vote = None;
                after.model.newest_started_segment_id = 0;
                return Some(after);
            }
            FileLossKind::Identity => {
                after.files.remove(IDENTITY_FILE)?;
                after.model.has_identity = false;
                return Some(after);
            }
            FileLossKind::OlderSegment
            | FileLossKind::OlderVote
            | FileLossKind::OlderIdentity
            | FileLossKind::OlderDirectory => {}
        }

        if copies.is_empty() {
            return None;
        }

        let older = pick(random, copies);
        match kind {
            FileLossKind::OlderDirectory => return Some(older.clone()),
            FileLossKind::OlderVote => {
                after.files.insert(VOTE_FILE.into(), older.files.get(VOTE_FILE)?.clone());
                after.model.vote = older.model.vote;
                after.model.newest_started_segment_id = older.model.newest_started_segment_id;
            }
            FileLossKind::OlderIdentity => {
                after.files.insert(IDENTITY_FILE.into(), older.files.get(IDENTITY_FILE)?.clone());
            }
            _ => {
                let id = self.pick_common_segment(older, random)?;
                after.files.insert(segment_file_name(id), older.files.get(&segment_file_name(id))?.clone());
                after.model.blocks_by_segment.insert(id, older.model.blocks_by_segment.get(&id)?.clone());
                match older.model.next_index_by_torn_segment.get(&id) {
                    Some(due) => after.model.next_index_by_torn_segment.insert(id, *due),
                    None => after.model.next_index_by_torn_segment.remove(&id),
                };
            }
        }
        Some(after)
    }

    fn pick_segment(&self, random: &mut ChaCha8Rng) -> Option<u64> {
        let highest = *self.model.blocks_by_segment.keys().next_back()?;
        let is_late = chance_per_mille(random, RECENT_SEGMENT_PER_MILLE);
        let steps_back = random_in_range(
            random,
            (0, if is_late { RECENT_SEGMENTS.min(highest) - 1 } else { highest - 1 }),
        );
        Some(highest - steps_back)
    }

    /// Picks a segment that also exists in the older copy.
    fn pick_common_segment(&self, older: &Self, random: &mut ChaCha8Rng) -> Option<u64> {
        let now = &self.model.blocks_by_segment;
        let then = &older.model.blocks_by_segment;
        let common: Vec<u64> = now.keys().copied().filter(|id| then.contains_key(id)).collect();
        let changed: Vec<u64> = common.iter().copied().filter(|id| now.get(id) != then.get(id)).collect();
        let wants_change = chance_per_mille(random, CHANGED_PER_MILLE);
        let from = if wants_change && !changed.is_empty() { &changed } else { &common };
        (!from.is_empty()).then(|| *pick(random, from))
    }
}

/// Returns the files of a disk. `image` reads one file.
pub(crate) fn files_of(disk: &MemoryDisk, image: impl Fn(&MemoryDisk, &str) -> Option<Vec<u8>>) -> Files {
    let names = disk.list().expect("no disk fails in this profile");
    names.into_iter().filter_map(|name| Some((name.clone(), image(disk, &name)?))).collect()
}

/// Replaces all files of `disk` with `files`.
pub(crate) fn replace_files(files: &Files, disk: &MemoryDisk) {
    const REASON: &str = "no disk fails in this profile";
    let existing = files_of(disk, MemoryDisk::file_content);
    for name in existing.keys().filter(|name| !files.contains_key(*name)) {
        disk.remove(name).expect(REASON);
    }
    for (name, bytes) in files.iter().filter(|(name, bytes)| existing.get(*name) != Some(bytes)) {
        disk.replace(name, bytes).expect(REASON);
    }
}

/// Returns whether the start error names `file` as its cause.
fn error_names_file(error: &StartError, file: &str) -> bool {
    let has_expected_kind = match error {
        StartError::Identity(error) => matches!(error, IdentityFileError::NotInitialised),
        StartError::Log(_) => file != VOTE_FILE,
        StartError::Vote(..) => file == VOTE_FILE,
        StartError::Disk(_) | StartError::Checkpoint(_) | StartError::LogDiscarded => false,
    };
    has_expected_kind && error.offending_file() == Some(file)
}

/// Returns the first file that a failed broker start has changed illegally. A failed start may only delete preallocated
/// segments, and create an empty vote file if the vote file is missing.
fn first_illegally_changed_file(remains: &DiskModel, left: &Files, found: &Files) -> Option<String> {
    let is_kept = |name: &&String| match found.get(*name) {
        Some(bytes) => {
            left.get(*name) == Some(bytes)
                || (*name == VOTE_FILE && bytes.is_empty() && !left.contains_key(VOTE_FILE))
        }
        None => remains.is_empty_segment(name),
    };
    left.keys().chain(found.keys()).find(|name| !is_kept(name)).cloned()
}
