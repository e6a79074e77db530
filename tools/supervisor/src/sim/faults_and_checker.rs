//! Fault injection, and the checker for mutual exclusion and progress.
//!
//! A fault never affects both a lease holder and its watchdog unless it also affects the commands, because nothing
//! would be left to terminate the commands. `docs/supervision.md` documents this limitation.

use std::time::Duration;

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::{
    CheckResult,
    cluster::{ClusterModel, JOBS, STEP},
    machine::{COMMAND_TIMEOUT, SimMachine},
    random_duration_ms,
};
use crate::{
    KILL_TIMEOUT, TimeSinceBoot, UnixSignal,
    supervisor::{SignalPolicy, SupervisorConfig, SupervisorEvent},
};

const MACHINES: usize = 3;
/// The duration of the phase in which faults are injected.
const FAULT_PHASE: Duration = Duration::from_secs(30);
const RUN_DURATION: Duration = Duration::from_secs(75);
/// Maximum duration of a fault in milliseconds. Only a revoked permission lasts longer.
const FAULT_MS_MAX: u64 = 7000;
/// A job must restart within this time. It allows for a command that runs until its timeout, ignores SIGTERM, and is
/// affected by two faults.
const PROGRESS_TIMEOUT: Duration =
    COMMAND_TIMEOUT.saturating_add(KILL_TIMEOUT).saturating_add(Duration::from_millis(2 * FAULT_MS_MAX));

#[derive(Clone, Copy, Debug)]
enum Fault {
    FreezeHolder,
    KillHolder,
    StopWatchdog,
    HangWatchdog,
    KillWatchdog,
    Suspend,
    Partition,
    ClusterDown,
    StuckLog,
    DenyAccess,
    Revoke,
    Signal,
    Cancel,
}

const ALL_FAULTS: [Fault; 13] = {
    use Fault::*;
    [
        FreezeHolder,
        KillHolder,
        StopWatchdog,
        HangWatchdog,
        KillWatchdog,
        Suspend,
        Partition,
        ClusterDown,
        StuckLog,
        DenyAccess,
        Revoke,
        Signal,
        Cancel,
    ]
};

struct World {
    now: TimeSinceBoot,
    random: ChaCha8Rng,
    config: SupervisorConfig,
    cluster: ClusterModel,
    machines: [SimMachine; MACHINES],
}

/// Runs one seed. Each seed has its own configuration and a random subset of the faults.
pub(super) fn run(seed: u64) -> CheckResult {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let on_signal = match random.random_range(0..3) {
        0 => SignalPolicy::Forward,
        1 => SignalPolicy::ShutdownAfter(Duration::ZERO),
        _ => SignalPolicy::ShutdownAfter(random_duration_ms(&mut random, 0..3000)),
    };
    let config = SupervisorConfig { max_concurrent_commands: random.random_range(1..=JOBS), on_signal };
    let share = random.random_range(0..=4);
    let faults: Vec<_> = ALL_FAULTS.into_iter().filter(|_| random.random_ratio(share, 4)).collect();
    let cluster = ClusterModel::new(random_duration_ms(&mut random, 2000..5000), faults.is_empty());

    let mut world = World { now: TimeSinceBoot::ZERO, random, config, cluster, machines: Default::default() };
    while world.now < RUN_DURATION {
        world.now += STEP;
        world.cluster.step(world.now);
        if world.now < FAULT_PHASE && !faults.is_empty() && world.random.random_ratio(1, 30) {
            let fault = faults[world.random.random_range(0..faults.len())];
            world.inject(fault);
        }
        for machine in &mut world.machines {
            machine.step(world.now, &mut world.cluster, config, &mut world.random)?;
        }
        world.check_invariants()?;
    }
    Ok(())
}

impl World {
    fn inject(&mut self, fault: Fault) {
        let now = self.now;
        let until = self.now + random_duration_ms(&mut self.random, 0..FAULT_MS_MAX);
        let at = self.random.random_range(0..MACHINES);
        let pick = self.random.random_range(0..JOBS);
        let machine = &mut self.machines[at];
        let is_watched = machine.has_working_watchdogs(now);
        let is_connected = machine.is_connected(now, &self.cluster);
        let is_awake = now >= machine.holder_frozen_until.max(machine.suspended_until);
        let tree = machine.process_trees.get_mut(pick).filter(|tree| is_awake && !tree.is_reaped);

        match (fault, tree) {
            (Fault::StopWatchdog, Some(tree)) => tree.is_watchdog_stopped = true,
            // Back-to-back hangs would act as one fault that is too long (seed 32280).
            (Fault::HangWatchdog, Some(tree)) if now >= tree.watchdog_hangs_until + STEP => {
                tree.watchdog_hangs_until = until;
            }
            (Fault::KillWatchdog, Some(tree)) => tree.kill_watchdog(),
            (Fault::Cancel, Some(tree)) => {
                let event =
                    if self.random.random() { SupervisorEvent::Cancel } else { SupervisorEvent::Kill };
                let slot = tree.slot;
                machine.handle(now, event(slot));
            }
            (Fault::FreezeHolder, _) if is_watched => {
                machine.holder_frozen_until = machine.holder_frozen_until.max(until);
            }
            (Fault::KillHolder, _) if is_watched => machine.terminate_lease_holder(),
            (Fault::Suspend, _) if is_watched => machine.suspended_until = machine.suspended_until.max(until),
            (Fault::Partition, _) => machine.partitioned_until = until,
            (Fault::ClusterDown, _) => self.cluster.down_until = until,
            (Fault::StuckLog, _) => machine.logging_blocked_until = until,
            // Never deny access to the first machine, so that one machine can always run jobs.
            (Fault::DenyAccess, _) if at > 0 => machine.is_access_revoked = true,
            (Fault::Signal, _) if is_awake => {
                machine.handle(now, SupervisorEvent::Signal(UnixSignal::Terminate, false));
            }
            // A lease holder may notice a manual revocation late, which an operator accepts. So inject a revocation
            // only if the holder would notice it at once.
            (Fault::Revoke, _) if is_watched && is_connected => {
                machine.holder.iter().for_each(|holder| self.cluster.revoke(holder.lease_id));
                machine.handle(now, SupervisorEvent::Lost);
            }
            _ => {}
        }
    }

    fn check_invariants(&mut self) -> CheckResult {
        let now = self.now;
        let mut running = [0; JOBS];
        for machine in &mut self.machines {
            for tree in machine.process_trees.iter_mut().filter(|tree| tree.is_running()) {
                // A suspended command does not count as running. But if it no longer holds its lock, its exit code
                // becomes invalid.
                running[tree.job_index] += usize::from(now >= machine.suspended_until);
                tree.is_exit_code_invalid |=
                    self.cluster.holder_lease_by_job[tree.job_index] != Some(tree.lease_id);
            }
        }

        if let Some(job) = running.iter().position(|commands| *commands > 1) {
            return Err(format!("TWO COMMANDS under the lock of job {job} at {now:?}"));
        }

        if self.machines.iter().any(|machine| machine.can_start_job(now, &self.cluster, self.config)) {
            self.cluster.job_wait_times.iter_mut().for_each(|waited| *waited += STEP);
        }
        match self.cluster.job_wait_times.iter().position(|waited| *waited > PROGRESS_TIMEOUT) {
            Some(job) => Err(format!("NO PROGRESS on job {job} at {now:?}, although a machine could run it")),
            None => Ok(()),
        }
    }
}
