//! `sequor cron run`: one worker decides what is due, and all of them run commands.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    future::pending,
    net::{SocketAddr, TcpListener},
    path::PathBuf,
    pin::pin,
    process::Stdio,
    time::{Duration, Instant},
};

use clap::ValueHint;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};

use sequor_client::{CallError, Client, KvError, Lease, Lock, LockError, Watcher};
use sequor_jobs::{Due, Outcome, Overlap, Past, ScheduleError, Schedules};

use super::{allowed::Allowed, metrics, outcome::Ended};
use crate::{
    bound::{self, Work},
    exit::{Context as _, Exit, Failure},
    global::{Global, duration, lifetime},
    interruption::Interruptions,
    output,
    printed::Printed,
    remote,
    visible::visible,
    words::{clock_differs, moment, time},
};

/// Commands that run on one machine at a time. Count.
const COMMANDS_MAX: usize = 64;
/// Pause after an error.
const PAUSE: Duration = Duration::from_secs(1);
/// Longest pause between two looks at the clock: it may be set meanwhile.
const LOOK_MAX: Duration = Duration::from_secs(5);
/// A worker that may not run a command says so if nobody else has taken the due time for so long.
const REFUSED_AFTER: Duration = Duration::from_secs(4);
/// How often outcomes are forgotten that are too many.
const TIDY_EVERY: Duration = Duration::from_secs(600);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
A command runs on one machine only. It gets SEQUOR_DUE, the time at which it was due, and the context of the cluster.

Only commands that the file of --allow names are run on this machine, each on a line, as for a shell. A last word * allows any \
arguments. A running worker sees changes of the file.

On SIGTERM the worker takes nothing new, and waits for its commands as long as --grace says. Then it ends them, and they count \
as interrupted.

Examples:
  sequor cron run --allow /etc/sequor/commands
  sequor cron run --allow-any")]
pub(super) struct RunArgs {
    /// The commands that may run on this machine.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    allow: Option<PathBuf>,

    /// Run whatever somebody has added. Who may write to the cluster can then run anything here.
    #[arg(long, conflicts_with = "allow")]
    allow_any: bool,

    /// How long others wait when this machine or its connection dies: from 500ms to 1h.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = lifetime)]
    ttl: Duration,

    /// How long a due time waits for a machine that may run its command, if others may not. Then it expires.
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = duration)]
    expire: Duration,

    /// How long a worker that is stopped waits for its commands. Then they have 10 s to end.
    #[arg(long, value_name = "TIME", default_value = "1min", value_parser = duration)]
    grace: Duration,

    /// Answer /metrics by HTTP at this address: how all schedules do, for Prometheus. There is no password.
    #[arg(long, value_name = "ADDRESS")]
    http: Option<SocketAddr>,

    /// How many outcomes of each schedule are kept.
    #[arg(long, value_name = "N", default_value = "10000", value_parser = clap::value_parser!(u32).range(1..))]
    keep: u32,
}

fn listen(address: SocketAddr) -> Result<TcpListener, Failure> {
    let listener = TcpListener::bind(address).and_then(|listener| {
        listener.set_nonblocking(true)?;
        say(&format!("answers http://{}/metrics", listener.local_addr()?));
        Ok(listener)
    });
    listener.context(|| format!("cannot answer monitors at {address}"))
}

impl RunArgs {
    /// Whether a worker can begin with this.
    pub(super) fn check(&self) -> Result<(), Failure> {
        let is_said = self.allow_any || self.allow.is_some();
        if is_said {
            return Ok(());
        }
        Err(Exit::Usage.because(
            "say what may run on this machine: `--allow FILE`, a file with a command on each line, such as \
             \"/usr/local/bin/report *\"; or `--allow-any`, if whoever may write to the cluster may run anything here",
        ))
    }
}

fn say(text: &str) {
    output::say("sequor cron", &visible(text));
}

pub(super) async fn run(args: RunArgs, client: Client, global: &Global) -> Result<(), Failure> {
    let allowed = args.allow.as_deref().map_or(Ok(Allowed::All), Allowed::read)?;
    let mut interruptions = Interruptions::listen()?;
    let listener = args.http.map(listen).transpose()?;
    let worker = Worker {
        client: client.clone(),
        schedules: Schedules::new(&client),
        name: remote::own_name(),
        allowed: RefCell::new(allowed),
        file: args.allow.clone(),
        global,
        ttl: args.ttl,
        grace: args.grace,
    };
    let (stop, is_stopping) = watch::channel(false);
    let mut commands = JoinSet::new();
    {
        // Both go on through every error, and until the last command has ended: others rely on the one that decides.
        let mut deciding = pin!(worker.decide(&args));
        let mut working = pin!(worker.work(&mut commands, is_stopping));
        let mut answering = pin!(metrics::serve(listener, client.clone()));
        // Nothing may be waited for without end: the cluster may be gone, too.
        let most = args.grace + bound::ENDS_WITHIN + args.ttl;
        let (mut is_asked, mut late) = (false, pin!(sleep(Duration::MAX)));
        loop {
            let interruption =
                async { if is_asked { interruptions.again().await } else { interruptions.next().await } };
            tokio::select! {
                biased;
                interruption = interruption => {
                    if is_asked {
                        return Err(interruption.into());
                    }
                    is_asked = true;
                    late.as_mut().reset(tokio::time::Instant::now() + most);
                    stop.send_replace(true);
                    say(&format!("takes nothing new, and waits up to {} for its commands", time(args.grace)));
                }
                () = &mut working => break,
                () = &mut late, if is_asked => {
                    say("ends, and could not write what became of its last commands: they count as interrupted");
                    break;
                }
                never = &mut deciding => match never {},
                never = &mut answering => match never {},
            }
        }
    }
    // The lock of the one that decides is free at once.
    client.close().await;
    Ok(())
}

struct Worker<'a> {
    client: Client,
    schedules: Schedules,
    name: String,
    allowed: RefCell<Allowed>,
    /// Where that is written.
    file: Option<PathBuf>,
    global: &'a Global,
    ttl: Duration,
    grace: Duration,
}

impl Worker<'_> {
    /// Decides what is due, as long as this is the one that does; then waits to be it again.
    async fn decide(&self, args: &RunArgs) -> Infallible {
        loop {
            let locking = self.schedules.lead().ttl(self.ttl).value(self.name.clone());
            let decided = async { self.decide_while(&locking.acquire().await?, args).await };
            match decided.await {
                Ok(()) | Err(ScheduleError::Lock(LockError::Lost)) => {
                    say("another worker decides now what is due");
                }
                Err(error) => say(&format!("cannot say what is due: {}", Failure::from(error))),
            }
            sleep(PAUSE).await;
        }
    }

    async fn decide_while(&self, lock: &Lock, args: &RunArgs) -> Result<(), ScheduleError> {
        let (mut changes, mut tidied) = (self.schedules.watch().await?, Instant::now());
        let (mut told, mut is_wrong) = (BTreeSet::new(), false);
        let patience_ms = i64::try_from(args.expire.as_millis()).unwrap_or(i64::MAX);
        loop {
            let now_ms = self.client.time_ms().await.map_err(KvError::from)?;
            let begun = Instant::now();
            if !is_wrong && let Some(how) = clock_differs(self.client.wall_clock_ms() - now_ms) {
                is_wrong = true;
                say(&format!(
                    "the clock of this machine is {how} that of the brokers, which decides what is due"
                ));
            }
            let decided = self.schedules.decide(lock, now_ms).await?;
            self.schedules.expire(lock, now_ms, patience_ms).await?;
            for (name, error) in decided.unknown {
                if told.insert(name.clone()) {
                    say(&format!("{name}: nobody runs it: {error}"));
                }
            }
            if tidied.elapsed() > TIDY_EVERY {
                for (name, _) in self.schedules.list().await? {
                    self.schedules.forget(&name, args.keep).await?;
                }
                tidied = Instant::now();
            }
            let wait = decided.next_ms.map_or(LOOK_MAX, |next| {
                let wait = Duration::from_millis(u64::try_from(next - now_ms).unwrap_or(0));
                wait.saturating_sub(begun.elapsed()).min(LOOK_MAX)
            });
            tokio::select! {
                () = sleep(wait) => {}
                () = lock.lost() => return Ok(()),
                news = news(&mut changes) => news?,
            }
        }
    }

    /// Reads again which commands may run here. If the file cannot be read, what it said before counts.
    fn read_allowed(&self) {
        match self.file.as_deref().map(Allowed::read) {
            Some(Ok(allowed)) => *self.allowed.borrow_mut() = allowed,
            Some(Err(error)) => say(&error.to_string()),
            None => {}
        }
    }

    /// Takes what is due and may run here, until it is told to stop and its commands have ended.
    async fn work(&self, commands: &mut JoinSet<()>, mut is_stopping: watch::Receiver<bool>) {
        while !*is_stopping.borrow() {
            let worked = async {
                // What is taken with a lease that has ended is interrupted. The next one begins anew.
                let lease = self.schedules.lease(self.ttl).await.map_err(KvError::from)?;
                self.work_while(&lease, commands, &mut is_stopping).await
            };
            if let Err(error) = worked.await {
                say(&format!("cannot take what is due: {}", Failure::from(error)));
                sleep(PAUSE).await;
            }
        }
        while commands.join_next().await.is_some() {}
    }

    async fn work_while(
        &self,
        lease: &Lease,
        commands: &mut JoinSet<()>,
        is_stopping: &mut watch::Receiver<bool>,
    ) -> Result<(), KvError> {
        let (mut changes, mut told) = (self.schedules.watch().await?, BTreeSet::new());
        // What may not run here, and since when this is known.
        let mut refused: BTreeMap<(String, i64), Instant> = BTreeMap::new();
        loop {
            let (mut tried, open) = (BTreeSet::new(), self.schedules.next().await?);
            // The answer may have taken long.
            self.read_allowed();
            self.refuse(&open, &mut refused).await?;
            for due in open {
                if *is_stopping.borrow() || commands.len() >= COMMANDS_MAX {
                    break;
                }
                if due.worker.is_none() && !self.allowed.borrow().allows(&due.schedule.command) {
                    if told.insert(due.name.clone()) {
                        say(&format!("{}: its command may not run on this machine", due.name));
                    }
                    continue;
                }
                // Those behind it have to wait for the first one.
                let is_next = due.schedule.overlap == Overlap::Allow || tried.insert(due.name.clone());
                if !is_next || due.worker.is_some() {
                    continue;
                }
                if let Some(due) = self.schedules.claim(&due, &self.name, lease).await? {
                    commands.spawn(self.command(due, lease, is_stopping.clone()));
                }
            }
            tokio::select! {
                news = news(&mut changes) => news?,
                () = sleep(LOOK_MAX) => {}
                () = lease.lost() => return Ok(()),
                Some(_ended) = commands.join_next() => {}
                _told = is_stopping.changed() => {
                    // Its commands need the lease.
                    while commands.join_next().await.is_some() {}
                    return Ok(());
                }
            }
        }
    }

    /// Tells the others which due times may not run here, if nobody has taken them for a while. `refused` says since
    /// when. A schedule whose command runs somewhere needs no such word.
    async fn refuse(
        &self,
        open: &[Due],
        refused: &mut BTreeMap<(String, i64), Instant>,
    ) -> Result<(), KvError> {
        let running: BTreeSet<_> =
            open.iter().filter(|due| due.worker.is_some()).map(|due| &due.name).collect();
        let (before, mut overdue) = (std::mem::take(refused), Vec::new());
        for due in open.iter().filter(|due| !running.contains(&due.name)) {
            if !self.allowed.borrow().allows(&due.schedule.command) {
                let which = (due.name.clone(), due.due_ms);
                let since = before.get(&which).copied().unwrap_or_else(Instant::now);
                overdue.extend((since.elapsed() >= REFUSED_AFTER).then_some(due));
                refused.insert(which, since);
            }
        }
        if overdue.is_empty() {
            return Ok(());
        }
        let known = self.schedules.refusals().await?;
        let own = known.iter().filter(|known| known.worker == self.name);
        let told: BTreeSet<_> = own.map(|known| (&known.name, known.due_ms)).collect();
        for due in overdue.into_iter().filter(|due| !told.contains(&(&due.name, due.due_ms))) {
            self.schedules.refuse(due, &self.name, self.client.time_ms().await?).await?;
        }
        Ok(())
    }

    /// Runs a command and writes what became of it.
    fn command(
        &self,
        due: Due,
        lease: &Lease,
        mut is_stopping: watch::Receiver<bool>,
    ) -> impl Future<Output = ()> + Send + 'static {
        let words: Vec<_> = due.schedule.command.iter().map(Into::into).collect();
        let command = bound::unattended(&words, self.global);
        let (schedules, worker, lost) = (self.schedules.clone(), self.name.clone(), lease.lost());
        let (is_over, grace) = (lease.left().is_zero(), self.grace);
        async move {
            // The lease may go on: log time stands still while no broker runs. Then only this worker can say that the
            // command does not.
            let abandon = async || {
                while let Err(error) = schedules.abandon(&due).await {
                    say(&format!("{}: cannot write that it was stopped: {error}", due.name));
                    sleep(PAUSE).await;
                }
            };
            if is_over {
                // This machine has slept.
                return abandon().await;
            }
            let begun = Instant::now();
            let started = command.and_then(|mut command| {
                // Ctrl-C is for the worker, which then waits for its commands.
                command.env("SEQUOR_DUE", moment(due.due_ms));
                command.stdout(Stdio::piped()).stderr(Stdio::piped());
                Work::start(command, &words)
            });
            let took_ms = || u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
            let ran = |code, last_line| {
                let (worker, interruptions) = (worker.clone(), due.interruptions);
                Outcome::Ran { worker, code, took_ms: took_ms(), last_line, interruptions }
            };
            let outcome = match started {
                Err(error) => ran(127, error.to_string()),
                Ok(mut work) => {
                    let printed = Printed::by(&mut work);
                    let stopping = async {
                        // Nobody can tell any more when the worker is gone.
                        drop(is_stopping.wait_for(|is_stopping| *is_stopping).await);
                        sleep(grace).await;
                    };
                    let mut lost = pin!(lost);
                    let end = tokio::select! {
                        ended = work.ended() => End::Itself(ended.map_or(1, i32::from)),
                        () = &mut lost => End::Lost,
                        () = stopping => End::Abandoned,
                        () = over(due.schedule.limit) => {
                            End::Stopped(format!("it took longer than {}", time(due.schedule.limit.unwrap_or_default())))
                        }
                        () = cancelled(&schedules, &due) => End::Stopped("somebody has cancelled it".to_owned()),
                    };
                    match end {
                        End::Itself(_) => {}
                        // Another machine may begin it at any moment.
                        End::Lost => drop(work),
                        End::Stopped(_) | End::Abandoned => tokio::select! {
                            () = work.end() => {}
                            () = lost => {}
                        },
                    }
                    match end {
                        End::Itself(0) => ran(0, String::new()),
                        End::Itself(code) => ran(code, printed.last_line().await),
                        End::Stopped(reason) => Outcome::Stopped { worker, reason, took_ms: took_ms() },
                        End::Lost | End::Abandoned => {
                            let why = match end {
                                End::Lost => "this machine has lost the cluster",
                                _ => "this worker ends",
                            };
                            say(&format!("{}: stopped, because {why}", due.name));
                            return abandon().await;
                        }
                    }
                }
            };
            let ended = Ended::new(&Past { due_ms: due.due_ms, outcome: outcome.clone() });
            if outcome.is_failure() {
                let line = ended.last_line.as_ref().map(|line| format!(": {line}")).unwrap_or_default();
                let (name, at) = (&due.name, moment(due.due_ms));
                say(&format!(
                    "{name}, due at {at}, has failed after {}: {}{line}",
                    ended.took(),
                    ended.words()
                ));
            }
            while let Err(error) = schedules.end(&due, outcome.clone()).await {
                say(&format!("{}: cannot write that it has ended: {error}", due.name));
                sleep(PAUSE).await;
            }
        }
    }
}

/// How a command comes to its end.
enum End {
    /// By itself, with this code.
    Itself(i32),
    /// It has to, and does not begin again.
    Stopped(String),
    /// This worker ends. Others decide what becomes of it.
    Abandoned,
    /// The same, and perhaps they have already.
    Lost,
}

/// Waits until a limit is over, or for ever.
async fn over(limit: Option<Duration>) {
    match limit {
        Some(limit) => sleep(limit).await,
        None => pending().await,
    }
}

/// Waits until somebody wants a command to end.
async fn cancelled(schedules: &Schedules, due: &Due) {
    while schedules.cancelled(due).await.is_err() {
        sleep(PAUSE).await;
    }
}

/// Waits for a change, and passes over those that have come with it.
async fn news(changes: &mut Watcher) -> Result<(), KvError> {
    let failed = |_| KvError::Read(CallError::Closed);
    changes.next().await.map_err(failed)?;
    while let Ok(next) = timeout(Duration::ZERO, changes.next()).await {
        next.map_err(failed)?;
    }
    Ok(())
}
