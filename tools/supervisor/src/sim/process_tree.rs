//! A simulated watchdog and its process tree. Some processes ignore SIGTERM, some outlive the command, and some block
//! on a pipe forever.

use std::{collections::VecDeque, time::Duration};

use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;
use sequor_injected_bugs::inject_bug;

use super::{CheckResult, random_duration_ms};
use crate::{
    SupervisorMessage, TimeSinceBoot, UnixSignal, WatchdogExitMessage,
    supervisor::ConcurrencySlotId,
    watchdog::{Watchdog, WatchdogAction, WatchdogEvent},
};

struct Process {
    is_main_process: bool,
    ends_at: TimeSinceBoot,
    /// How long the process takes to exit after SIGTERM, or `None` if it ignores SIGTERM.
    sigterm_exit_delay: Option<Duration>,
}

impl Process {
    fn random(random: &mut ChaCha8Rng, now: TimeSinceBoot, is_main_process: bool) -> Self {
        let ends_at = if random.random_ratio(1, 6) {
            TimeSinceBoot::MAX
        } else {
            now + random_duration_ms(random, 0..4000)
        };
        let cleanup_time = random.random_ratio(2, 3).then(|| random_duration_ms(random, 0..1500));
        Self { is_main_process, ends_at, sigterm_exit_delay: cleanup_time }
    }

    fn terminate(&mut self, now: TimeSinceBoot) {
        self.ends_at = self.sigterm_exit_delay.map_or(self.ends_at, |time| self.ends_at.min(now + time));
    }
}

pub(super) struct ProcessTree {
    pub(super) lease_id: u64,
    pub(super) slot: ConcurrencySlotId,
    pub(super) job_index: usize,
    /// The watchdog's state machine. `None` after the watchdog has exited.
    watchdog: Option<Watchdog>,
    events: VecDeque<WatchdogEvent>,
    next_tick: TimeSinceBoot,
    /// Whether the watchdog is stopped by SIGSTOP. A message from its supervisor, or the death of its holder, resumes
    /// it.
    pub(super) is_watchdog_stopped: bool,
    /// Until this time the watchdog hangs, and nothing can resume it.
    pub(super) watchdog_hangs_until: TimeSinceBoot,
    processes: Vec<Process>,
    pub(super) exit_message: Option<WatchdogExitMessage>,
    /// Whether the exit code is invalid: the watchdog terminated the command, or a process ran without the lease.
    pub(super) is_exit_code_invalid: bool,
    /// Whether the supervisor was notified of the watchdog's exit.
    pub(super) is_reaped: bool,
}

impl ProcessTree {
    pub(super) fn new(
        (lease_id, slot, job_index): (u64, ConcurrencySlotId, usize),
        ttl: Duration,
        until: TimeSinceBoot,
    ) -> Self {
        Self {
            lease_id,
            slot,
            job_index,
            watchdog: Some(Watchdog::new(ttl, until, false)),
            events: VecDeque::new(),
            next_tick: TimeSinceBoot::ZERO,
            is_watchdog_stopped: false,
            watchdog_hangs_until: TimeSinceBoot::ZERO,
            processes: Vec::new(),
            exit_message: None,
            is_exit_code_invalid: false,
            is_reaped: false,
        }
    }

    pub(super) fn is_running(&self) -> bool {
        !self.processes.is_empty()
    }

    pub(super) fn has_watchdog(&self) -> bool {
        self.watchdog.is_some()
    }

    /// Returns whether the watchdog would terminate the processes even without the lease holder.
    pub(super) fn has_working_watchdog(&self, now: TimeSinceBoot) -> bool {
        !self.is_watchdog_stopped
            && now >= self.watchdog_hangs_until
            && (self.has_watchdog() || !self.is_running())
    }

    pub(super) fn send(&mut self, message: SupervisorMessage) {
        self.is_watchdog_stopped = false;
        self.events.push_back(WatchdogEvent::Message(message));
    }

    pub(super) fn orphan_watchdog(&mut self) {
        self.is_watchdog_stopped = false;
        self.is_reaped = true;
        // A former bug with `gzip`: a helper process without a watchdog kept running after its holder died.
        inject_bug!(HelperWithoutWatchdog, self.watchdog = None);
        self.events.push_back(WatchdogEvent::Orphaned);
    }

    pub(super) fn kill_watchdog(&mut self) {
        self.watchdog = None;
        self.is_watchdog_stopped = false;
        self.watchdog_hangs_until = TimeSinceBoot::ZERO;
    }

    /// Kills the processes that a dead watchdog left behind, as the real lease holder does.
    pub(super) fn kill_orphans(&mut self) {
        self.processes.clear();
    }

    pub(super) fn step(&mut self, now: TimeSinceBoot, random: &mut ChaCha8Rng) -> CheckResult {
        self.reap_exited_processes(now);
        if self.is_watchdog_stopped || now < self.watchdog_hangs_until {
            return Ok(());
        }
        let Some(watchdog) = &mut self.watchdog else { return Ok(()) };

        let is_before_next_tick = self.events.is_empty() && now < self.next_tick;
        self.events.drain(..).for_each(|event| watchdog.handle(now, event));
        watchdog.tick(now);
        self.next_tick = watchdog.next_tick();

        while let Some(action) = self.watchdog.as_mut().and_then(Watchdog::poll_action) {
            if is_before_next_tick {
                return Err(format!("MISSED TICK: a watchdog emitted {action:?} at {now:?}"));
            }
            self.execute(action, now, random);
        }

        self.reap_exited_processes(now);
        Ok(())
    }

    fn execute(&mut self, action: WatchdogAction, now: TimeSinceBoot, random: &mut ChaCha8Rng) {
        match action {
            WatchdogAction::Start => {
                let count = random.random_range(1..=3);
                self.processes = (0..count).map(|at| Process::random(random, now, at == 0)).collect();
            }
            WatchdogAction::Signal(UnixSignal::Terminate) => {
                self.processes.iter_mut().filter(|it| it.is_main_process).for_each(|it| it.terminate(now));
            }
            WatchdogAction::TerminateAll => self.processes.iter_mut().for_each(|it| it.terminate(now)),
            WatchdogAction::KillAll => {
                self.is_exit_code_invalid = true;
                self.processes.iter_mut().for_each(|it| it.ends_at = now);
            }
            WatchdogAction::ContinueAll => self.is_exit_code_invalid = true,
            WatchdogAction::Report(report) => {
                self.exit_message = Some(report);
                self.watchdog = None;
            }
            WatchdogAction::Signal(_) | WatchdogAction::Warn(_) => {}
        }
    }

    fn reap_exited_processes(&mut self, now: TimeSinceBoot) {
        let ran = self.is_running();
        for ended in self.processes.extract_if(.., |process| now >= process.ends_at) {
            // The exit code is 0 even after SIGTERM, as with many real programs.
            self.events.extend(ended.is_main_process.then_some(WatchdogEvent::CommandExited(0)));
        }
        self.events.extend((ran && !self.is_running()).then_some(WatchdogEvent::AllExited));
    }
}
