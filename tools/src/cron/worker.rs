//! `sequor cron run`: one worker decides what is due, and all of them run commands.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, HashMap},
    convert::Infallible,
    future::pending,
    net::{SocketAddr, TcpListener},
    panic::resume_unwind,
    path::PathBuf,
    time::{Duration, Instant},
};

use clap::ValueHint;
use tokio::{
    task::{self, JoinSet},
    time::{sleep, timeout},
};

use sequor_client::{Client, KvError, Lease, Lock, LockError, Watcher};
use sequor_jobs::{Due, Overlap, ScheduleError, Schedules};

use super::{
    allowed::Allowed,
    job::{Job, PAUSE, insist, pause_after, say},
    metrics,
};
use sequor_cli_common::{global::{Global, duration, lifetime}, exit::{Context as _, Exit, Failure}, interruption::Interruptions, remote, terminal::{outlet, words::clock_differs}};
use crate::supervisor::{OnSignal, Place, Rules, Stop, Supervisor};

/// Longest pause between two looks at the clock: it may be set meanwhile.
const LOOK_MAX: Duration = Duration::from_secs(5);
/// A worker that does not take a due time says so if nobody else has taken it for so long.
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

Exit code 6: the rule `cron` was taken from this client. The worker has ended its commands, and others go on.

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

    /// How many commands run on this machine at a time. Further due times wait for room, or for another worker.
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..))]
    max_commands: u16,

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

pub(super) async fn run(args: RunArgs, client: Client, global: &Global) -> Result<(), Failure> {
    let allowed = args.allow.as_deref().map_or(Ok(Allowed::All), Allowed::read)?;
    let mut interruptions = Interruptions::listen()?;
    let listener = args.http.map(listen).transpose()?;
    let (schedules, name) = (Schedules::new(&client), remote::own_name());
    let worker = Worker { client: client.clone(), schedules, name, allowed: RefCell::new(allowed), args };
    let done = tokio::select! {
        done = worker.work(global, &mut interruptions) => done,
        never = metrics::serve(listener, client.clone()) => match never {},
    };
    // The lock of the one that decides is free at once.
    client.close().await;
    // All of its output is a log.
    outlet::hurry();
    done
}

struct Worker {
    client: Client,
    schedules: Schedules,
    name: String,
    allowed: RefCell<Allowed>,
    args: RunArgs,
}

impl Worker {
    /// Decides what is due, as long as this is the one that does; then waits to be it again. Ends only if it is
    /// refused.
    async fn decide(&self) -> Result<Infallible, Failure> {
        let locking = self.schedules.lead().ttl(self.args.ttl).value(self.name.clone());
        let turn = || async {
            match self.decide_while(&locking.clone().acquire().await?).await {
                Err(ScheduleError::Lock(LockError::Lost)) => Ok(()),
                decided => decided,
            }
        };
        loop {
            insist("cannot say what is due", turn).await?;
            say("another worker decides now what is due");
            sleep(PAUSE).await;
        }
    }

    async fn decide_while(&self, lock: &Lock) -> Result<(), ScheduleError> {
        let (mut changes, mut tidied) = (self.schedules.watch().await?, Instant::now());
        let (mut told, mut is_wrong) = (BTreeSet::new(), false);
        let patience_ms = i64::try_from(self.args.expire.as_millis()).unwrap_or(i64::MAX);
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
                    self.schedules.forget(&name, self.args.keep).await?;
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
        match self.args.allow.as_deref().map(Allowed::read) {
            Some(Ok(allowed)) => *self.allowed.borrow_mut() = allowed,
            Some(Err(error)) => say(&error.to_string()),
            None => {}
        }
    }

    /// Takes what is due and may run here, with one lease after the other, until it is told to stop or refused.
    async fn work(&self, global: &Global, interruptions: &mut Interruptions) -> Result<(), Failure> {
        let RunArgs { ttl, grace, max_commands, .. } = self.args;
        let rules = Rules { places: max_commands.into(), on_signal: OnSignal::EndAfter(grace) };
        loop {
            let lease = tokio::select! {
                lease = insist("cannot take what is due", || self.schedules.lease(ttl)) => lease?,
                _ = interruptions.next() => return Ok(()),
            };
            let supervisor = Supervisor::new(lease.tenure(), rules, global);
            let (commands, taken, waiting, told) = Default::default();
            let shift = Shift {
                worker: self,
                lease: &lease,
                supervisor: &supervisor,
                commands,
                taken,
                waiting,
                told,
            };
            let Err(failure) = supervisor.during(interruptions, shift.work()).await;
            supervisor.give_back(lease.revoke()).await;
            match supervisor.stop() {
                Some(Stop::Lost) => {}
                Some(Stop::Signal(_)) => return Ok(()),
                _ => return Err(failure),
            }
        }
    }
}

/// A worker, for as long as one lease lives.
struct Shift<'a> {
    worker: &'a Worker,
    lease: &'a Lease,
    supervisor: &'a Supervisor,
    commands: JoinSet<()>,
    /// The due time of each of them.
    taken: HashMap<task::Id, (String, i64)>,
    /// The due times that this worker does not take, and since when.
    waiting: BTreeMap<(String, i64), Instant>,
    /// The schedules of which it has said that their commands may not run here.
    told: BTreeSet<String>,
}

impl Shift<'_> {
    /// Only the supervisor ends this, after the last command: others rely on the one that decides until then.
    async fn work(mut self) -> Result<Infallible, Failure> {
        let (worker, supervisor) = (self.worker, self.supervisor);
        let Err(refusal) = tokio::select! {
            refused = worker.decide() => refused,
            refused = self.take() => refused,
        };
        supervisor.refuse(refusal);
        pending().await
    }

    /// Takes what is due. It goes on through every error but a refusal: its commands need the lease.
    async fn take(&mut self) -> Result<Infallible, Failure> {
        loop {
            let Err(error) = self.follow().await;
            pause_after("cannot take what is due", error.into()).await?;
        }
    }

    /// Looks at what is due, whenever something may have changed.
    async fn follow(&mut self) -> Result<Infallible, KvError> {
        let mut changes = self.worker.schedules.watch().await?;
        loop {
            self.look().await?;
            tokio::select! {
                news = news(&mut changes) => news?,
                () = sleep(LOOK_MAX) => {}
                Some(ended) = self.commands.join_next_with_id() => {
                    let (id, ()) = ended.unwrap_or_else(|error| resume_unwind(error.into_panic()));
                    self.taken.remove(&id);
                }
            }
        }
    }

    async fn look(&mut self) -> Result<(), KvError> {
        let Worker { schedules, name, allowed, .. } = self.worker;
        let open = schedules.next().await?;
        // The answer may have taken long.
        self.worker.read_allowed();
        let running: BTreeSet<_> =
            open.iter().filter(|due| due.worker.is_some()).map(|due| &due.name).collect();
        let (mut tried, mut left) = (BTreeSet::new(), Vec::new());
        for due in &open {
            let is_first = tried.insert(&due.name);
            if due.worker.is_some() {
                self.take_up(due).await?;
            } else if !allowed.borrow().allows(&due.schedule.command) {
                if self.told.insert(due.name.clone()) {
                    say(&format!("{}: its command may not run on this machine", due.name));
                }
                // A schedule whose command runs somewhere needs no such word.
                left.extend((!running.contains(&due.name)).then_some((due, false)));
            } else if due.schedule.pause.is_some() || !is_first && due.schedule.overlap != Overlap::Allow {
                // Those behind the first one have to wait for it.
            } else if let Some(place) = self.supervisor.free_place() {
                if let Some(due) = schedules.claim(due, name, self.lease).await? {
                    self.start(due, place);
                }
            } else if self.supervisor.stop().is_none()
                && left.last().is_none_or(|(it, _)| it.name != due.name)
            {
                left.push((due, true));
            }
        }
        self.refuse(left).await
    }

    /// Starts a due time that this worker has taken without knowing it: the answer to its claim was lost.
    async fn take_up(&mut self, due: &Due) -> Result<(), KvError> {
        let is_known = |(name, due_ms): &(String, i64)| (name, *due_ms) == (&due.name, due.due_ms);
        if due.worker.as_ref() == Some(&self.worker.name)
            && !self.taken.values().any(is_known)
            && self.worker.schedules.lease_of(due).await? == Some(self.lease.id())
            && let Some(place) = self.supervisor.free_place()
        {
            self.start(due.clone(), place);
        }
        Ok(())
    }

    fn start(&mut self, due: Due, place: Place) {
        let which = (due.name.clone(), due.due_ms);
        let job = Job { due, schedules: self.worker.schedules.clone(), supervisor: self.supervisor.clone() };
        self.taken.insert(self.commands.spawn(job.run(place)).id(), which);
    }

    /// Tells the others which due times this worker leaves, if nobody has taken them for a while. Each comes with
    /// whether the reason is that it is full.
    async fn refuse(&mut self, mut left: Vec<(&Due, bool)>) -> Result<(), KvError> {
        let Worker { client, schedules, name, .. } = self.worker;
        let before = std::mem::take(&mut self.waiting);
        left.retain(|(due, _)| {
            let which = (due.name.clone(), due.due_ms);
            let since = before.get(&which).copied().unwrap_or_else(Instant::now);
            self.waiting.insert(which, since);
            since.elapsed() >= REFUSED_AFTER
        });
        if left.is_empty() {
            return Ok(());
        }
        let known = schedules.refusals().await?;
        let own = known.iter().filter(|known| known.worker == *name);
        let told: BTreeSet<_> = own.map(|known| (&known.name, known.due_ms)).collect();
        for (due, is_full) in left.into_iter().filter(|(due, _)| !told.contains(&(&due.name, due.due_ms))) {
            match is_full {
                true => schedules.put_off(due, name, self.lease).await?,
                false => schedules.refuse(due, name, client.time_ms().await?).await?,
            }
        }
        Ok(())
    }
}

/// Waits for a change, and passes over those that have come with it.
async fn news(changes: &mut Watcher) -> Result<(), KvError> {
    changes.next().await?;
    while let Ok(next) = timeout(Duration::ZERO, changes.next()).await {
        next?;
    }
    Ok(())
}
