//! The watchdog: starts one command, and terminates it unless a lease renewal arrives in time.
//!
//! The watchdog runs in its own process, so it works even if the lease holder is partitioned, frozen, stuck or dead.
//!
//! ```text
//!   renewed                                  SIGTERM        SIGKILL   until
//!   ───┬────────────────────────────────────────┬──────────────┬────────┬──►
//!      │            the command runs            │◄─── a quarter of ttl ─►│
//! ```
//!
//! The watchdog supervises the command and all its descendants. The command counts as finished when the last of these
//! processes has exited.

use alloc::collections::VecDeque;
use core::time::Duration;

use sequor_injected_bugs::inject_bug;

use crate::{
    KILL_TIMEOUT, SupervisorMessage, TerminationCause, TimeSinceBoot, UnixSignal, WatchdogExitMessage,
    sigkill_deadline, sigterm_deadline,
};

/// How long to wait for processes to exit after SIGKILL. Processes of another user cannot be killed at all.
pub const EXIT_AFTER_KILL_TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum interval between two rounds of SIGKILL, which repeat because a process may have forked meanwhile. The
/// interval grows slowly.
const KILL_INTERVAL_MIN: Duration = Duration::from_millis(2);
const KILL_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The delay before the first warning that descendants have outlived the command.
const FIRST_WARNING_DELAY: Duration = Duration::from_secs(1);
const WARN_INTERVAL: Duration = Duration::from_secs(3600);
/// The exit codes of a command that was terminated by SIGHUP, SIGINT, SIGQUIT or SIGTERM.
const SIGNAL_EXIT_CODES: [u8; 4] = [129, 130, 131, 143];

/// An input to a [`Watchdog`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchdogEvent {
    /// A message from the supervisor.
    Message(SupervisorMessage),
    /// The lease holder has died.
    Orphaned,
    /// The command's own process exited with this code, in shell convention.
    CommandExited(u8),
    /// All processes have exited.
    AllExited,
}

/// An action that the driver of a [`Watchdog`] must execute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchdogAction {
    /// Start the command.
    Start,
    /// Send a signal to the command's own process.
    Signal(UnixSignal),
    /// Send SIGTERM to all processes.
    TerminateAll,
    /// Send SIGCONT to all processes, so that stopped ones can exit.
    ContinueAll,
    /// Send SIGKILL to all processes.
    KillAll,
    /// Log a warning, with the names of the processes that are still running.
    Warn(WatchdogWarning),
    /// Send the exit message to the supervisor and exit. This is the last action.
    Report(WatchdogExitMessage),
}

/// A warning from a watchdog about remaining processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchdogWarning {
    /// The command has exited, but some of its descendants are still running.
    DescendantsRunning,
    /// Some processes have not exited after SIGKILL.
    SurvivedKill,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WatchdogStage {
    /// The command has not started, because the lease has too little time left.
    Waiting,
    Running,
    /// The command exited with this code. Its descendants may still be running.
    Exited(u8),
    Reported,
}

/// The state of the repeated rounds of SIGKILL.
#[derive(Clone, Copy, Debug)]
struct KillRounds {
    started_at: TimeSinceBoot,
    next_round_at: TimeSinceBoot,
    has_warned: bool,
}

/// A sans-io state machine that starts one command, and terminates it and its descendants before the lease can expire.
/// Pass it [`WatchdogEvent`]s and the current time, and execute the [`WatchdogAction`]s that it emits.
#[derive(Debug)]
pub struct Watchdog {
    lease_ttl: Duration,
    /// Whether descendants may keep running after the command exits, without being waited for.
    leaves_descendants_running: bool,
    lease_valid_until: TimeSinceBoot,
    stage: WatchdogStage,
    /// Why the command is being terminated, and the deadline for SIGKILL. A later renewal does not reset this.
    termination_cause_and_deadline: Option<(TerminationCause, TimeSinceBoot)>,
    sigkill_retries: Option<KillRounds>,
    /// Whether termination was requested. If so, descendants that outlive the command get SIGTERM.
    is_termination_requested: bool,
    next_warning_at: Option<TimeSinceBoot>,
    actions: VecDeque<WatchdogAction>,
}

impl Watchdog {
    /// Creates a watchdog for a lease with the given `lease_ttl` that is guaranteed valid until `until`. If
    /// `leaves_descendants_running`, it does not wait for descendants after the command exits.
    #[must_use]
    pub fn new(lease_ttl: Duration, until: TimeSinceBoot, leaves_descendants_running: bool) -> Self {
        let stage = WatchdogStage::Waiting;
        let actions = VecDeque::new();
        Self {
            lease_ttl,
            leaves_descendants_running,
            lease_valid_until: until,
            stage,
            termination_cause_and_deadline: None,
            sigkill_retries: None,
            is_termination_requested: false,
            next_warning_at: None,
            actions,
        }
    }

    /// Handles an event. Pass all queued events before the next [`Watchdog::tick`], because one of them may be a
    /// renewal.
    pub fn handle(&mut self, now: TimeSinceBoot, event: WatchdogEvent) {
        match event {
            _ if self.stage == WatchdogStage::Reported => {}
            WatchdogEvent::Message(SupervisorMessage::ValidUntil(until)) => self.lease_valid_until = until,
            WatchdogEvent::Message(SupervisorMessage::Terminate) => {
                self.terminate(now, TerminationCause::Requested, now + KILL_TIMEOUT);
            }
            WatchdogEvent::Message(SupervisorMessage::Signal { signal, is_delivered }) => {
                self.forward_signal(signal, is_delivered);
            }
            WatchdogEvent::Orphaned => self.lease_valid_until = TimeSinceBoot::ZERO,
            WatchdogEvent::CommandExited(code) => {
                self.stage = WatchdogStage::Exited(code);
                self.next_warning_at = Some(now + FIRST_WARNING_DELAY);
                let is_over =
                    self.leaves_descendants_running && self.termination_cause_and_deadline.is_none();
                inject_bug!(DescendantsStay if self.termination_cause_and_deadline.is_some(), let is_over = true);
                if is_over {
                    self.report_exit(now);
                } else if self.is_termination_requested || SIGNAL_EXIT_CODES.contains(&code) {
                    self.actions.push_back(WatchdogAction::TerminateAll);
                }
            }
            WatchdogEvent::AllExited => self.report_exit(now),
        }
    }

    /// Processes the deadlines that have expired by `now`.
    pub fn tick(&mut self, now: TimeSinceBoot) {
        let (sigterm_at, sigkill_at) = self.lease_deadlines();
        match self.stage {
            WatchdogStage::Reported => return,
            WatchdogStage::Waiting if self.termination_cause_and_deadline.is_some() || now >= sigkill_at => {
                return self.report_exit(now);
            }
            WatchdogStage::Waiting if now >= sigterm_at => return,
            WatchdogStage::Waiting => {
                self.stage = WatchdogStage::Running;
                self.actions.push_back(WatchdogAction::Start);
            }
            WatchdogStage::Running | WatchdogStage::Exited(_) => {}
        }

        if now >= sigterm_at {
            self.terminate(now, TerminationCause::LeaseExpiring, sigkill_at);
        }

        if self.next_sigkill_at().is_some_and(|at| now >= at) {
            self.kill(now);
        } else if self.next_warning_at.is_some_and(|at| now >= at) {
            self.next_warning_at = Some(now + WARN_INTERVAL);
            self.actions.extend(
                self.sigkill_retries
                    .is_none()
                    .then_some(WatchdogAction::Warn(WatchdogWarning::DescendantsRunning)),
            );
        }
    }

    /// Returns when [`Watchdog::tick`] must be called next.
    #[must_use]
    pub fn next_tick(&self) -> TimeSinceBoot {
        let (sigterm_at, sigkill_at) = self.lease_deadlines();
        let next = if self.stage == WatchdogStage::Waiting {
            sigkill_at
        } else {
            self.next_sigkill_at().unwrap_or(sigterm_at)
        };
        self.next_warning_at.map_or(next, |at| at.min(next))
    }

    /// Returns the next action to execute, if any.
    pub fn poll_action(&mut self) -> Option<WatchdogAction> {
        self.actions.pop_front()
    }

    /// Returns the SIGTERM and SIGKILL deadlines that follow from the lease.
    fn lease_deadlines(&self) -> (TimeSinceBoot, TimeSinceBoot) {
        let until = self.lease_valid_until;
        inject_bug!(WatchdogTrustsItsHolder if !until.is_zero(), let until = TimeSinceBoot::MAX);
        (sigterm_deadline(until, self.lease_ttl), sigkill_deadline(until, self.lease_ttl))
    }

    /// Returns when the next round of SIGKILL is due.
    fn next_sigkill_at(&self) -> Option<TimeSinceBoot> {
        let first = self.termination_cause_and_deadline.map(|(_, at)| at.min(self.lease_deadlines().1));
        self.sigkill_retries.map(|kill_rounds| kill_rounds.next_round_at).or(first)
    }

    fn terminate(&mut self, now: TimeSinceBoot, cause: TerminationCause, kill_at: TimeSinceBoot) {
        if self.termination_cause_and_deadline.is_some() {
            return;
        }
        self.termination_cause_and_deadline = Some((cause, kill_at));
        inject_bug!(NoSigkill, self.termination_cause_and_deadline = Some((cause, TimeSinceBoot::MAX)));

        // Send SIGTERM and SIGCONT only before the lease's SIGKILL deadline. After it, a stopped process must not
        // resume even briefly.
        if self.stage != WatchdogStage::Waiting && now < self.lease_deadlines().1 {
            self.forward_signal(UnixSignal::Terminate, false);
            self.actions.push_back(WatchdogAction::ContinueAll);
        }
    }

    fn forward_signal(&mut self, signal: UnixSignal, is_delivered: bool) {
        self.is_termination_requested |= signal.requests_termination();
        match self.stage {
            WatchdogStage::Running if !is_delivered => self.actions.push_back(WatchdogAction::Signal(signal)),
            WatchdogStage::Exited(_) if signal.requests_termination() => {
                self.actions.push_back(WatchdogAction::TerminateAll);
            }
            WatchdogStage::Waiting if signal.requests_termination() => {
                self.termination_cause_and_deadline =
                    Some((TerminationCause::Requested, TimeSinceBoot::ZERO));
            }
            _ => {}
        }
    }

    fn kill(&mut self, now: TimeSinceBoot) {
        let kill_rounds = self.sigkill_retries.get_or_insert(KillRounds {
            started_at: now,
            next_round_at: now,
            has_warned: false,
        });
        let waited = now - kill_rounds.started_at;
        kill_rounds.next_round_at = now + (waited / 20).clamp(KILL_INTERVAL_MIN, KILL_INTERVAL_MAX);
        self.actions.push_back(WatchdogAction::KillAll);
        if waited < EXIT_AFTER_KILL_TIMEOUT {
            return;
        }

        if !core::mem::replace(&mut kill_rounds.has_warned, true) {
            self.actions.push_back(WatchdogAction::Warn(WatchdogWarning::SurvivedKill));
        }

        // While the lease is valid, keep waiting for the processes that survived SIGKILL: holding the lease keeps other
        // holders from running alongside them.
        if now >= self.lease_valid_until {
            self.report_exit(now);
        }
    }

    fn report_exit(&mut self, now: TimeSinceBoot) {
        // The exit code counts only if the lease is still valid. It may have expired unnoticed while the machine was
        // suspended.
        let is_in_time = now < self.lease_valid_until;
        inject_bug!(LateSuccess, let is_in_time = true);
        self.actions.push_back(WatchdogAction::Report(
            match (self.termination_cause_and_deadline, self.stage) {
                (Some((cause, _)), _) => WatchdogExitMessage::Terminated(cause),
                (None, WatchdogStage::Exited(code)) if is_in_time => WatchdogExitMessage::Exited(code),
                (None, _) => WatchdogExitMessage::Terminated(TerminationCause::LeaseExpiring),
            },
        ));
        self.stage = WatchdogStage::Reported;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at_second(seconds: f64) -> TimeSinceBoot {
        TimeSinceBoot::from_secs_f64(seconds)
    }

    /// Returns a running watchdog with a 20 s lease that is valid until second 20.
    fn started_watchdog() -> Watchdog {
        let mut watchdog = Watchdog::new(at_second(20.), at_second(20.), false);
        assert_eq!(actions_after_events(&mut watchdog, 0., &[]), [WatchdogAction::Start]);
        watchdog
    }

    fn actions_after_events(
        watchdog: &mut Watchdog,
        now: f64,
        events: &[WatchdogEvent],
    ) -> Vec<WatchdogAction> {
        events.iter().for_each(|event| watchdog.handle(at_second(now), *event));
        watchdog.tick(at_second(now));
        core::iter::from_fn(|| watchdog.poll_action()).collect()
    }

    #[test]
    fn sigterm_precedes_sigkill_and_a_late_renewal_cancels_neither() {
        let mut watchdog = started_watchdog();
        assert_eq!(watchdog.next_tick(), at_second(15.));
        assert_eq!(
            actions_after_events(&mut watchdog, 15., &[]),
            [WatchdogAction::Signal(UnixSignal::Terminate), WatchdogAction::ContinueAll]
        );
        assert_eq!(
            actions_after_events(
                &mut watchdog,
                16.,
                &[WatchdogEvent::Message(SupervisorMessage::ValidUntil(at_second(36.)))]
            ),
            []
        );
        assert_eq!(watchdog.next_tick(), at_second(19.));
        assert_eq!(actions_after_events(&mut watchdog, 19., &[]), [WatchdogAction::KillAll]);
    }

    #[test]
    fn watchdog_that_wakes_after_the_deadline_skips_sigterm() {
        assert_eq!(actions_after_events(&mut started_watchdog(), 60., &[]), [WatchdogAction::KillAll]);
    }

    #[test]
    fn command_starts_only_if_the_lease_has_enough_time_left() {
        let waiting = || Watchdog::new(at_second(20.), at_second(20.), false);
        assert_eq!(actions_after_events(&mut waiting(), 16., &[]), []);
        assert_eq!(
            actions_after_events(
                &mut waiting(),
                16.,
                &[WatchdogEvent::Message(SupervisorMessage::ValidUntil(at_second(36.)))]
            ),
            [WatchdogAction::Start]
        );
        assert_eq!(
            actions_after_events(&mut waiting(), 19., &[]),
            [WatchdogAction::Report(WatchdogExitMessage::Terminated(TerminationCause::LeaseExpiring))]
        );
    }

    #[test]
    fn unkillable_processes_are_reported_and_keep_the_lock_until_expiry() {
        let mut watchdog = started_watchdog();
        actions_after_events(&mut watchdog, 0., &[WatchdogEvent::Message(SupervisorMessage::Terminate)]);
        assert_eq!(actions_after_events(&mut watchdog, 10., &[]), [WatchdogAction::KillAll]);
        assert_eq!(
            actions_after_events(&mut watchdog, 12., &[]),
            [WatchdogAction::KillAll, WatchdogAction::Warn(WatchdogWarning::SurvivedKill)]
        );
        assert_eq!(actions_after_events(&mut watchdog, 19., &[]), [WatchdogAction::KillAll]);
        assert_eq!(
            actions_after_events(&mut watchdog, 20., &[])[1],
            WatchdogAction::Report(WatchdogExitMessage::Terminated(TerminationCause::Requested))
        );
    }

    #[test]
    fn ctrl_c_reaches_the_command_once_and_terminates_its_descendants() {
        let mut watchdog = started_watchdog();
        let ctrl_c = WatchdogEvent::Message(SupervisorMessage::Signal {
            signal: UnixSignal::Interrupt,
            is_delivered: true,
        });
        assert_eq!(actions_after_events(&mut watchdog, 1., &[ctrl_c]), []);
        assert_eq!(
            actions_after_events(&mut watchdog, 2., &[WatchdogEvent::CommandExited(1)]),
            [WatchdogAction::TerminateAll]
        );
        assert_eq!(
            actions_after_events(&mut watchdog, 2., &[WatchdogEvent::AllExited]),
            [WatchdogAction::Report(WatchdogExitMessage::Exited(1))]
        );
    }
}
