//! Runs commands for as long as a lease is held, and no longer. All user commands that sequor starts go through this
//! module.
//!
//! ```text
//!   sequor lock ── starts ──► sequor watchdog ── starts ──► the command ── starts ──► …
//! ```
//!
//! The sans-io crate `sequor-supervisor` makes the decisions. This module feeds it events and executes its actions.
//! It needs Linux, so a subcommand calls [`require_linux`](crate::platform::require_linux) before any side effect.
//!
//! | file | contents |
//! |---|---|
//! | `mod.rs` | [`Supervisor`] and [`CommandSlot`]: the API for sequor's subcommands |
//! | `command.rs` | the command builder, and the lease holder's handle to a watchdog |
//! | `options.rs` | the flags that all subcommands with a supervised command share |
//! | `pseudo_terminal.rs` | a terminal for a command whose output is captured |
//! | `watchdog.rs` | `sequor watchdog`: the process between the holder and a command |
//! | `watchdog_socket.rs` | the socket between the holder and the watchdog |
//! | `signals.rs` | signal conversions |
//! | `terminal_settings.rs` | restores the terminal settings after a command is killed |
//! | `output_forwarder.rs` | forwards a command's output and keeps its last line |
//! | `exec_not_found_hint.rs` | finds a program, and explains ENOENT if its file exists |

mod command;
mod exec_not_found_hint;
mod options;
mod output_forwarder;
mod pseudo_terminal;
mod signals;
mod terminal_settings;
mod watchdog;
mod watchdog_socket;

use std::{
    collections::BTreeMap,
    path::PathBuf,
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use sequor_cli_common::{
    context_file,
    exit_codes::{CliError, CliExitCode, wrap_action_error},
    global_flags::GlobalArgs,
    signals::{ShutdownSignalListener, SignalListener},
    terminal::{
        buffered_stdout,
        humanize::{format_elapsed, format_ungrouped_count},
    },
};
use sequor_client::{CallError, LeaseValidity};
pub(crate) use sequor_supervisor::{
    KILL_TIMEOUT,
    supervisor::{SignalPolicy, SupervisorConfig, SupervisorStopReason},
};
use sequor_supervisor::{
    UnixSignal, WatchdogExitMessage,
    supervisor::{self as core, CommandOutcome, SupervisorAction, SupervisorEvent, SupervisorWarning},
};
use tokio::{
    sync::{Notify, oneshot},
    time::timeout,
};

use self::command::WatchdogHandle;
pub(crate) use self::{
    command::{OutputPipes, SupervisedCommand, signal_from_exit_code},
    exec_not_found_hint::may_be_executable,
    options::{CommandArgs, WaitArgs},
    output_forwarder::{OUTPUT_DRAIN_TIMEOUT, OutputForwarder, last_non_blank_line},
    pseudo_terminal::open_pseudo_terminal,
    watchdog::{LockLostError, WatchdogArgs, exec_command, run_watchdog},
};
use crate::platform::{BootClockTimer, time_since_boot};

/// Timeout for releasing a lease.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// The exit message that stands in for a watchdog that could not be started.
const SPAWN_FAILED: Option<WatchdogExitMessage> = Some(WatchdogExitMessage::Exited(127));

/// The policy for a lease holder that only wraps the user's command: signals are forwarded to the command.
pub(crate) const FORWARD_SIGNALS: SupervisorConfig =
    SupervisorConfig { max_concurrent_commands: usize::MAX, on_signal: SignalPolicy::Forward };
/// The policy for a lease holder that runs its own logic, not just one command: a signal stops the holder immediately.
pub(crate) const STOP_ON_SIGNAL: SupervisorConfig =
    SupervisorConfig { on_signal: SignalPolicy::ShutdownAfter(Duration::ZERO), ..FORWARD_SIGNALS };

/// Supervises the commands that run under one lease. It is only active within [`Supervisor::supervise`].
#[derive(Clone, Debug)]
pub(crate) struct Supervisor(Arc<SupervisorShared>);

#[derive(Debug)]
struct SupervisorShared {
    lease_validity: LeaseValidity,
    config: SupervisorConfig,
    /// The context file passed to commands, so that nested `sequor` calls use the same cluster.
    context_path: Option<PathBuf>,
    state: Mutex<SupervisorState>,
    state_changed: Notify,
    /// Wakes the callers of [`Supervisor::wait_until_stopping`].
    stopping_notify: Notify,
}

#[derive(Debug)]
struct SupervisorState {
    core: core::Supervisor,
    slots: BTreeMap<core::ConcurrencySlotId, RunningCommand>,
    access_denied_error: Option<CliError>,
    should_release_lease: bool,
    has_exited: bool,
}

/// A running command.
#[derive(Debug)]
struct RunningCommand {
    watchdog: WatchdogHandle,
    outcome_tx: oneshot::Sender<CommandOutcome>,
}

/// How a command ended, together with all of its descendants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CommandExit {
    /// The command exited on its own with this shell-style exit code: see [`signal_from_exit_code`].
    Code(u8),
    /// The command exceeded its timeout.
    TimedOut,
    /// The caller cancelled the command.
    Cancelled,
}

impl Supervisor {
    pub(crate) fn new(lease_validity: LeaseValidity, config: SupervisorConfig, global: &GlobalArgs) -> Self {
        let core = core::Supervisor::new(
            config,
            lease_validity.ttl(),
            time_since_boot() + lease_validity.remaining(),
        );
        let state = SupervisorState {
            core,
            slots: BTreeMap::new(),
            access_denied_error: None,
            should_release_lease: false,
            has_exited: false,
        };

        let context_path =
            context_file::find_context_file(global).ok().and_then(|found| std::path::absolute(found).ok());
        Self(Arc::new(SupervisorShared {
            lease_validity,
            config,
            context_path,
            state: Mutex::new(state),
            state_changed: Notify::new(),
            stopping_notify: Notify::new(),
        }))
    }

    /// Runs the future `work`, which may start commands. When this function returns, all of those commands have exited.
    ///
    /// # Errors
    /// Returns the error of `work`. If the supervisor stops, `work` is dropped once it holds no [`CommandSlot`], and
    /// the error is the reason for stopping.
    pub(crate) async fn supervise<T>(
        &self,
        interruptions: &mut ShutdownSignalListener,
        work: impl Future<Output = Result<T, CliError>>,
    ) -> Result<T, CliError> {
        // Listen for SIGQUIT, SIGUSR1 and SIGUSR2 only if they are forwarded to the command. Otherwise they keep their
        // default action.
        let others = SignalListener::new(if self.0.config.on_signal == SignalPolicy::Forward {
            signals::EXTRA_SIGNALS
        } else {
            &[]
        })?;
        let alarm = BootClockTimer::new().map_err(wrap_action_error("set a timer"))?;
        let mut driving = pin!(self.run_event_loop(interruptions, others, alarm));
        let done = tokio::select! {
            biased;
            () = &mut driving => return Err(self.stop_error()),
            done = Box::pin(work) => done,
        };
        self.handle(SupervisorEvent::Finished);
        driving.await;
        done
    }

    /// Releases the lease after [`Supervisor::supervise`], so that the next holder can start immediately. Returns false
    /// if the lease was lost; the cluster may then be unreachable, and the caller should not wait for it.
    pub(crate) async fn release_lease<E>(&self, release: impl Future<Output = Result<(), E>>) -> bool {
        let should_release = self.state().should_release_lease;
        if should_release && !matches!(timeout(RELEASE_TIMEOUT, release).await, Ok(Ok(()))) {
            let ttl = humantime::format_duration(self.0.lease_validity.ttl());
            let text = format!("could not release the lock: other clients may wait for up to {ttl}");
            buffered_stdout::print_notice("sequor", &text);
        }
        should_release
    }

    /// Reserves a slot for a command. Hold it until the command's outcome is recorded in the cluster.
    ///
    /// # Errors
    /// Fails if the supervisor is stopping.
    pub(crate) fn reserve_slot(&self) -> Result<CommandSlot, CliError> {
        self.try_reserve_slot().ok_or_else(|| self.stop_error())
    }

    /// Reserves a slot for a command. Returns `None` if the supervisor is stopping or all slots are in use.
    pub(crate) fn try_reserve_slot(&self) -> Option<CommandSlot> {
        let id = self.update_core_and_wake(|state, now| state.core.acquire_slot(now))?;
        Some(CommandSlot { supervisor: self.clone(), id, outcome_rx: None })
    }

    /// Stops the supervisor because the cluster denied this lease holder access. All commands are stopped, and the
    /// lease is released.
    pub(crate) fn stop_on_access_denied(&self, rejection: CliError) {
        self.state().access_denied_error.get_or_insert(rejection);
        self.handle(SupervisorEvent::Rejected);
    }

    /// Returns why the supervisor is stopping, if it is.
    pub(crate) fn stop_reason(&self) -> Option<SupervisorStopReason> {
        self.state().core.stop_reason()
    }

    /// Waits until the supervisor is stopping.
    pub(crate) async fn wait_until_stopping(&self) {
        let stopping = self.0.stopping_notify.notified();
        if self.stop_reason().is_none() {
            stopping.await;
        }
    }

    /// Returns whether a signal to stop was forwarded to the commands.
    pub(crate) fn has_forwarded_signal(&self) -> bool {
        self.0.config.on_signal == SignalPolicy::Forward
            && matches!(self.stop_reason(), Some(SupervisorStopReason::Signal(_)))
    }

    /// Returns the supervisor's stop reason as an error.
    pub(crate) fn stop_error(&self) -> CliError {
        match self.stop_reason() {
            Some(SupervisorStopReason::Rejected) => {
                self.state().access_denied_error.clone().expect("the rejection is stored before the event")
            }
            Some(SupervisorStopReason::Signal(signal) | SupervisorStopReason::Forced(signal)) => {
                signals::stopped_by_signal_error(signal)
            }
            Some(SupervisorStopReason::Lost) => LockLostError.into(),
            // Without a stop reason, the cause must be SIGQUIT: it is the only signal that stops a command before it
            // starts but leaves the supervisor running.
            None => signals::stopped_by_signal_error(UnixSignal::Quit),
        }
    }

    async fn run_event_loop(
        &self,
        interruptions: &mut ShutdownSignalListener,
        mut others: SignalListener,
        alarm: BootClockTimer,
    ) {
        let mut lease_validity = self.0.lease_validity.clone();
        loop {
            self.update_core(|_, _| ());
            let next = match &*self.state() {
                SupervisorState { has_exited: true, .. } => return,
                state => state.core.next_tick(),
            };
            let received = tokio::select! {
                interruption = interruptions.0.next() => interruption,
                other = others.next() => other,
                () = lease_validity.changed() => continue,
                () = self.0.state_changed.notified() => continue,
                () = alarm.sleep_until(next) => continue,
            };
            self.handle(SupervisorEvent::Signal(
                signals::from_os_signal(received.signal),
                received.is_from_keyboard,
            ));
        }
    }

    fn state(&self) -> MutexGuard<'_, SupervisorState> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn handle(&self, event: SupervisorEvent) {
        self.update_core_and_wake(|state, now| state.core.handle(now, event));
    }

    /// Like [`Supervisor::update_core`], but also wakes the driver, because the next tick may have moved.
    fn update_core_and_wake<T>(&self, update: impl FnOnce(&mut SupervisorState, Duration) -> T) -> T {
        self.0.state_changed.notify_one();
        self.update_core(update)
    }

    /// Passes the lease's remaining time and the given update to the sans-io supervisor, and executes the resulting
    /// actions.
    fn update_core<T>(&self, update: impl FnOnce(&mut SupervisorState, Duration) -> T) -> T {
        let mut state = self.state();
        // Read the clock first, so that a pause between the two reads can only shorten the lease.
        let now = time_since_boot();
        let left = self.0.lease_validity.remaining();
        state.core.handle(
            now,
            if left.is_zero() { SupervisorEvent::Lost } else { SupervisorEvent::Renewed(now + left) },
        );

        let result = update(&mut state, now);
        state.core.tick(now);
        while let Some(action) = state.core.poll_action() {
            self.execute(&mut state, action);
        }

        if state.core.stop_reason().is_some() {
            self.0.stopping_notify.notify_waiters();
        }
        result
    }

    fn execute(&self, state: &mut SupervisorState, action: SupervisorAction) {
        let watchdog = |slot_id| state.slots.get(&slot_id).map(|slot| &slot.watchdog);
        match action {
            SupervisorAction::Send(slot_id, message) => {
                watchdog(slot_id).into_iter().for_each(|it| it.send_message(message));
            }
            SupervisorAction::Kill(slot_id) => watchdog(slot_id).into_iter().for_each(WatchdogHandle::kill),
            SupervisorAction::Ended(slot_id, ending) => {
                // The caller may have dropped the slot.
                let _receiver_dropped = state.slots.remove(&slot_id).map(|slot| slot.outcome_tx.send(ending));
            }
            SupervisorAction::Warn(warning) => {
                buffered_stdout::print_notice("sequor", &describe_warning(warning));
            }
            SupervisorAction::ReleaseLease => state.should_release_lease = true,
            SupervisorAction::Exit => state.has_exited = true,
        }
    }
}

fn describe_warning(warning: SupervisorWarning) -> String {
    match warning {
        SupervisorWarning::Full(slot_count) => format!(
            "runs are waiting, but this worker is already running {}, the limit of --max-commands. `sequor cron \
             list` shows them, and `sequor cron cancel` stops one that hangs",
            format_ungrouped_count(slot_count as u64, "command")
        ),
        SupervisorWarning::GracePeriod(Duration::ZERO) => {
            format!(
                "stopping the command, and waiting up to {} for it to exit. Another signal kills it",
                format_elapsed(KILL_TIMEOUT)
            )
        }
        SupervisorWarning::WatchdogKilled => {
            "the watchdog of a command exited unexpectedly, so the command was killed".to_owned()
        }
        SupervisorWarning::GracePeriod(grace) => {
            format!("accepting no new work, and waiting up to {} for running commands", format_elapsed(grace))
        }
        SupervisorWarning::UnrecordedOutcomes(count) => {
            format!(
                "exiting without having recorded the outcome of {}",
                format_ungrouped_count(count as u64, "command")
            )
        }
    }
}

/// A reservation to run one command at a time. Dropping it kills the command, if it is still running.
#[derive(Debug)]
pub(crate) struct CommandSlot {
    supervisor: Supervisor,
    id: core::ConcurrencySlotId,
    /// Receives the outcome of the started command. `None` once the caller has received it.
    outcome_rx: Option<oneshot::Receiver<CommandOutcome>>,
}

impl CommandSlot {
    /// Starts a command. The slot's previous command must have exited.
    ///
    /// # Errors
    /// Fails if the process cannot be spawned, or if the supervisor is stopping.
    pub(crate) fn start(&mut self, command: SupervisedCommand) -> Result<OutputPipes, CliError> {
        let id = self.id;
        let supervisor = self.supervisor.clone();
        let shared = &self.supervisor.0;
        let ended = move |report| supervisor.handle(SupervisorEvent::WatchdogExited(id, report));
        let started = self.supervisor.update_core_and_wake(|state, now| {
            let Some(until) = state.core.start_command(now, id, command.timeout) else { return Ok(None) };
            let started = command.start_under_watchdog(
                (shared.lease_validity.ttl(), until),
                shared.context_path.as_deref(),
                ended,
            );
            let (watchdog, outputs) = started
                .inspect_err(|_| state.core.handle(now, SupervisorEvent::WatchdogExited(id, SPAWN_FAILED)))?;
            let (ending, ended) = oneshot::channel();
            state.slots.insert(id, RunningCommand { watchdog, outcome_tx: ending });
            self.outcome_rx = Some(ended);
            Ok::<_, CliError>(Some(outputs))
        });
        started?.ok_or_else(|| self.supervisor.stop_error())
    }

    /// Waits until the command and all of its descendants have exited. Cancel safe.
    ///
    /// # Errors
    /// Fails if the command was stopped because the lease was lost ([`LockLostError`]), or because the supervisor is
    /// stopping.
    pub(crate) async fn wait(&mut self) -> Result<CommandExit, CliError> {
        let Some(ending) = &mut self.outcome_rx else { return Ok(CommandExit::Cancelled) };
        let ending = ending.await.expect("every started command reports its exit");
        self.outcome_rx = None;

        match ending {
            CommandOutcome::Code(code) => Ok(CommandExit::Code(code)),
            CommandOutcome::TimedOut => Ok(CommandExit::TimedOut),
            CommandOutcome::Cancelled => Ok(CommandExit::Cancelled),
            CommandOutcome::Lost => Err(LockLostError.into()),
            CommandOutcome::Stopped => Err(self.supervisor.stop_error()),
        }
    }

    /// Runs a command, and returns its exit code.
    ///
    /// # Errors
    /// Fails if the command times out, and in the same cases as [`CommandSlot::start`] and [`CommandSlot::wait`].
    pub(crate) async fn run(&mut self, command: SupervisedCommand) -> Result<u8, CliError> {
        let timeout = command.timeout.unwrap_or_default();
        self.start(command)?;
        match self.wait().await? {
            CommandExit::Code(code) => Ok(code),
            CommandExit::TimedOut | CommandExit::Cancelled => Err(CliExitCode::Precondition.with_message(
                format!("the command was stopped: it timed out after {}", format_elapsed(timeout)),
            )),
        }
    }

    /// Stops the command: SIGTERM now, and SIGKILL after [`KILL_TIMEOUT`].
    pub(crate) fn cancel(&self) {
        self.supervisor.handle(SupervisorEvent::Cancel(self.id));
    }

    /// Kills the command immediately.
    pub(crate) fn kill(&self) {
        self.supervisor.handle(SupervisorEvent::Kill(self.id));
    }
}

impl Drop for CommandSlot {
    fn drop(&mut self) {
        self.supervisor.handle(SupervisorEvent::Release(self.id));
    }
}

/// Runs one command under a lease, and then releases the lease. Forwards signals to the command, and propagates its
/// exit code.
///
/// # Errors
/// Fails if the command cannot be started, if the lease is lost, or with the command's exit code if that is not 0.
pub(crate) async fn run_under_lease(
    (client, lease_validity): (sequor_client::Client, LeaseValidity),
    (command, global): (SupervisedCommand, &GlobalArgs),
    interruptions: &mut ShutdownSignalListener,
    release: impl Future<Output = Result<(), CallError>>,
) -> Result<(), CliError> {
    let supervisor = Supervisor::new(lease_validity, FORWARD_SIGNALS, global);
    let settings = terminal_settings::TerminalSettings::read();
    let code =
        supervisor.supervise(interruptions, async { supervisor.reserve_slot()?.run(command).await }).await;
    if !matches!(code, Ok(code) if signal_from_exit_code(code).is_none()) {
        settings.into_iter().for_each(terminal_settings::TerminalSettings::restore);
    }
    if supervisor.release_lease(release).await {
        client.close_without_flush().await;
    }
    match code? {
        0 => Ok(()),
        code => Err(CliError::Code(code)),
    }
}
