//! How a broker behaves when its disk is *full*, that is, when it cannot create more log segments.
//!
//! A broker is full if the disk is out of space, or if the OS does not let it open or map more files. All brokers store
//! the same log, usually on identical machines, so they become full at the same entry. If a full broker stopped, the
//! whole cluster would stop. The leader normally prevents that state by rejecting appends earlier (`volume.rs`).
//!
//! The log preallocates segments, so a broker detects the shortage while at least one segment is still
//! unused. From then on, the leader rejects client writes. After an election timeout it transfers leadership to a
//! broker that reports free space, if there is one. A leader with space rejects writes too if every quorum includes a
//! full follower (`peer_disks.rs`). The remaining space is reserved for essential writes:
//!
//! | reserve | used for |
//! |---|---|
//! | preallocated segments | logged keep-alives, extending and ending sessions, deletions of keys and groups |
//! | these, and most of the last segment | trims, compactions and relocations |
//! | a reserve file (`io/storage/checkpoints.rs`) | checkpoints |
//! | preallocated segments of a follower | entries from a leader that has more space |
//! | the rest of the last segment | the first entry of a new term |
//!
//! A leader with a full disk still serves reads, and renews tracked sessions. A follower that has used up its reserve
//! buffers entries in memory, up to a limit, and meanwhile neither acknowledges entries nor votes. It cannot store
//! a trim either, so it fetches a snapshot once the leader's log fits on its disk (`snapshot_catch_up.rs`).
//!
//! Recovery from a full disk is automatic. The broker retries the preallocation about once a second. When the log has
//! all its preallocated segments again, clients can write. No session expires during a grace period after that, because
//! the leader may have rejected keep-alives.

use raft::eraftpb::{Message, MessageType};
use sequor_protocol::{
    BrokerId, ChangeTopicRequest, Rejection, SegmentResourceKind, SpacePressure, TopicChange,
};
use sequor_state::{
    cluster::members::ClusterMembership,
    keys::kv::KeyWrite,
    ops::ChangeStaged,
    state_machine::{EntryEffect, EvaluationResult, Operation},
};
use sequor_wal::{PreallocateResult, PreallocateTask};

use super::{
    Replica,
    disk_stall::{EXPIRY_GRACE_US, is_heartbeat_response},
    peer_disks::{DiskReport, LogShortage},
    volume::VolumeSample,
};
use crate::core::time::MonotonicTime;

/// How much of its log a follower keeps in the page cache, in bytes. A follower reads only the entries that it is about
/// to apply.
const FOLLOWER_PAGE_CACHE_BYTES: u64 = 8 << 20;

/// Interval at which a broker with a full disk retries preallocating a segment, in microseconds.
const PREALLOCATE_RETRY_US: u64 = 1_000_000;

/// A transaction that writes more bytes to the values of users' keys is rejected together with the appends.
const SMALL_VALUES_BYTES_MAX: u64 = 1024;

/// Converts a resource of the WAL to its wire protocol equivalent.
#[must_use]
pub fn to_protocol_resource(exhausted: sequor_wal::OsResource) -> SegmentResourceKind {
    match exhausted {
        sequor_wal::OsResource::Disk => SegmentResourceKind::Disk,
        sequor_wal::OsResource::Files => SegmentResourceKind::Files,
        sequor_wal::OsResource::Memory => SegmentResourceKind::Memory,
    }
}

impl Replica {
    /// Returns the next segment preallocation task. After a failure for lack of space, it retries about once a second.
    pub(in crate::core) fn poll_preallocate_task(&mut self, now: MonotonicTime) -> Option<PreallocateTask> {
        if now < self.next_preallocation_at {
            return None;
        }
        self.log_mut().poll_preallocate()
    }

    /// Ends the wait for the next attempt to preallocate a segment, because the disk has more space now.
    pub(in crate::core) fn reset_preallocation_backoff(&mut self) {
        self.next_preallocation_at = MonotonicTime(0);
    }

    /// Returns how many bytes of the log to keep in the page cache. A leader and a follower with readers have no
    /// limit, because slow followers and readers need old entries.
    pub(super) fn page_cache_limit_bytes(&self) -> Option<u64> {
        (!self.is_leader() && !self.has_recent_subscribers()).then_some(FOLLOWER_PAGE_CACHE_BYTES)
    }

    /// Handles the result of a segment preallocation.
    pub(in crate::core) fn handle_segment_preallocated(
        &mut self,
        now: MonotonicTime,
        prepared: PreallocateResult,
    ) {
        if matches!(prepared, PreallocateResult::Exhausted { .. }) {
            self.next_preallocation_at = now + PREALLOCATE_RETRY_US;
        }
        self.log_mut().handle_preallocated(prepared);
        self.has_had_segment_reserve |= self.log().has_all_spare_segments();
        self.update_disk_full(now);
    }

    /// Sets the resource that checkpoints would lack if the state grew.
    pub(in crate::core) fn set_checkpoint_shortage(
        &mut self,
        now: MonotonicTime,
        shortage: Option<SegmentResourceKind>,
    ) {
        self.checkpoint_shortage = shortage;
        self.update_disk_full(now);
    }

    fn update_disk_full(&mut self, now: MonotonicTime) {
        if self.exhausted_resource().is_some() {
            self.disk_full_since.get_or_insert(now);
        } else if self.disk_full_since.take().is_some() {
            self.defer_session_expiry(now + EXPIRY_GRACE_US);
        }
    }

    /// Adds this broker's shortage to a response to the leader.
    pub(super) fn attach_log_shortage(&self, message: &mut Message) {
        if carries_log_shortage(message) {
            message.reject_hint = self
                .local_log_shortage()
                .map_or(DiskReport::Space(self.volume.report), DiskReport::Exhausted)
                .encode();
        }
    }

    /// Records the shortage in a follower's response, and removes it from the message.
    pub(super) fn record_peer_shortage(&mut self, peer: BrokerId, message: &mut Message) {
        if carries_log_shortage(message) {
            self.peer_disks.record(peer, DiskReport::decode(std::mem::take(&mut message.reject_hint)));
        }
    }

    /// Determines whether a quorum has space. Transfers leadership to a broker with space if this broker's disk has
    /// been full for an election timeout. The wait lets the peers report whether the same entry has filled their disks.
    pub(in crate::core) fn check_quorum_disk_space(
        &mut self,
        now: MonotonicTime,
        members: &ClusterMembership,
    ) {
        if !self.is_leader() {
            self.peer_disks.clear();
        }

        let is_reachable = |id| self.replication_lag(now, id).is_some();
        let (peer_space, shortage) = self.peer_disks.summarize(members.voters(), is_reachable);
        let has_lasted = |since| now.micros_since(since) >= self.election_timeout_us();
        let is_full = self.disk_full_since.is_some_and(has_lasted);
        if is_full || self.volume.rejecting_since.is_some_and(has_lasted) {
            // Backpressure passes, and reaches equal volumes one after the other.
            let is_permanent = self.volume.report.pressure == SpacePressure::Full;
            let pressure_max = if is_permanent { SpacePressure::Short } else { SpacePressure::Normal };
            let has_space = |id| {
                self.peer_disks.pressure(id) <= pressure_max
                    || is_full && self.peer_disks.shortage(id).is_none()
            };
            // A follower with a match index has reported its space to this leader.
            let peers = members.voters().filter(|id| *id != self.id && self.match_index(*id) > 0);
            let with_space = peers.filter(|id| is_reachable(*id) && has_space(*id));
            let with_space: Vec<u64> = with_space.map(|id| id.0).collect();
            self.node.transfer_leadership_to_any(&with_space);
        }

        if self.quorum_disk_shortage.is_some() && shortage.is_none() {
            self.defer_session_expiry(now + EXPIRY_GRACE_US);
        }
        self.quorum_disk_shortage = shortage;
        self.peer_space = peer_space;
        if now < self.receiver_lacks_space_until {
            self.peer_space.worst.pressure = peer_space.worst.pressure.max(SpacePressure::Short);
        }
    }

    pub(in crate::core) fn update_volume(
        &mut self,
        now: MonotonicTime,
        sample: VolumeSample,
    ) -> SpacePressure {
        let mut volume = std::mem::take(&mut self.volume);
        volume.update(now, self.log(), sample);
        self.volume = volume;
        self.volume.report.pressure
    }

    /// Returns whether this broker or one of its followers is short of space.
    pub(in crate::core) fn is_space_short(&self) -> bool {
        self.exhausted_resource().is_some()
            || self.volume.report.pressure.max(self.peer_space.worst.pressure) >= SpacePressure::Short
    }

    /// Returns the rejection for appends, if this broker or every quorum has no space for them.
    pub(in crate::core) fn append_rejection(&self) -> Option<Rejection> {
        let pressure = self.volume.report.pressure.max(self.peer_space.quorum_pressure);
        (pressure >= SpacePressure::Backpressure)
            .then_some(Rejection::DiskFull { is_temporary: pressure == SpacePressure::Backpressure })
    }

    /// Returns the resource whose exhaustion prevents the log from growing, if any.
    pub(in crate::core) fn exhausted_resource(&self) -> Option<SegmentResourceKind> {
        self.log().exhausted_resource().map(to_protocol_resource).or(self.checkpoint_shortage)
    }

    fn local_log_shortage(&self) -> Option<LogShortage> {
        let resource = self.exhausted_resource()?;
        Some(LogShortage { resource, preallocated_bytes: self.log().free_preallocated_bytes() })
    }

    /// Returns the resource that this broker lacks, or a follower without which it cannot commit as the leader.
    pub(in crate::core) fn local_or_quorum_shortage(&self) -> Option<SegmentResourceKind> {
        self.exhausted_resource().or(self.quorum_disk_shortage.map(|shortage| shortage.resource))
    }

    /// Returns whether this broker and a quorum have an unused segment.
    pub(in crate::core) fn has_spare_segment(&self) -> bool {
        let segment_bytes = self.log().settings().segment_bytes;
        self.log().has_spare_segment()
            && self.quorum_disk_shortage.is_none_or(|it| it.preallocated_bytes >= segment_bytes)
    }

    /// Returns whether entries wait in memory, because the log is full and its reserve is used up.
    pub(super) fn is_segment_reserve_exhausted(&self) -> bool {
        self.is_disk_stalled()
            && self.log().exhausted_resource().is_some()
            && self.usable_reserve_bytes() == 0
    }

    /// Returns the rejection for client writes while the log cannot create more segments.
    pub(in crate::core) fn disk_full_rejection(&self) -> Option<Rejection> {
        let segment_bytes = self.log().settings().segment_bytes;
        self.local_or_quorum_shortage()
            .map(|exhausted| Rejection::ResourceExhausted { resource: exhausted, segment_bytes })
    }

    /// Returns the rejection for a request that would write while the disk is stalled (`disk_stall.rs`) or full. The
    /// rejection is definite for this attempt. It needs no ReadIndex, because it reveals nothing about the log.
    pub(in crate::core) fn disk_fault_rejection(
        &self,
        operation: &Operation,
        evaluation: &EvaluationResult,
    ) -> Option<Rejection> {
        // A sequence gap counts as a write: the missing sequence numbers may belong to a write that was just rejected.
        let would_write = match evaluation {
            EvaluationResult::Write(_) | EvaluationResult::Commit(..) => true,
            EvaluationResult::Reject(Rejection::SequenceGap { .. }) => {
                !matches!(operation, Operation::Retire(_))
            }
            _ => false,
        };

        let is_essential = matches!(
            operation,
            Operation::KeepAlive(_) | Operation::Revoke(_) | Operation::Retire(_) | Operation::ReleasePage(_)
        ) || matches!(evaluation, EvaluationResult::Commit(effects, _) if effects.iter().all(is_delete_only));

        let frees_space = matches!(
            operation,
            Operation::Trim(_)
                | Operation::Retain(_)
                | Operation::SetRetentionRule(_)
                | Operation::ChangeTopic(ChangeTopicRequest {
                    change: TopicChange::SetRetention(..)
                        | TopicChange::ExtendRetention(..)
                        | TopicChange::Trim(..)
                        | TopicChange::Delete(_),
                    ..
                })
        );

        // A keep-alive without an entry needs no space, but its response would wait for the stalled entry.
        let would_wait = self.is_disk_stalled() && matches!(operation, Operation::KeepAlive(_));
        if !would_write && !would_wait {
            return None;
        }

        let may_use_reserve =
            is_essential && self.has_spare_segment() || frees_space && self.usable_reserve_bytes() > 0;
        let shortage = self.disk_full_rejection().filter(|_| !may_use_reserve);
        let shortage = shortage.or_else(|| {
            let rejection = self.append_rejection().filter(|_| adds_retained_data(evaluation))?;
            let bytes = (operation.encoded_bytes_max() as u64).max(self.log().settings().alignment.into());
            let has_credit = rejection == Rejection::DiskFull { is_temporary: true }
                && !matches!(evaluation, EvaluationResult::Reject(_))
                && self.volume.try_charge_append(bytes);
            (!has_credit).then_some(rejection)
        });
        shortage.or_else(|| self.is_disk_stalled().then_some(Rejection::Unavailable))
    }

    /// Returns whether the disk works and has space for the entries that free space.
    pub(in crate::core) fn can_write_reclaim_entries(&self) -> bool {
        !self.is_disk_stalled()
            && (self.local_or_quorum_shortage().is_none() || self.usable_reserve_bytes() > 0)
    }

    /// Returns how many bytes one relocation may write. On a full disk, it is at most half a segment, because the
    /// followers have their segment boundaries elsewhere, and may free a segment only after the next relocation.
    pub(in crate::core) fn relocation_budget_bytes(&self) -> u64 {
        let half_segment = self.log().settings().segment_bytes / 2;
        if self.local_or_quorum_shortage().is_some() {
            return (self.usable_reserve_bytes() * 3 / 4).min(half_segment);
        }
        self.volume.report.relocation_bytes_max.min(self.peer_space.worst.relocation_bytes_max)
    }

    /// Returns whether reclaiming can still wait, because each broker has more than three times the headroom free.
    pub(in crate::core) fn can_defer_reclaim(&self) -> bool {
        self.relocation_budget_bytes() > self.volume.headroom_bytes
            && self.exhausted_resource().is_none()
            && self.peer_space.worst.pressure <= SpacePressure::Short
    }

    /// Returns the preallocated bytes, without a sixteenth of a segment for elections and no-op entries.
    fn usable_reserve_bytes(&self) -> u64 {
        let of_quorum = self.quorum_disk_shortage.map_or(u64::MAX, |shortage| shortage.preallocated_bytes);
        self.log()
            .free_preallocated_bytes()
            .min(of_quorum)
            .saturating_sub(self.log().settings().segment_bytes / 16)
    }

    /// Returns whether the disk works and has space for essential writes, even if the leader rejects client writes.
    pub(in crate::core) fn can_write_essential_entries(&self) -> bool {
        !self.is_disk_stalled() && (self.local_or_quorum_shortage().is_none() || self.has_spare_segment())
    }
}

/// Returns whether `reject_hint` holds the sender's shortage. Raft does not use that field in these messages.
fn carries_log_shortage(message: &Message) -> bool {
    is_heartbeat_response(message)
        || message.get_msg_type() == MessageType::MsgAppendResponse && !message.reject
}

/// Returns whether a write has records, or users' keys that are large or new and without a lease, or
/// may follow a rejected one.
pub(in crate::core) fn adds_retained_data(evaluation: &EvaluationResult) -> bool {
    let user_bytes = |write: &KeyWrite| match write {
        KeyWrite::Put { key, .. } if key.starts_with(b"\0") => 0,
        KeyWrite::Put { version: 1, lease: None, .. } => SMALL_VALUES_BYTES_MAX + 1,
        KeyWrite::Put { bytes, .. } => u64::from(*bytes),
        KeyWrite::Delete { .. } => 0,
    };
    let adds_data = |effect: &EntryEffect| match effect {
        EntryEffect::Commit(commit) => {
            commit.op.key_writes.iter().map(user_bytes).sum::<u64>() > SMALL_VALUES_BYTES_MAX
        }
        _ => matches!(effect, EntryEffect::Append(_) | EntryEffect::StageBatch(_)),
    };
    match evaluation {
        EvaluationResult::Write(effect) => adds_data(effect),
        EvaluationResult::Commit(effects, _) => effects.iter().any(adds_data),
        _ => matches!(evaluation, EvaluationResult::Reject(Rejection::SequenceGap { .. })),
    }
}

/// Returns whether a transaction only deletes keys or staged records, or removes a fence. The latter has to write one
/// key.
fn is_delete_only(effect: &EntryEffect) -> bool {
    let commit = match effect {
        EntryEffect::Commit(commit) => commit,
        EntryEffect::ChangeStaged(change) => {
            return matches!(change.op, ChangeStaged::Abort(_) | ChangeStaged::Fail(..));
        }
        _ => return false,
    };
    let puts = commit.op.key_writes.iter().filter(|write| matches!(write, KeyWrite::Put { .. })).count();
    match commit.op.fence_changes[..] {
        [] => puts == 0,
        [(_, None)] => puts <= 1,
        _ => false,
    }
}
