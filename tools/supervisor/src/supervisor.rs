//! The supervisor: manages the commands that run under one lease.
//!
//! The caller acquires a *slot*, starts a command in it, records the outcome, and releases the slot. The supervisor
//! *stops* for one of four reasons. It then hands out no more slots, and exits when all slots are released.
//!
//! | stop reason | its commands | outcomes that are not recorded yet |
//! |---|---|---|
//! | the lease is lost | are killed | are awaited: the cluster may still accept them |
//! | a signal | get it, or are terminated after a grace period: [`SignalPolicy`] | are awaited, for up to the TTL |
//! | a second signal | are killed, unless signals are forwarded to them | are abandoned |
//! | the cluster rejects this holder | are terminated | are abandoned |

use alloc::collections::{BTreeMap, VecDeque};
use core::time::Duration;

use sequor_injected_bugs::inject_bug;

use crate::{
    SupervisorMessage, TerminationCause, TimeSinceBoot, UnixSignal, WatchdogExitMessage, sigkill_deadline,
};

/// A signal that repeats within this window is a duplicate: it was sent to both the process and its group.
const DUPLICATE_SIGNAL_WINDOW: Duration = Duration::from_millis(200);
/// How long to wait for a process or task that only needs to get CPU time.
const SCHEDULING_ALLOWANCE: Duration = Duration::from_secs(1);
/// Minimum interval between two warnings that all slots are in use.
const FULL_WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// The exit code of a command that was killed with SIGKILL, in shell convention.
const SIGKILL_EXIT_CODE: u8 = 137;

/// The configuration of a [`Supervisor`].
#[derive(Clone, Copy, Debug)]
pub struct SupervisorConfig {
    /// Maximum number of concurrent commands.
    pub max_concurrent_commands: usize,
    /// How to handle SIGTERM, SIGINT and SIGHUP.
    pub on_signal: SignalPolicy,
}

/// How the lease holder handles a termination signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SignalPolicy {
    /// Forward the signal to the command, which decides what to do.
    Forward,
    /// Shut down the lease holder. Its commands may keep running for this grace period.
    ShutdownAfter(Duration),
}

/// Identifies a concurrency slot, in which one command runs at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConcurrencySlotId(u64);

/// An input to a [`Supervisor`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SupervisorEvent {
    /// The lease was renewed, and is guaranteed valid until this time.
    Renewed(TimeSinceBoot),
    /// The lease has ended, or its lock was deleted.
    Lost,
    /// The cluster's ACL denied a request of this lease holder.
    Rejected,
    /// The lease holder received a signal. The `bool` is true if a terminal has also delivered the signal to the
    /// commands.
    Signal(UnixSignal, bool),
    /// The caller wants the command in this slot terminated gracefully.
    Cancel(ConcurrencySlotId),
    /// The caller wants the command in this slot killed.
    Kill(ConcurrencySlotId),
    /// The caller no longer needs the slot. A command that still runs in it is killed.
    Release(ConcurrencySlotId),
    /// The slot's watchdog and all its processes have exited. The exit message is `None` if the watchdog was killed.
    WatchdogExited(ConcurrencySlotId, Option<WatchdogExitMessage>),
    /// The caller has finished, and will start no more commands.
    Finished,
}

/// An action that the driver of a [`Supervisor`] must execute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SupervisorAction {
    /// Send a message to the slot's watchdog, and resume the watchdog if it is stopped.
    Send(ConcurrencySlotId, SupervisorMessage),
    /// The watchdog is unresponsive: kill it and all its processes.
    Kill(ConcurrencySlotId),
    /// Report to the caller how its command ended. Emitted exactly once for each started command.
    Ended(ConcurrencySlotId, CommandOutcome),
    /// Log a warning.
    Warn(SupervisorWarning),
    /// Release the lease: no process runs under it.
    ReleaseLease,
    /// Abort the caller and exit. This is the last action.
    Exit,
}

/// How a command and all its descendants ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandOutcome {
    /// The command exited on its own with this code, in shell convention.
    Code(u8),
    /// The command exceeded its timeout.
    TimedOut,
    /// The caller cancelled the command.
    Cancelled,
    /// The lease was not renewed in time.
    Lost,
    /// The supervisor is stopping.
    Stopped,
}

/// The reason why a supervisor stops. If several apply, the one that is declared last takes precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SupervisorStopReason {
    /// The lease is lost, so another client may hold the lock.
    Lost,
    /// A signal requested a shutdown.
    Signal(UnixSignal),
    /// A second signal requested an immediate shutdown.
    Forced(UnixSignal),
    /// The cluster denied this lease holder access.
    Rejected,
}

/// A warning from a supervisor to the user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SupervisorWarning {
    /// A command is waiting to start, and all slots are in use. Contains the number of slots.
    Full(usize),
    /// The supervisor starts no new commands, and the running ones get SIGTERM after this grace period.
    GracePeriod(Duration),
    /// A watchdog was killed externally, so its command was killed too.
    WatchdogKilled,
    /// The supervisor exits with this number of outcomes unrecorded.
    UnrecordedOutcomes(usize),
}

#[derive(Debug)]
struct SlotState {
    command: Option<TrackedCommand>,
    /// When the slot's last command ended.
    idle_since: TimeSinceBoot,
    is_released: bool,
}

#[derive(Debug, Default)]
struct TrackedCommand {
    deadline: Option<TimeSinceBoot>,
    /// Why the supervisor is terminating the command.
    termination_reason: Option<CommandOutcome>,
    /// Whether the watchdog was instructed to kill the command.
    is_kill_requested: bool,
    /// When to kill the watchdog itself, if it has not killed the command by then.
    kill_watchdog_at: Option<TimeSinceBoot>,
}

/// A sans-io state machine that manages the commands under one lease. Pass it [`SupervisorEvent`]s and the current
/// time, and execute the [`SupervisorAction`]s that it emits.
#[derive(Debug)]
pub struct Supervisor {
    config: SupervisorConfig,
    lease_ttl: Duration,
    lease_valid_until: TimeSinceBoot,
    /// Whether the lease is lost. A later renewal does not reset this.
    is_lease_lost: bool,
    is_access_denied: bool,
    /// The last termination signal, and when it arrived.
    last_termination_signal: Option<(UnixSignal, TimeSinceBoot)>,
    is_stop_forced: bool,
    is_work_finished: bool,
    has_exited: bool,
    slots: BTreeMap<ConcurrencySlotId, SlotState>,
    next_slot: ConcurrencySlotId,
    slots_full_warned_at: Option<TimeSinceBoot>,
    actions: VecDeque<SupervisorAction>,
}

impl Supervisor {
    /// Creates a supervisor for a lease with the given `lease_ttl` that is guaranteed valid until `until`.
    #[must_use]
    pub fn new(config: SupervisorConfig, lease_ttl: Duration, until: TimeSinceBoot) -> Self {
        Self {
            config,
            lease_ttl,
            lease_valid_until: until,
            is_lease_lost: false,
            is_access_denied: false,
            last_termination_signal: None,
            is_stop_forced: false,
            is_work_finished: false,
            has_exited: false,
            slots: BTreeMap::new(),
            next_slot: ConcurrencySlotId(0),
            slots_full_warned_at: None,
            actions: VecDeque::new(),
        }
    }

    /// Returns the reason why the supervisor is stopping, if it is.
    #[must_use]
    pub fn stop_reason(&self) -> Option<SupervisorStopReason> {
        match self.last_termination_signal {
            _ if self.is_access_denied => Some(SupervisorStopReason::Rejected),
            Some((signal, _)) if self.is_stop_forced => Some(SupervisorStopReason::Forced(signal)),
            Some((signal, _)) => Some(SupervisorStopReason::Signal(signal)),
            None => self.is_lease_lost.then_some(SupervisorStopReason::Lost),
        }
    }

    /// Acquires a slot for a command that is waiting to start. Returns `None` if the supervisor is stopping, or if all
    /// slots are in use.
    pub fn acquire_slot(&mut self, now: TimeSinceBoot) -> Option<ConcurrencySlotId> {
        self.tick(now);
        if self.stop_reason().is_some() || self.is_work_finished {
            return None;
        }

        if self.slots.len() >= self.config.max_concurrent_commands {
            if self.slots_full_warned_at.is_none_or(|at| now >= at + FULL_WARNING_INTERVAL) {
                inject_bug!(NoWarningWhenFull, return None);
                self.slots_full_warned_at = Some(now);
                self.actions.push_back(SupervisorAction::Warn(SupervisorWarning::Full(
                    self.config.max_concurrent_commands,
                )));
            }
            return None;
        }

        let slot = self.next_slot;
        self.next_slot.0 += 1;
        self.slots.insert(slot, SlotState { command: None, idle_since: now, is_released: false });
        Some(slot)
    }

    /// Registers the start of a command with the optional timeout `limit`. Returns the time until which the lease is
    /// valid; pass it to the command's watchdog. Returns `None` if the command must not start because the supervisor is
    /// stopping.
    ///
    /// # Panics
    /// Panics if the caller does not hold the slot, or if another command runs in it.
    pub fn start_command(
        &mut self,
        now: TimeSinceBoot,
        slot: ConcurrencySlotId,
        limit: Option<Duration>,
    ) -> Option<TimeSinceBoot> {
        self.tick(now);
        let is_in_grace = !self.is_lease_lost && self.signal_grace_deadline().is_some_and(|at| now < at);
        if self
            .stop_reason()
            .is_some_and(|stop| !(is_in_grace && matches!(stop, SupervisorStopReason::Signal(_))))
        {
            return None;
        }

        let command = TrackedCommand {
            deadline: limit.map(|limit| now.saturating_add(limit)),
            ..TrackedCommand::default()
        };
        let state = self.slots.get_mut(&slot).expect("the caller holds the slot");
        assert!(state.command.replace(command).is_none(), "a slot runs one command at a time");
        Some(self.lease_valid_until)
    }

    /// Handles an event. The caller must call [`Supervisor::tick`] afterwards.
    pub fn handle(&mut self, now: TimeSinceBoot, event: SupervisorEvent) {
        match event {
            SupervisorEvent::Renewed(until) => self.on_lease_renewed(until),
            SupervisorEvent::Lost => self.on_lease_lost(now),
            SupervisorEvent::Rejected => {
                self.is_access_denied = true;
                inject_bug!(RejectedHolderKeepsLease, self.is_access_denied = false);
            }
            SupervisorEvent::Signal(signal, is_delivered) => self.handle_signal(now, signal, is_delivered),
            SupervisorEvent::Cancel(slot) => self.terminate(slot, CommandOutcome::Cancelled),
            SupervisorEvent::Kill(slot) => self.kill(now, slot, CommandOutcome::Cancelled),
            SupervisorEvent::Release(slot) => {
                self.slots.entry(slot).and_modify(|state| state.is_released = true);
                self.kill(now, slot, CommandOutcome::Cancelled);
            }
            SupervisorEvent::WatchdogExited(slot, report) => self.on_watchdog_exit(now, slot, report),
            SupervisorEvent::Finished => self.is_work_finished = true,
        }
        self.slots.retain(|_, state| !state.is_released || state.command.is_some());
    }

    /// Processes the deadlines that have expired by `now`.
    pub fn tick(&mut self, now: TimeSinceBoot) {
        if now >= sigkill_deadline(self.lease_valid_until, self.lease_ttl) {
            self.on_lease_lost(now);
        }

        let is_grace_over = self.signal_grace_deadline().is_some_and(|at| now >= at);
        for slot in self.running_slots() {
            let Some(command) = self.command_in_slot(slot) else { continue };
            let is_timed_out = command.deadline.is_some_and(|at| now >= at);
            if command.kill_watchdog_at.take_if(|at| now >= *at).is_some() {
                self.actions.push_back(SupervisorAction::Kill(slot));
            } else if self.is_stop_forced || self.is_work_finished {
                self.kill(now, slot, CommandOutcome::Stopped);
            } else if is_timed_out {
                self.terminate(slot, CommandOutcome::TimedOut);
            } else if is_grace_over || self.is_access_denied {
                self.terminate(slot, CommandOutcome::Stopped);
            }
        }

        if self.exit_at().is_some_and(|at| now >= at) {
            self.exit();
        }
    }

    /// Returns when [`Supervisor::tick`] must be called next, or `None` if only an event can change the state.
    #[must_use]
    pub fn next_tick(&self) -> Option<TimeSinceBoot> {
        let deadlines = |command: &TrackedCommand| match command.termination_reason {
            Some(_) => [command.kill_watchdog_at, None],
            None => [command.deadline, self.signal_grace_deadline()],
        };
        let commands = self.slots.values().filter_map(|state| state.command.as_ref());
        let lease = (!self.is_lease_lost).then(|| sigkill_deadline(self.lease_valid_until, self.lease_ttl));
        commands.flat_map(deadlines).chain([lease, self.exit_at()]).flatten().min()
    }

    /// Returns the next action to execute, if any.
    pub fn poll_action(&mut self) -> Option<SupervisorAction> {
        self.actions.pop_front()
    }

    fn command_in_slot(&mut self, slot: ConcurrencySlotId) -> Option<&mut TrackedCommand> {
        self.slots.get_mut(&slot)?.command.as_mut()
    }

    fn running_slots(&self) -> alloc::vec::Vec<ConcurrencySlotId> {
        self.slots.iter().filter(|(_, it)| it.command.is_some()).map(|(slot, _)| *slot).collect()
    }

    /// Returns when the grace period after a signal ends.
    fn signal_grace_deadline(&self) -> Option<TimeSinceBoot> {
        match (self.last_termination_signal, self.config.on_signal) {
            (Some((_, at)), SignalPolicy::ShutdownAfter(grace)) => Some(at.saturating_add(grace)),
            _ => None,
        }
    }

    fn on_lease_renewed(&mut self, until: TimeSinceBoot) {
        // Ignore jitter: two readings of the same renewal differ slightly.
        if self.is_lease_lost || until <= self.lease_valid_until + self.lease_ttl / 100 {
            return;
        }

        self.lease_valid_until = until;
        for (slot, state) in &self.slots {
            if state.command.as_ref().is_some_and(|command| !command.is_kill_requested) {
                self.actions.push_back(SupervisorAction::Send(*slot, SupervisorMessage::ValidUntil(until)));
            }
        }
    }

    fn on_lease_lost(&mut self, now: TimeSinceBoot) {
        self.is_lease_lost = true;
        self.running_slots().into_iter().for_each(|slot| self.kill(now, slot, CommandOutcome::Lost));
    }

    fn handle_signal(&mut self, now: TimeSinceBoot, signal: UnixSignal, is_delivered: bool) {
        let running = self.running_slots();
        let is_forwarded = self.config.on_signal == SignalPolicy::Forward && !running.is_empty();
        if is_forwarded {
            let message = SupervisorMessage::Signal { signal, is_delivered };
            self.actions.extend(running.iter().map(|slot| SupervisorAction::Send(*slot, message)));
        }

        // A forwarded SIGQUIT does not stop the supervisor, because many programs only dump their stacks on it.
        if !signal.requests_termination() || is_forwarded && signal == UnixSignal::Quit {
            return;
        }

        match (self.last_termination_signal, self.config.on_signal) {
            (Some((_, at)), _) if now < at + DUPLICATE_SIGNAL_WINDOW => return,
            (Some(_), _) => self.is_stop_forced |= !is_forwarded,
            (None, SignalPolicy::ShutdownAfter(grace)) if !running.is_empty() => {
                self.actions.push_back(SupervisorAction::Warn(SupervisorWarning::GracePeriod(grace)));
            }
            (None, _) => {}
        }
        self.last_termination_signal = Some((signal, now));
    }

    fn terminate(&mut self, slot: ConcurrencySlotId, reason: CommandOutcome) {
        if let Some(command) =
            self.command_in_slot(slot).filter(|command| command.termination_reason.is_none())
        {
            command.termination_reason = Some(reason);
            self.actions.push_back(SupervisorAction::Send(slot, SupervisorMessage::Terminate));
        }
    }

    fn kill(&mut self, now: TimeSinceBoot, slot: ConcurrencySlotId, reason: CommandOutcome) {
        let kill_at = self.lease_valid_until.min(now + SCHEDULING_ALLOWANCE);
        if let Some(command) = self.command_in_slot(slot).filter(|command| !command.is_kill_requested) {
            command.is_kill_requested = true;
            command.kill_watchdog_at = Some(kill_at);
            command.termination_reason.get_or_insert(reason);
            self.actions
                .push_back(SupervisorAction::Send(slot, SupervisorMessage::ValidUntil(TimeSinceBoot::ZERO)));
        }
    }

    fn on_watchdog_exit(
        &mut self,
        now: TimeSinceBoot,
        slot: ConcurrencySlotId,
        report: Option<WatchdogExitMessage>,
    ) {
        let Some(state) = self.slots.get_mut(&slot) else { return };
        let Some(command) = state.command.take() else { return };

        state.idle_since = now;
        let ending = match (report, command.termination_reason) {
            // The command exited before the termination request reached the watchdog.
            (Some(WatchdogExitMessage::Exited(code)), _) => CommandOutcome::Code(code),
            (_, Some(ending)) => ending,
            (Some(WatchdogExitMessage::Terminated(TerminationCause::LeaseExpiring)), None) => {
                CommandOutcome::Lost
            }
            (Some(WatchdogExitMessage::Terminated(TerminationCause::Requested)), None) => {
                CommandOutcome::Stopped
            }
            (None, None) => {
                self.actions.push_back(SupervisorAction::Warn(SupervisorWarning::WatchdogKilled));
                CommandOutcome::Code(SIGKILL_EXIT_CODE)
            }
        };
        self.actions.push_back(SupervisorAction::Ended(slot, ending));
    }

    /// Returns when the supervisor exits, given its current state.
    fn exit_at(&self) -> Option<TimeSinceBoot> {
        let is_running = self.slots.values().any(|state| state.command.is_some());
        inject_bug!(LeaseReleasedEarly, let is_running = false);
        if self.has_exited || is_running {
            return None;
        }

        let idle_since = self.slots.values().map(|state| state.idle_since).max();
        match (self.stop_reason(), self.last_termination_signal, idle_since) {
            _ if self.is_work_finished || self.is_access_denied || self.is_stop_forced => {
                Some(TimeSinceBoot::ZERO)
            }
            (Some(_), _, None) => Some(TimeSinceBoot::ZERO),
            (_, Some((_, at)), Some(since)) => {
                Some(since.max(at) + if self.is_lease_lost { SCHEDULING_ALLOWANCE } else { self.lease_ttl })
            }
            _ => None,
        }
    }

    fn exit(&mut self) {
        self.has_exited = true;
        if !self.slots.is_empty()
            && matches!(self.stop_reason(), Some(SupervisorStopReason::Signal(_)))
            && !self.is_work_finished
        {
            self.actions
                .push_back(SupervisorAction::Warn(SupervisorWarning::UnrecordedOutcomes(self.slots.len())));
        }

        self.actions.extend(
            (!self.is_lease_lost)
                .then_some(SupervisorAction::ReleaseLease)
                .into_iter()
                .chain([SupervisorAction::Exit]),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TERM: SupervisorEvent = SupervisorEvent::Signal(UnixSignal::Terminate, false);

    fn at_second(seconds: f64) -> TimeSinceBoot {
        TimeSinceBoot::from_secs_f64(seconds)
    }

    /// Returns a supervisor with one running command and a 20 s lease that is valid until second 20.
    fn started_supervisor(on_signal: SignalPolicy) -> (Supervisor, ConcurrencySlotId) {
        let mut supervisor = Supervisor::new(
            SupervisorConfig { max_concurrent_commands: 1, on_signal },
            at_second(20.),
            at_second(20.),
        );
        let slot = supervisor.acquire_slot(at_second(0.)).unwrap();
        assert_eq!(supervisor.start_command(at_second(0.), slot, None), Some(at_second(20.)));
        (supervisor, slot)
    }

    fn actions_after_events(
        supervisor: &mut Supervisor,
        now: f64,
        events: &[SupervisorEvent],
    ) -> Vec<SupervisorAction> {
        events.iter().for_each(|event| supervisor.handle(at_second(now), *event));
        supervisor.tick(at_second(now));
        core::iter::from_fn(|| supervisor.poll_action()).collect()
    }

    #[test]
    fn first_signal_starts_the_grace_period_and_second_signal_kills() {
        let (mut supervisor, slot) = started_supervisor(SignalPolicy::ShutdownAfter(at_second(5.)));
        assert_eq!(
            actions_after_events(&mut supervisor, 1., &[TERM]),
            [SupervisorAction::Warn(SupervisorWarning::GracePeriod(at_second(5.)))]
        );
        assert_eq!(
            actions_after_events(&mut supervisor, 1.1, &[TERM]),
            [],
            "a duplicate signal, sent to the process group, is ignored"
        );
        assert_eq!(supervisor.next_tick(), Some(at_second(6.)));
        assert_eq!(
            actions_after_events(&mut supervisor, 6., &[]),
            [SupervisorAction::Send(slot, SupervisorMessage::Terminate)]
        );
        assert_eq!(
            actions_after_events(&mut supervisor, 7., &[TERM]),
            [SupervisorAction::Send(slot, SupervisorMessage::ValidUntil(TimeSinceBoot::ZERO))]
        );

        let ended = actions_after_events(
            &mut supervisor,
            7.,
            &[SupervisorEvent::WatchdogExited(
                slot,
                Some(WatchdogExitMessage::Terminated(TerminationCause::Requested)),
            )],
        );
        assert_eq!(
            ended,
            [
                SupervisorAction::Ended(slot, CommandOutcome::Stopped),
                SupervisorAction::ReleaseLease,
                SupervisorAction::Exit
            ]
        );
    }

    #[test]
    fn forwarded_signals_never_kill_the_command() {
        let (mut supervisor, slot) = started_supervisor(SignalPolicy::Forward);
        let forwarded = [SupervisorAction::Send(
            slot,
            SupervisorMessage::Signal { signal: UnixSignal::Terminate, is_delivered: false },
        )];
        for now in [1., 2., 14.] {
            assert_eq!(actions_after_events(&mut supervisor, now, &[TERM]), forwarded);
        }
    }

    #[test]
    fn exit_code_under_a_valid_lease_counts_even_if_the_holder_then_freezes() {
        let (mut supervisor, slot) = started_supervisor(SignalPolicy::Forward);
        assert_eq!(actions_after_events(&mut supervisor, 60., &[])[1], SupervisorAction::Kill(slot));
        let ended = actions_after_events(
            &mut supervisor,
            60.,
            &[SupervisorEvent::WatchdogExited(slot, Some(WatchdogExitMessage::Exited(0)))],
        );
        assert_eq!(
            ended,
            [SupervisorAction::Ended(slot, CommandOutcome::Code(0))],
            "the cluster may still accept the outcome"
        );
        assert_eq!(
            actions_after_events(&mut supervisor, 61., &[SupervisorEvent::Release(slot)]),
            [SupervisorAction::Exit]
        );
    }

    #[test]
    fn wait_for_unrecorded_outcomes_after_a_signal_is_bounded() {
        let (mut supervisor, slot) = started_supervisor(SignalPolicy::ShutdownAfter(at_second(5.)));
        actions_after_events(
            &mut supervisor,
            1.,
            &[SupervisorEvent::WatchdogExited(slot, Some(WatchdogExitMessage::Exited(0))), TERM],
        );
        assert_eq!(
            actions_after_events(&mut supervisor, 19., &[]),
            [SupervisorAction::Warn(SupervisorWarning::UnrecordedOutcomes(1)), SupervisorAction::Exit]
        );
    }
}
