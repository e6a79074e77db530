//! Restores a broker's files as a new cluster, and compares the result with the history of the old one.
//!
//! Invariants: a restore reaches exactly the state that the cluster had at its point. The new log has everything that
//! this state needs. No session of a process and no open transaction survives, and no fencing token is issued again.

use std::{error::Error, sync::Arc};

use bytes::Bytes;
use rand_chacha::ChaCha8Rng;
use sequor_broker::core::{
    BrokerCore, CoreStartupState,
    applied_state::restore::{
        CheckpointSet, RestoreFailure, RestoreOptions, RestorePoint, RestoreReport, RestoreSource,
        RestoreTarget,
    },
};
use sequor_protocol::{LimitedResourceKind, Offset, Revision};
use sequor_state::{
    entry_effects::{EntryEffect, EntryEffectIter},
    state_machine::StateMachine,
};
use sequor_wal::{BrokerIdentity, Checkpoint, LogSettings, disk::memory::MemoryDisk, open_trimmed};

use super::invariants::InvariantViolation;
use crate::{
    client::history_recorder::applied_payloads, coverage::StateCoverageCounters, random::random_in_range,
};

/// The time of each restore: the year 2100, which is after all simulated clocks.
const RESTORE_TIME_MS: u64 = 4_102_444_800_000;
const SEGMENT_BYTES: u64 = 4 << 20;

type CheckResult<T> = Result<T, Box<dyn Error>>;

/// Restores a broker to a random point after its oldest checkpoint. Does nothing if it has no checkpoint file.
pub(crate) fn check_point_in_time_restore(
    core: &BrokerCore,
    disk: &MemoryDisk,
    archive: &[Bytes],
    random: &mut ChaCha8Rng,
    coverage: &mut StateCoverageCounters,
) -> Result<(), InvariantViolation> {
    let mut check = || -> CheckResult<()> {
        let Some(set) = CheckpointSet::load(disk, core.log().first_index())? else { return Ok(()) };
        let oldest = CheckpointSet::decode(&set.encoded())?.swap_remove(0);
        let point = random_point(oldest.state(), core.state(), random);
        let report = restore_and_reopen(core, &set, Some(point))?;
        if report.point.hash() != replay_until(core, archive, point)?.hash() {
            return Err(format!("the state differs from the one that the cluster had before {point}").into());
        }

        coverage.record("restored to a point in time");
        if report.point.staging().open_transactions().next().is_some() {
            coverage.record("restored with an open transaction");
        }
        Ok(())
    };
    check().map_err(|error| {
        InvariantViolation(format!("a restore of broker {} has failed: {error:?}", core.status().id))
    })
}

fn random_point(oldest: &StateMachine, latest: &StateMachine, random: &mut ChaCha8Rng) -> RestorePoint {
    if random_in_range(random, (0, 1)) == 0 {
        RestorePoint::Offset(Offset(random_in_range(random, (oldest.end_offset().0, latest.end_offset().0))))
    } else {
        let revisions = (oldest.kv().revision().0, latest.kv().revision().0);
        RestorePoint::Revision(Revision(random_in_range(random, revisions) + 1))
    }
}

/// Applies the history from its first entry, and returns the state before the first request that passes `point`.
fn replay_until(core: &BrokerCore, archive: &[Bytes], point: RestorePoint) -> CheckResult<StateMachine> {
    let mut state = StateMachine::new(core.state().initial_config());
    for (index, data) in (1..).zip(applied_payloads(core, archive)) {
        let Ok(effects) = EntryEffectIter::from_entry_data(data.map_err(|violation| violation.0)?) else {
            continue;
        };
        let mut before_request = state.clone();
        let mut batches_left = 0;
        assert!(state.begin_entry(index, effects.header.log_time_ms, effects.header.wall_ms));
        for (position, effect) in effects.enumerate() {
            let effect = effect?;
            let commit = if let EntryEffect::Commit(commit) = &effect { Some(&commit.op) } else { None };
            if position > 0 && batches_left == 0 && commit.is_none_or(|commit| !commit.is_internal()) {
                before_request = state.clone();
            }
            batches_left = commit.map_or(u16::saturating_sub(batches_left, 1), |commit| commit.effect_count);

            state.apply(&effect)?;
            if point.earliest_after(&state) > point {
                return Ok(before_request);
            }
        }
    }
    Ok(state)
}

/// Restores the applied part of a broker's log to a new disk, and opens that disk as a starting broker would.
pub(crate) fn restore_and_reopen(
    core: &BrokerCore,
    set: &CheckpointSet,
    until: Option<RestorePoint>,
) -> CheckResult<RestoreReport> {
    let indexes = set.prev_entry.index + 1..=core.applied_index();
    let checkpoints = CheckpointSet::decode(&set.encoded())?;
    let open_source = |first_copied_index| RestoreSource {
        checkpoints: checkpoints.clone(),
        prev_entry: set.prev_entry,
        first_copied_index,
        backup: None,
        entries: indexes.clone().map(|index| core.log().entry(index).map_err(RestoreFailure::Read)),
    };
    let source = open_source(until.map_or(Ok(0), |point| open_source(0).first_needed_index(point))?);
    let identity = BrokerIdentity {
        cluster_id: [1; 16],
        timeline_id: [2; 16],
        broker_id: 1,
        incarnation: Some([3; 16]),
    };
    let target = RestoreTarget { disk: Arc::new(MemoryDisk::new()), identity, segment_bytes: SEGMENT_BYTES };
    let options = RestoreOptions { until, kept_namespaces: Vec::new(), now_ms: RESTORE_TIME_MS };
    let members = core.state().initial_config().members().to_vec();
    let report = source.restore(&options, members, std::slice::from_ref(&target))?;

    let checkpoint = Checkpoint::load_latest(&*target.disk)?.ok_or("it has no checkpoint")?;
    let start = CoreStartupState::from_checkpoint(&checkpoint)?;
    let settings = LogSettings { segment_bytes: SEGMENT_BYTES, ..LogSettings::default() };
    let log = open_trimmed(start.last_entry(), target.disk, &target.identity, settings, |_, _| {})?.log;
    if !start.is_last_entry_in_log(&log) || start.compute_log_pins().first_needed_index() < log.first_index()
    {
        return Err("the new log lacks entries that the new state needs".into());
    }

    let state = start.state();
    state.check_invariants();
    for value in state.kv().value_locations().0 {
        let data = log.entry(value.entry_index)?.data;
        if crc32fast::hash(&data[value.byte_offset as usize..][..value.value_bytes as usize]) != value.crc {
            return Err(format!("the new log lacks {value:?}").into());
        }
    }
    for (name, topic) in state.topics().iter_from("") {
        if topic.extents_from(topic.first_offset()).any(|extent| extent.first_entry_index < log.first_index())
        {
            return Err(format!("the new log lacks records of topic {name:?}").into());
        }
    }
    if state.staging().open_transactions().next().is_some() {
        return Err("an open transaction has survived".into());
    }
    for index in log.first_index()..=log.last_index() {
        for effect in EntryEffectIter::from_entry_data(log.entry(index)?.data).into_iter().flatten() {
            if let EntryEffect::Placement(placed) = effect?
                && placed.op.position_after(0).offset >= state.window_start().offset
                && placed.op.run().first_entry_index < log.first_index()
            {
                return Err(format!("the new log lacks the batches that entry {index} places").into());
            }
        }
    }

    let of_processes = [LimitedResourceKind::Writers, LimitedResourceKind::Locks];
    if state.resource_usage().iter().any(|usage| of_processes.contains(&usage.of) && usage.count > 0) {
        return Err("the session of a writer or a lock has survived".into());
    }
    if state.kv().oldest_revision() <= core.state().kv().revision() {
        return Err("the new cluster repeats revisions".into());
    }
    Ok(report)
}
