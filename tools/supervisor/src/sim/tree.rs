//! A watchdog and its processes. Some ignore SIGTERM, some outlive the command, some hang on a pipe for ever.

use std::{collections::VecDeque, time::Duration};

use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;

use super::{Verdict, ms};
use crate::{
    Report, Signal, Time, Word, is_planted,
    supervisor::Place,
    watchdog::{Event, Order, Watchdog},
};

struct Process {
    is_command: bool,
    ends_at: Time,
    /// How long it takes to end after SIGTERM. None if it ignores that.
    cleans_up: Option<Duration>,
}

impl Process {
    fn draw(random: &mut ChaCha8Rng, now: Time, is_command: bool) -> Self {
        let ends_at = if random.random_ratio(1, 6) { Time::MAX } else { now + ms(random, 0..4000) };
        let cleans_up = random.random_ratio(2, 3).then(|| ms(random, 0..1500));
        Self { is_command, ends_at, cleans_up }
    }

    fn terminate(&mut self, now: Time) {
        self.ends_at = self.cleans_up.map_or(self.ends_at, |time| self.ends_at.min(now + time));
    }
}

pub(super) struct Tree {
    pub(super) lease: u64,
    pub(super) place: Place,
    pub(super) job: usize,
    /// None after its end.
    watchdog: Option<Watchdog>,
    events: VecDeque<Event>,
    next_tick: Time,
    /// By SIGSTOP: a word of its supervisor, or the death of its holder, lets it go on.
    pub(super) is_stopped: bool,
    /// Nothing lets it go on before then.
    pub(super) hangs_until: Time,
    processes: Vec<Process>,
    pub(super) report: Option<Report>,
    /// Whether the watchdog was told to end the command, or a process has run without the lease.
    pub(super) is_spoilt: bool,
    /// Whether the supervisor knows of its end.
    pub(super) is_heard: bool,
}

impl Tree {
    pub(super) fn new((lease, place, job): (u64, Place, usize), ttl: Duration, until: Time) -> Self {
        Self {
            lease,
            place,
            job,
            watchdog: Some(Watchdog::new(ttl, until, false)),
            events: VecDeque::new(),
            next_tick: Time::ZERO,
            is_stopped: false,
            hangs_until: Time::ZERO,
            processes: Vec::new(),
            report: None,
            is_spoilt: false,
            is_heard: false,
        }
    }

    pub(super) fn runs(&self) -> bool {
        !self.processes.is_empty()
    }

    pub(super) fn has_watchdog(&self) -> bool {
        self.watchdog.is_some()
    }

    /// Whether its processes would end without the help of the holder.
    pub(super) fn is_watched(&self, now: Time) -> bool {
        !self.is_stopped && now >= self.hangs_until && (self.has_watchdog() || !self.runs())
    }

    pub(super) fn tell(&mut self, word: Word) {
        self.is_stopped = false;
        self.events.push_back(Event::Word(word));
    }

    pub(super) fn orphan(&mut self) {
        (self.is_stopped, self.is_heard) = (false, true);
        // As it was with `gzip`: nobody ends it when its holder is gone.
        if is_planted("helper-without-watchdog") {
            self.watchdog = None;
        }
        self.events.push_back(Event::Orphaned);
    }

    pub(super) fn kill_watchdog(&mut self) {
        (self.watchdog, self.is_stopped, self.hangs_until) = (None, false, Time::ZERO);
    }

    /// The holder kills what a dead watchdog has left.
    pub(super) fn kill_orphans(&mut self) {
        self.processes.clear();
    }

    pub(super) fn step(&mut self, now: Time, random: &mut ChaCha8Rng) -> Verdict {
        self.end_processes(now);
        if self.is_stopped || now < self.hangs_until {
            return Ok(());
        }
        let Some(watchdog) = &mut self.watchdog else { return Ok(()) };
        let is_asleep = self.events.is_empty() && now < self.next_tick;
        self.events.drain(..).for_each(|event| watchdog.handle(now, event));
        watchdog.tick(now);
        self.next_tick = watchdog.next_tick();
        while let Some(order) = self.watchdog.as_mut().and_then(Watchdog::poll_order) {
            if is_asleep {
                return Err(format!("OVERSLEPT: a watchdog wants {order:?} at {now:?}"));
            }
            self.carry_out(order, now, random);
        }
        self.end_processes(now);
        Ok(())
    }

    fn carry_out(&mut self, order: Order, now: Time, random: &mut ChaCha8Rng) {
        match order {
            Order::Start => {
                let count = random.random_range(1..=3);
                self.processes = (0..count).map(|at| Process::draw(random, now, at == 0)).collect();
            }
            Order::Signal(Signal::Terminate) => {
                self.processes.iter_mut().filter(|it| it.is_command).for_each(|it| it.terminate(now));
            }
            Order::TerminateAll => self.processes.iter_mut().for_each(|it| it.terminate(now)),
            Order::KillAll => {
                self.is_spoilt = true;
                self.processes.iter_mut().for_each(|it| it.ends_at = now);
            }
            Order::ContinueAll => self.is_spoilt = true,
            Order::Report(report) => (self.report, self.watchdog) = (Some(report), None),
            Order::Signal(_) | Order::Say(_) => {}
        }
    }

    fn end_processes(&mut self, now: Time) {
        let ran = self.runs();
        for ended in self.processes.extract_if(.., |process| now >= process.ends_at) {
            // Also after SIGTERM: many programs end with 0 then.
            self.events.extend(ended.is_command.then_some(Event::CommandEnded(0)));
        }
        self.events.extend((ran && !self.runs()).then_some(Event::AllEnded));
    }
}
