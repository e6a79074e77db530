//! Makes a cluster lose committed entries, and checks the alarm (`core/replica/lost_commits.rs`).
//!
//! One machine is reverted, and forms a quorum with a lagging one while the third is unreachable. That violates Raft's
//! invariants by design, so it happens in a world of its own. In all other worlds, an alarm is a violation.

use rand_chacha::ChaCha8Rng;
use sequor_broker::core::{BrokerCore, ClientId, PEER_WAIT_US, RequestOrigin, StreamId};
use sequor_protocol::{Epoch, Instance, OpenProducerRequest, RequestId, RequestMetadata};
use sequor_wal::{EntryId, disk::memory::MemoryDisk};

use super::invariants::{InvariantViolation, violation_error};
use crate::{
    brokers::{
        clock::SimClock,
        machine::{CrashKind, DurableState, MachineConfig, SimMachine},
    },
    faults::{
        Fault,
        file_loss::{files_of, replace_files},
    },
    random::{chance_per_mille, random_in_range},
    world::{RECOVERY_TIMEOUT_US, SimWorld, initial_config},
};

const HOLDER: u64 = 1;
const REVERTED: u64 = 2;
const LAGGING: u64 = 3;
/// Time in which a write commits, and all running brokers record that, in microseconds.
const WRITE_US: u64 = 200_000;

pub(crate) fn check_lost_commits_alarm(mut random: ChaCha8Rng) -> Result<(), InvariantViolation> {
    let machine = |id| {
        SimMachine::new(
            id,
            &initial_config(3),
            MachineConfig::SMALL,
            SimClock::with_random_drift(&mut random),
        )
    };
    let mut world = SimWorld::without_clients((1..=3).map(machine).collect(), random);
    world.expects_lost_commits = true;
    world.invariant_checker.skips_entry_payloads = true;
    world.broker_ids().try_for_each(|id| world.start_broker(id))?;
    settle_and_write(&mut world, (0, 3))?;

    let old_files = files_of(world.machine(REVERTED).disk(), MemoryDisk::durable_file_content);
    world.crash_broker(LAGGING, CrashKind::Kill, None)?;
    settle_and_write(&mut world, (1, 6))?;
    let lost = last_committed_entry(&mut world, HOLDER);

    world.inject_fault(Fault::Isolate { broker: HOLDER, inbound: true, outbound: true })?;
    if chance_per_mille(&mut world.random, 500) {
        world.crash_broker(HOLDER, CrashKind::Kill, None)?;
    }
    world.crash_broker(REVERTED, CrashKind::PowerCut, None)?;
    // The holder's last heartbeats would tell the reverted broker of its loss.
    world.run_until(world.now + WRITE_US)?;
    replace_files(&old_files, world.machine(REVERTED).disk());
    world.machine(REVERTED).set_expected_durable_state(DurableState::default());
    [REVERTED, LAGGING].into_iter().try_for_each(|id| world.start_broker(id))?;
    settle_and_write(&mut world, (0, 8))?;
    let replacement = last_committed_entry(&mut world, REVERTED);

    world.inject_fault(Fault::Heal)?;
    world.start_broker(HOLDER)?;
    settle_and_write(&mut world, (1, 1))?;

    for (id, entry) in [(HOLDER, lost), (REVERTED, replacement)] {
        if !world.machine(id).reports_entry_synced(entry) {
            return violation_error(format!("broker {id} has dropped the committed {entry:?}"));
        }
    }
    let mut cores = world.machines.iter().filter_map(|machine| machine.core.as_ref());
    if !cores.clone().any(|core| core.quarantine_reason().is_some() && core.leader().is_none()) {
        return violation_error(format!(
            "{lost:?} and {replacement:?} are committed, and no broker is quarantined"
        ));
    }
    if cores.any(|core| core.is_leader() && !core.state().is_paused_after_lost_commits()) {
        return violation_error("a broker is quarantined, but ids and tasks are not paused".into());
    }
    Ok(())
}

fn last_committed_entry(world: &mut SimWorld, broker: u64) -> EntryId {
    let core = world.core(broker).expect("the broker is running");
    core.log().entry_id(core.commit_index()).ok().flatten().expect("the log is intact")
}

/// Allows for an election, and then writes a random number of different entries, if there is a leader.
fn settle_and_write(world: &mut SimWorld, count_range: (u64, u64)) -> Result<(), InvariantViolation> {
    world.run_until(world.now + PEER_WAIT_US + RECOVERY_TIMEOUT_US)?;
    for _ in 0..random_in_range(&mut world.random, count_range) {
        let Some(leader) = world.broker_ids().find(|id| world.is_unpaused_and(*id, BrokerCore::is_leader))
        else {
            break;
        };
        let now = world.local_time(leader);
        let caller =
            RequestOrigin { stream: StreamId(1), id: RequestId(world.now.0), client: ClientId::default() };
        let metadata = RequestMetadata { timeout_ms: 1000, ..RequestMetadata::default() };
        let name = format!("producer-{}", world.now.0);
        let request = OpenProducerRequest { name, instance: Instance([1; 16]), expected_epoch: Epoch(0) };
        world.core(leader).expect("a leader is running").handle_request(
            now,
            caller,
            &metadata,
            request.into(),
        );
        world.schedule_loop_iteration(leader);
        world.run_until(world.now + WRITE_US)?;
    }
    Ok(())
}
