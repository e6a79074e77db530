//! The faults, and the judge of the locks.
//!
//! Faults never strike a holder and its watchdog at once, unless they strike the commands as well: then nobody is left
//! to end them. `docs/locks.md` says so.

use std::time::Duration;

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::{
    Verdict,
    cluster::{Cluster, JOBS, STEP},
    machine::{LIMIT, Machine},
    ms,
};
use crate::{
    ENDS_WITHIN, Signal, Time,
    supervisor::{Event, OnSignal, Rules},
};

const MACHINES: usize = 3;
/// For so long faults begin, and for so long a run lasts.
const STORM: Duration = Duration::from_secs(30);
const RUN: Duration = Duration::from_secs(75);
/// No fault lasts longer, but a refusal. Milliseconds.
const FAULT_MS: u64 = 7000;
/// A job begins again within this time: its command has a limit, may ignore SIGTERM, and may meet two faults.
const PATIENCE: Duration =
    LIMIT.saturating_add(ENDS_WITHIN).saturating_add(Duration::from_millis(2 * FAULT_MS));

#[derive(Clone, Copy, Debug)]
enum Fault {
    FreezeHolder,
    KillHolder,
    StopWatchdog,
    HangWatchdog,
    KillWatchdog,
    Sleep,
    Cut,
    ClusterDown,
    StuckLog,
    Refuse,
    Revoke,
    Signal,
    Cancel,
}

const ALL: [Fault; 13] = {
    use Fault::*;
    [
        FreezeHolder,
        KillHolder,
        StopWatchdog,
        HangWatchdog,
        KillWatchdog,
        Sleep,
        Cut,
        ClusterDown,
        StuckLog,
        Refuse,
        Revoke,
        Signal,
        Cancel,
    ]
};

struct World {
    now: Time,
    random: ChaCha8Rng,
    rules: Rules,
    cluster: Cluster,
    machines: [Machine; MACHINES],
}

/// Runs one seed. Each has rules of its own, and a part of the faults.
pub(super) fn run(seed: u64) -> Verdict {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let on_signal = match random.random_range(0..3) {
        0 => OnSignal::PassOn,
        1 => OnSignal::EndAfter(Duration::ZERO),
        _ => OnSignal::EndAfter(ms(&mut random, 0..3000)),
    };
    let rules = Rules { places: random.random_range(1..=JOBS), on_signal };
    let share = random.random_range(0..=4);
    let faults: Vec<_> = ALL.into_iter().filter(|_| random.random_ratio(share, 4)).collect();
    let cluster = Cluster::new(ms(&mut random, 2000..5000), faults.is_empty());
    let mut world = World { now: Time::ZERO, random, rules, cluster, machines: Default::default() };
    while world.now < RUN {
        world.now += STEP;
        world.cluster.step(world.now);
        if world.now < STORM && !faults.is_empty() && world.random.random_ratio(1, 30) {
            let fault = faults[world.random.random_range(0..faults.len())];
            world.strike(fault);
        }
        for machine in &mut world.machines {
            machine.step(world.now, &mut world.cluster, rules, &mut world.random)?;
        }
        world.judge()?;
    }
    Ok(())
}

impl World {
    fn strike(&mut self, fault: Fault) {
        let (now, until) = (self.now, self.now + ms(&mut self.random, 0..FAULT_MS));
        let (at, pick) = (self.random.random_range(0..MACHINES), self.random.random_range(0..JOBS));
        let machine = &mut self.machines[at];
        let (is_watched, is_heard) = (machine.is_watched(now), machine.is_heard(now, &self.cluster));
        let is_awake = now >= machine.frozen_until.max(machine.asleep_until);
        let tree = machine.trees.get_mut(pick).filter(|tree| is_awake && !tree.is_heard);
        match (fault, tree) {
            (Fault::StopWatchdog, Some(tree)) => tree.is_stopped = true,
            // Hangs without a step between them would be one fault that is too long (seed 32280).
            (Fault::HangWatchdog, Some(tree)) if now >= tree.hangs_until + STEP => tree.hangs_until = until,
            (Fault::KillWatchdog, Some(tree)) => tree.kill_watchdog(),
            (Fault::Cancel, Some(tree)) => {
                let event = if self.random.random() { Event::Cancel } else { Event::Kill };
                let place = tree.place;
                machine.handle(now, event(place));
            }
            (Fault::FreezeHolder, _) if is_watched => machine.frozen_until = machine.frozen_until.max(until),
            (Fault::KillHolder, _) if is_watched => machine.end_holder(),
            (Fault::Sleep, _) if is_watched => machine.asleep_until = machine.asleep_until.max(until),
            (Fault::Cut, _) => machine.cut_until = until,
            (Fault::ClusterDown, _) => self.cluster.down_until = until,
            (Fault::StuckLog, _) => machine.unread_until = until,
            // One machine is left to do the work.
            (Fault::Refuse, _) if at > 0 => machine.is_refused = true,
            (Fault::Signal, _) if is_awake => machine.handle(now, Event::Signal(Signal::Terminate, false)),
            // Whoever revokes a lease by hand takes the risk that its holder hears of it late.
            (Fault::Revoke, _) if is_watched && is_heard => {
                machine.holder.iter().for_each(|holder| self.cluster.revoke(holder.lease));
                machine.handle(now, Event::Lost);
            }
            _ => {}
        }
    }

    fn judge(&mut self) -> Verdict {
        let (now, mut running) = (self.now, [0; JOBS]);
        for machine in &mut self.machines {
            for tree in machine.trees.iter_mut().filter(|tree| tree.runs()) {
                // What sleeps does no work, but nobody knows how far it has come.
                running[tree.job] += usize::from(now >= machine.asleep_until);
                tree.is_spoilt |= self.cluster.locks[tree.job] != Some(tree.lease);
            }
        }
        if let Some(job) = running.iter().position(|commands| *commands > 1) {
            return Err(format!("TWO COMMANDS under the lock of job {job} at {now:?}"));
        }
        if self.machines.iter().any(|machine| machine.is_able(now, &self.cluster, self.rules)) {
            self.cluster.waited.iter_mut().for_each(|waited| *waited += STEP);
        }
        match self.cluster.waited.iter().position(|waited| *waited > PATIENCE) {
            Some(job) => Err(format!("NOBODY WORKS on job {job} at {now:?}, though somebody could")),
            None => Ok(()),
        }
    }
}
