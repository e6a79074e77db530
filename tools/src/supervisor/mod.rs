//! Runs commands for as long as a lease is held, and not longer. Nothing else in sequor starts a command of a user.
//!
//! ```text
//!   sequor lock ── starts ──► sequor watchdog ── starts ──► the command ── starts ──► …
//! ```
//!
//! The crate `sequor-supervisor` decides. This module tells it what happens, and carries its orders out.
//!
//! | file | noun |
//! |---|---|
//! | `mod.rs` | [`Supervisor`] and [`Place`]: what the commands of sequor use |
//! | `command.rs` | what is to be started, and its watchdog as the holder sees it |
//! | `watchdog.rs` | `sequor watchdog`: the process between the holder and a command |
//! | `link.rs` | the socket between the two |
//! | `clock.rs`, `signals.rs` | the time and the signals of this machine |
//! | `terminal.rs` | the settings of the terminal, which a killed command cannot put back |
//! | `descendants.rs` | all that a process has started |
//! | `printed.rs` | what a command prints, and its last line |
//! | `absent.rs` | why a program cannot be found whose file is there |

mod absent;
mod clock;
mod command;
mod descendants;
mod link;
mod printed;
mod signals;
mod terminal;
mod watchdog;

use std::{
    collections::BTreeMap,
    path::PathBuf,
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::{
    sync::{Notify, oneshot},
    time::timeout,
};

use sequor_client::{CallError, Tenure};
pub(crate) use sequor_supervisor::{
    ENDS_WITHIN,
    supervisor::{OnSignal, Rules, Stop},
};
use sequor_supervisor::{
    Report, Signal,
    supervisor::{self as core, Ending, Event, Order, Remark},
};

use self::{clock::Alarm, command::Watched};
pub(crate) use self::{
    command::{Command, Outputs, by_signal},
    printed::{LAST_WORDS, Printed, last_line},
    watchdog::{WatchdogArgs, become_command, bound, lost, watch},
};
use sequor_cli_common::{global::Global, context, exit::{Failure, cannot}, interruption::{Interruptions, Listener}, terminal::{output, words::{plain_count, time}}};

/// Longest wait for the cluster to learn that a lease is given back.
const FAREWELL: Duration = Duration::from_secs(5);

/// Stands for the report of a watchdog that could not be started.
const UNSTARTED: Option<Report> = Some(Report::Code(127));

/// For a holder whose command is the program that the user talks to.
pub(crate) const PASS_ON: Rules = Rules { places: usize::MAX, on_signal: OnSignal::PassOn };
/// For a holder that has work of its own, which a signal ends.
pub(crate) const END_AT_ONCE: Rules = Rules { on_signal: OnSignal::EndAfter(Duration::ZERO), ..PASS_ON };

/// The commands under one lease. They are only looked after within [`Supervisor::during`].
#[derive(Clone, Debug)]
pub(crate) struct Supervisor(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    tenure: Tenure,
    rules: Rules,
    /// What a command asks `sequor` for, it asks the same cluster.
    context: Option<PathBuf>,
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Debug)]
struct State {
    core: core::Supervisor,
    slots: BTreeMap<core::Place, Slot>,
    refusal: Option<Failure>,
    gives_back: bool,
    has_left: bool,
}

/// A command that runs.
#[derive(Debug)]
struct Slot {
    watched: Watched,
    ending: oneshot::Sender<Ending>,
}

/// How a command has ended, with all that it has started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// By itself, with this code, as a shell says it: see [`by_signal`].
    Code(u8),
    /// It has taken longer than its limit.
    Overdue,
    /// The caller has ended it.
    Cancelled,
}

impl Supervisor {
    pub(crate) fn new(tenure: Tenure, rules: Rules, global: &Global) -> Self {
        let core = core::Supervisor::new(rules, tenure.ttl(), clock::now() + tenure.left());
        let state = State { core, slots: BTreeMap::new(), refusal: None, gives_back: false, has_left: false };
        let context = context::find(global).ok().and_then(|found| std::path::absolute(found).ok());
        Self(Arc::new(Shared { tenure, rules, context, state: Mutex::new(state), changed: Notify::new() }))
    }

    /// Does some work that starts commands. When this returns, all of them have ended.
    ///
    /// # Errors
    /// Those of the work. If the supervisor stops, the work is given up once it has no [`Place`] any more: then the
    /// error says why it stops.
    pub(crate) async fn during<T>(
        &self,
        interruptions: &mut Interruptions,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        // Unless they are passed on, they end this program as they end any other.
        let others =
            Listener::new(if self.0.rules.on_signal == OnSignal::PassOn { signals::OTHERS } else { &[] })?;
        let alarm = Alarm::new().map_err(cannot("set a timer"))?;
        let mut driving = pin!(self.drive(interruptions, others, alarm));
        let done = tokio::select! {
            biased;
            () = &mut driving => return Err(self.failure()),
            done = Box::pin(work) => done,
        };
        self.handle(Event::Finished);
        driving.await;
        done
    }

    /// Gives the lease back after [`Supervisor::during`], so that the next holder goes on at once. False if it is lost:
    /// then the cluster may be away, and nobody should wait for it.
    pub(crate) async fn give_back(&self, release: impl Future<Output = Result<(), CallError>>) -> bool {
        let gives_back = self.state().gives_back;
        if gives_back && !matches!(timeout(FAREWELL, release).await, Ok(Ok(()))) {
            let ttl = humantime::format_duration(self.0.tenure.ttl());
            let text = format!("the cluster was not told that the lock is free: others may wait for {ttl}");
            output::say("sequor", &text);
        }
        gives_back
    }

    /// A place for a command. Keep it until the cluster has the outcome.
    ///
    /// # Errors
    /// If the supervisor stops.
    pub(crate) fn place(&self) -> Result<Place, Failure> {
        self.free_place().ok_or_else(|| self.failure())
    }

    /// The same for a holder with a limit: none if all places are taken, too.
    pub(crate) fn free_place(&self) -> Option<Place> {
        let id = self.act(|state, now| state.core.occupy(now))?;
        Some(Place { supervisor: self.clone(), id, ending: None })
    }

    /// The cluster does not allow this holder its work: all commands end, and the lease is given back.
    pub(crate) fn refuse(&self, refusal: Failure) {
        self.state().refusal.get_or_insert(refusal);
        self.handle(Event::Refused);
    }

    /// Why it stops, if it does.
    pub(crate) fn stop(&self) -> Option<Stop> {
        self.state().core.stop()
    }

    /// Why it stops, as an error.
    pub(crate) fn failure(&self) -> Failure {
        match self.stop() {
            Some(Stop::Refused) => self.state().refusal.clone().expect("it came with the event"),
            Some(Stop::Signal(signal) | Stop::Insisted(signal)) => signals::failure(signal),
            Some(Stop::Lost) => lost(),
            // Nothing else ends a command before it has begun.
            None => signals::failure(Signal::Quit),
        }
    }

    async fn drive(&self, interruptions: &mut Interruptions, mut others: Listener, alarm: Alarm) {
        let mut tenure = self.0.tenure.clone();
        loop {
            self.decide(|_, _| ());
            let next = match &*self.state() {
                State { has_left: true, .. } => return,
                state => state.core.next_tick(),
            };
            let received = tokio::select! {
                interruption = interruptions.0.next() => interruption,
                other = others.next() => other,
                () = tenure.changed() => continue,
                () = self.0.changed.notified() => continue,
                () = alarm.at(next) => continue,
            };
            self.handle(Event::Signal(signals::of(received.signal), received.is_from_key));
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn handle(&self, event: Event) {
        self.act(|state, now| state.core.handle(now, event));
    }

    /// As [`Supervisor::decide`]. The next tick may be due at another time then.
    fn act<T>(&self, happened: impl FnOnce(&mut State, Duration) -> T) -> T {
        self.0.changed.notify_one();
        self.decide(happened)
    }

    /// Tells the core how the lease stands and what else has happened, and carries its orders out.
    fn decide<T>(&self, happened: impl FnOnce(&mut State, Duration) -> T) -> T {
        let mut state = self.state();
        // In this order, a freeze between the two makes the lease look shorter.
        let (now, left) = (clock::now(), self.0.tenure.left());
        state.core.handle(now, if left.is_zero() { Event::Lost } else { Event::Renewed(now + left) });
        let result = happened(&mut state, now);
        state.core.tick(now);
        while let Some(order) = state.core.poll_order() {
            self.carry_out(&mut state, order);
        }
        result
    }

    fn carry_out(&self, state: &mut State, order: Order) {
        let watched = |place| state.slots.get(&place).map(|slot| &slot.watched);
        match order {
            Order::Tell(place, word) => watched(place).into_iter().for_each(|it| it.tell(word)),
            Order::Kill(place) => watched(place).into_iter().for_each(Watched::kill),
            Order::Ended(place, ending) => {
                // The caller may have released the place.
                let _unheard = state.slots.remove(&place).map(|slot| slot.ending.send(ending));
            }
            Order::Say(remark) => output::say("sequor", &words(remark)),
            Order::GiveBack => state.gives_back = true,
            Order::Leave => state.has_left = true,
        }
    }
}

fn words(remark: Remark) -> String {
    match remark {
        Remark::Full(places) => format!(
            "work waits, and this worker runs {} already, as many as --max-commands allows. `sequor cron list` shows \
             them, and `sequor cron cancel` ends one that hangs",
            plain_count(places as u64, "command")
        ),
        Remark::Grace(Duration::ZERO) => {
            format!(
                "ends its command, and waits up to {} for that. Another signal kills it",
                time(ENDS_WITHIN)
            )
        }
        Remark::Unwatched => {
            "the watchdog of a command has ended before it, so the command was killed".to_owned()
        }
        Remark::Grace(grace) => {
            format!("takes nothing new, and waits up to {} for its commands", time(grace))
        }
        Remark::Unwritten(count) => format!(
            "ends, and could not tell the cluster what became of {}",
            plain_count(count as u64, "command")
        ),
    }
}

/// Room for one command at a time. If it is dropped, what still runs there is killed.
#[derive(Debug)]
pub(crate) struct Place {
    supervisor: Supervisor,
    id: core::Place,
    /// None unless a command was started whose end the caller has not seen.
    ending: Option<oneshot::Receiver<Ending>>,
}

impl Place {
    /// Starts a command. The one before must have ended.
    ///
    /// # Errors
    /// If the system cannot, or the supervisor stops.
    pub(crate) fn start(&mut self, command: Command) -> Result<Outputs, Failure> {
        let (id, supervisor, shared) = (self.id, self.supervisor.clone(), &self.supervisor.0);
        let ended = move |report| supervisor.handle(Event::Ended(id, report));
        let started = self.supervisor.act(|state, now| {
            let Some(until) = state.core.start(now, id, command.limit) else { return Ok(None) };
            let started = command.start((shared.tenure.ttl(), until), shared.context.as_deref(), ended);
            let (watched, outputs) =
                started.inspect_err(|_| state.core.handle(now, Event::Ended(id, UNSTARTED)))?;
            let (ending, ended) = oneshot::channel();
            state.slots.insert(id, Slot { watched, ending });
            self.ending = Some(ended);
            Ok::<_, Failure>(Some(outputs))
        });
        started?.ok_or_else(|| self.supervisor.failure())
    }

    /// Waits until the last process has ended. Cancel safe.
    ///
    /// # Errors
    /// If the command was ended because of the lease ([`lost`]), or because the supervisor stops.
    pub(crate) async fn ended(&mut self) -> Result<End, Failure> {
        let Some(ending) = &mut self.ending else { return Ok(End::Cancelled) };
        let ending = ending.await.expect("each start has an end");
        self.ending = None;
        match ending {
            Ending::Code(code) => Ok(End::Code(code)),
            Ending::Overdue => Ok(End::Overdue),
            Ending::Cancelled => Ok(End::Cancelled),
            Ending::Lost => Err(lost()),
            Ending::Stopped => Err(self.supervisor.failure()),
        }
    }

    /// Runs a command that has no limit. Returns its exit code.
    ///
    /// # Errors
    /// As of [`Place::start`] and [`Place::ended`].
    pub(crate) async fn run(&mut self, command: Command) -> Result<u8, Failure> {
        self.start(command)?;
        match self.ended().await? {
            End::Code(code) => Ok(code),
            end => unreachable!("{end:?}, and nobody has asked for it"),
        }
    }

    /// Ends the command: SIGTERM now, and SIGKILL after [`ENDS_WITHIN`].
    pub(crate) fn cancel(&self) {
        self.supervisor.handle(Event::Cancel(self.id));
    }

    /// Kills the command at once.
    pub(crate) fn kill(&self) {
        self.supervisor.handle(Event::Kill(self.id));
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.supervisor.handle(Event::Release(self.id));
    }
}

/// Runs one command under a lease, and gives the lease back. The command gets the signals, and its exit code is ours.
///
/// # Errors
/// If it cannot be started, or the lease has ended; and its code, if that is not 0.
pub(crate) async fn hold(
    (client, tenure): (sequor_client::Client, Tenure),
    (command, global): (Command, &Global),
    interruptions: &mut Interruptions,
    release: impl Future<Output = Result<(), CallError>>,
) -> Result<(), Failure> {
    let supervisor = Supervisor::new(tenure, PASS_ON, global);
    let settings = terminal::Settings::read();
    let code = supervisor.during(interruptions, async { supervisor.place()?.run(command).await }).await;
    if !matches!(code, Ok(code) if by_signal(code).is_none()) {
        settings.into_iter().for_each(terminal::Settings::restore);
    }
    if supervisor.give_back(release).await {
        client.close().await;
    }
    match code? {
        0 => Ok(()),
        code => Err(Failure::Code(code)),
    }
}
