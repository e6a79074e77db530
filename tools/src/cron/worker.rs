//! `sequor cron run`: a cron worker. One elected worker is the scheduler, which creates runs at their fire times. All
//! workers claim and execute runs.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, HashMap},
    convert::Infallible,
    fs,
    future::pending,
    io,
    net::{SocketAddr, TcpListener},
    panic::resume_unwind,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use clap::ValueHint;
use sequor_cli_common::{
    connection,
    exit_codes::{CliError, CliExitCode, ErrorContext as _},
    global_flags::{GlobalArgs, parse_duration, parse_session_ttl},
    signals::ShutdownSignalListener,
    terminal::{humanize::describe_clock_skew, output_queue},
};
use sequor_client::{Client, KvError, Lease, Lock, LockError, Watcher};
use sequor_jobs::{Listing, OverlappingRunPolicy, ScheduleClient, ScheduleError, ScheduledRun};
use tokio::{
    sync::Notify,
    task::{self, JoinSet},
    time::{sleep, timeout},
};

use super::{
    allowlist::CommandAllowlist,
    execute_run::{ClaimedRun, RETRY_DELAY, log, log_and_back_off, retry_until_ok},
    metrics,
};
use crate::supervisor::{CommandSlot, SignalPolicy, Supervisor, SupervisorConfig, SupervisorStopReason};

/// Maximum interval between checks of the clock, which may be adjusted at any time.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// A worker records that it cannot claim a run once the run has been unclaimed for this long.
const UNCLAIMED_REPORT_DELAY: Duration = Duration::from_secs(4);
/// How often the scheduler deletes the outcomes that exceed `--keep`.
const PRUNE_INTERVAL: Duration = Duration::from_secs(600);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each run executes on one machine only. The command gets its fire time in SEQUOR_FIRE_TIME. It does not get this \
worker's context or fencing tokens: to let it use the cluster, pass --command-context.

This machine runs only the commands and checks listed in the --allow file. Each line names a schedule and one \
command, quoted as in a shell. A * at the end of the name matches all schedules with that prefix, and a final * allows \
any arguments. A running worker picks up changes to the file.

  report: /usr/local/bin/report --daily
  billing/*: /usr/local/bin/bill *

On SIGTERM, the worker claims no new runs and waits up to --drain-timeout for its commands. It then stops them, \
and they count as interrupted.

Exit code 6: the ACL rule `cron *` was revoked from this client. The worker has stopped its commands, and other \
workers continue.

Examples:
  sequor cron run --allow /etc/sequor/commands
  sequor cron run --allow-any")]
pub(super) struct RunArgs {
    /// File that lists the schedules and their commands that may run on this machine.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    allow: Option<PathBuf>,

    /// Run any scheduled command. Every client with a `manage cron` ACL rule can then run anything on this machine.
    #[arg(long, conflicts_with = "allow")]
    allow_any: bool,

    /// Context file that the commands get in SEQUOR_CONTEXT. Without it, they get none.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, value_parser = parse_command_context)]
    command_context: Option<String>,

    /// Lease TTL: how long other workers wait if this machine or its connection fails. From 500ms to 1h.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = parse_session_ttl)]
    ttl: Duration,

    /// How long a run waits for a worker whose allowlist permits its command. The run then expires.
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = parse_duration)]
    expire: Duration,

    /// How long a stopping worker waits for its commands. They are then asked to exit, and killed 10 s later.
    #[arg(long, value_name = "TIME", default_value = "1min", value_parser = parse_duration)]
    drain_timeout: Duration,

    /// Maximum number of concurrent commands on this machine. Further runs wait for a free slot or another worker.
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..))]
    max_commands: u16,

    /// Serve Prometheus metrics for all schedules at /metrics on this address, without authentication.
    #[arg(long, value_name = "ADDRESS")]
    http: Option<SocketAddr>,

    /// Number of outcomes to keep per schedule.
    #[arg(long, value_name = "N", default_value = "10000", value_parser = clap::value_parser!(u32).range(1..))]
    keep: u32,
}

/// Returns the absolute path of an existing file, because a command may change its directory.
fn parse_command_context(path: &str) -> io::Result<String> {
    fs::metadata(path)?;
    Ok(std::path::absolute(path)?.to_string_lossy().into_owned())
}

fn listen(address: SocketAddr) -> Result<TcpListener, CliError> {
    let listener = TcpListener::bind(address).and_then(|listener| {
        listener.set_nonblocking(true)?;
        log(&format!("serving http://{}/metrics", listener.local_addr()?));
        Ok(listener)
    });
    listener.context(|| format!("cannot serve metrics on {address}"))
}

impl RunArgs {
    /// Checks that `--allow` or `--allow-any` was given.
    pub(super) fn require_allow_flag(&self) -> Result<(), CliError> {
        let has_allowlist = self.allow_any || self.allow.is_some();
        if has_allowlist {
            return Ok(());
        }

        Err(CliExitCode::Usage.with_message(
            "specify which commands may run on this machine: `--allow FILE`, where the file has a schedule and its \
             command on each line, such as \"report: /usr/local/bin/report *\"; or `--allow-any`, to let every \
             client that may add schedules run anything here",
        ))
    }
}

pub(super) async fn run(args: RunArgs, client: Client, global: &GlobalArgs) -> Result<(), CliError> {
    let allowed = args.allow.as_deref().map_or(Ok(CommandAllowlist::All), CommandAllowlist::read)?;
    let mut interruptions = ShutdownSignalListener::listen()?;
    let listener = args.http.map(listen).transpose()?;
    let schedule_client = ScheduleClient::new(&client);
    let name = connection::default_process_name();
    let worker = CronWorker {
        client: client.clone(),
        schedule_client,
        name,
        allowlist: RefCell::new(allowed),
        logged_messages: RefCell::default(),
        args,
    };
    let done = tokio::select! {
        done = worker.claim_and_execute_runs(global, &mut interruptions) => done,
        never = metrics::serve_metrics(listener, client.clone()) => match never {},
    };

    // Closing the client releases the scheduler lock immediately.
    client.close_without_flush().await;

    // A worker prints only log lines, so do not wait for a slow reader.
    output_queue::shorten_drain_timeout();
    done
}

struct CronWorker {
    client: Client,
    schedule_client: ScheduleClient,
    name: String,
    allowlist: RefCell<CommandAllowlist>,
    /// The lasting problems that this worker has already logged.
    logged_messages: RefCell<BTreeSet<String>>,
    args: RunArgs,
}

impl CronWorker {
    fn log_once(&self, message: String) {
        if !self.logged_messages.borrow().contains(&message) {
            log(&message);
            self.logged_messages.borrow_mut().insert(message);
        }
    }

    /// Acts as the scheduler whenever this worker holds the scheduler lock. Returns only if the ACL denies access.
    async fn run_scheduler(&self) -> Result<Infallible, CliError> {
        let locking = self.schedule_client.scheduler_lock().ttl(self.args.ttl).value(self.name.clone());
        let turn = || async {
            match self.schedule_while_leader(&locking.clone().acquire().await?).await {
                Err(ScheduleError::Lock(LockError::Lost)) => Ok(()),
                decided => decided,
            }
        };

        loop {
            retry_until_ok("cannot schedule runs", turn).await?;
            log("another worker is now the scheduler");
            sleep(RETRY_DELAY).await;
        }
    }

    async fn schedule_while_leader(&self, lock: &Lock) -> Result<(), ScheduleError> {
        let mut changes = self.schedule_client.watch().await?;
        let mut pruned_at = Instant::now();
        let mut is_skew_logged = false;
        let timeout_ms = i64::try_from(self.args.expire.as_millis()).unwrap_or(i64::MAX);
        loop {
            let now_ms = self.client.time_ms().await.map_err(KvError::from)?;
            let started = Instant::now();
            if !is_skew_logged && let Some(how) = describe_clock_skew(self.client.wall_clock_ms() - now_ms) {
                is_skew_logged = true;
                log(&format!(
                    "the clock of this machine is {how} that of the brokers, which determines the fire times"
                ));
            }

            let decided = self.schedule_client.tick(lock, now_ms).await?;
            self.schedule_client.expire_declined_runs(lock, now_ms, timeout_ms).await?;
            let invalid = decided
                .invalid_schedules
                .iter()
                .map(|(name, error)| format!("{name}: cannot be scheduled: {error}"));
            for message in invalid.chain(decided.decode_errors.iter().map(ToString::to_string)) {
                self.log_once(message);
            }

            if pruned_at.elapsed() > PRUNE_INTERVAL {
                for (name, _) in self.schedule_client.list().await?.items {
                    match self.schedule_client.prune_history(&name, self.args.keep).await {
                        Err(ScheduleError::Kv(KvError::Decode(error))) => self.log_once(error.to_string()),
                        pruned => _ = pruned?,
                    }
                }
                pruned_at = Instant::now();
            }

            let wait = decided.next_fire_time_ms.map_or(POLL_INTERVAL_MAX, |next| {
                let wait = Duration::from_millis(u64::try_from(next - now_ms).unwrap_or(0));
                wait.saturating_sub(started.elapsed()).min(POLL_INTERVAL_MAX)
            });
            tokio::select! {
                () = sleep(wait) => {}
                () = lock.lost() => return Ok(()),
                changed = wait_for_change(&mut changes) => changed?,
            }
        }
    }

    /// Reloads the allowlist. If the file cannot be read, the previous list stays in effect.
    fn reload_allowlist(&self) {
        match self.args.allow.as_deref().map(CommandAllowlist::read) {
            Some(Ok(allowed)) => *self.allowlist.borrow_mut() = allowed,
            Some(Err(error)) => log(&error.to_string()),
            None => {}
        }
    }

    /// Claims and executes allowed runs, with a new lease whenever one is lost. Returns on a signal or an ACL denial.
    async fn claim_and_execute_runs(
        &self,
        global: &GlobalArgs,
        interruptions: &mut ShutdownSignalListener,
    ) -> Result<(), CliError> {
        let RunArgs { ttl, drain_timeout, max_commands, .. } = self.args;
        let rules = SupervisorConfig {
            max_concurrent_commands: max_commands.into(),
            on_signal: SignalPolicy::ShutdownAfter(drain_timeout),
        };

        loop {
            let lease = tokio::select! {
                lease = retry_until_ok("cannot claim runs", || self.schedule_client.grant_worker_lease(ttl)) => lease?,
                _ = interruptions.next() => return Ok(()),
            };
            let supervisor = Supervisor::new(lease.validity(), rules, global);
            let session = WorkerSession {
                worker: self,
                lease: &lease,
                supervisor: &supervisor,
                command_tasks: JoinSet::new(),
                claimed_runs_by_task: HashMap::default(),
                unclaimed_since_by_run: BTreeMap::new(),
            };

            let Err(failure) = supervisor.supervise(interruptions, session.claim_and_execute_runs()).await;
            supervisor.release_lease(lease.revoke()).await;
            match supervisor.stop_reason() {
                Some(SupervisorStopReason::Lost) => {}
                Some(SupervisorStopReason::Signal(_)) => return Ok(()),
                _ => return Err(failure),
            }
        }
    }
}

/// The state of a worker during the lifetime of one lease.
struct WorkerSession<'a> {
    worker: &'a CronWorker,
    lease: &'a Lease,
    supervisor: &'a Supervisor,
    command_tasks: JoinSet<()>,
    /// The schedule name and fire time of each task in `command_tasks`.
    claimed_runs_by_task: HashMap<task::Id, (String, i64, Arc<Notify>)>,
    /// The runs that this worker cannot claim, each with the time since which it has been unclaimed.
    unclaimed_since_by_run: BTreeMap<(String, i64), Instant>,
}

impl WorkerSession<'_> {
    /// Claims and executes runs, and acts as the scheduler when elected. Never returns: the supervisor drops this
    /// future after the last command has exited, so that scheduling continues while this worker shuts down.
    async fn claim_and_execute_runs(mut self) -> Result<Infallible, CliError> {
        let worker = self.worker;
        let supervisor = self.supervisor;
        let Err(rejection) = tokio::select! {
            rejected = worker.run_scheduler() => rejected,
            rejected = self.claim_loop() => rejected,
        };
        supervisor.stop_on_access_denied(rejection);
        pending().await
    }

    /// Claims runs, and retries after every error except an ACL denial. Giving up would end the lease on which the
    /// running commands depend.
    async fn claim_loop(&mut self) -> Result<Infallible, CliError> {
        loop {
            let Err(error) = self.watch_and_claim().await;
            log_and_back_off("cannot claim runs", error.into()).await?;
        }
    }

    /// Checks for claimable runs whenever the schedules may have changed.
    async fn watch_and_claim(&mut self) -> Result<Infallible, KvError> {
        let mut changes = self.worker.schedule_client.watch().await?;
        loop {
            self.claim_pending_runs().await?;
            tokio::select! {
                changed = wait_for_change(&mut changes) => changed?,
                () = sleep(POLL_INTERVAL_MAX) => {}
                Some(ended) = self.command_tasks.join_next_with_id() => {
                    let (id, ()) = ended.unwrap_or_else(|error| resume_unwind(error.into_panic()));
                    self.claimed_runs_by_task.remove(&id);
                }
            }
        }
    }

    async fn claim_pending_runs(&mut self) -> Result<(), KvError> {
        let CronWorker { schedule_client, name, allowlist: allowed, .. } = self.worker;
        let Listing { items: open, decode_errors } = schedule_client.oldest_pending_runs().await?;
        decode_errors.iter().for_each(|error| self.worker.log_once(error.to_string()));

        // Reload the allowlist after the request, which may have taken a long time.
        self.worker.reload_allowlist();
        let running: BTreeSet<_> =
            open.iter().filter(|due| due.claimed_by.is_some()).map(|due| &due.schedule_name).collect();
        let mut tried = BTreeSet::new();
        let mut unclaimed = Vec::new();
        for due in &open {
            let is_first = tried.insert(&due.schedule_name) && !running.contains(&due.schedule_name);
            if due.claimed_by.is_some() {
                let may_retry = due.schedule.pause.is_none()
                    && allowed.borrow().allows_schedule(&due.schedule_name, &due.schedule);
                match self.stop_retries_signal(due) {
                    Some(_) if may_retry => {}
                    Some(revoker) => revoker.notify_one(),
                    None => self.release_orphaned_claim(due).await?,
                }
            } else if !allowed.borrow().allows_schedule(&due.schedule_name, &due.schedule) {
                self.worker.log_once(format!(
                    "{}: its command or check is not allowed on this machine",
                    due.schedule_name
                ));
                // Do not report a schedule whose command is already running on some worker.
                unclaimed.extend((!running.contains(&due.schedule_name)).then_some((due, false)));
            } else if due.schedule.pause.is_some()
                || !is_first && due.schedule.overlap != OverlappingRunPolicy::Allow
            {
                // Later runs of a schedule wait for the first one.
            } else if let Some(slot) = self.supervisor.try_reserve_slot() {
                if let Some(due) = schedule_client.claim(due, name, self.lease).await? {
                    self.start_run(due, slot);
                }
            } else if self.supervisor.stop_reason().is_none()
                && unclaimed.last().is_none_or(|(it, _)| it.schedule_name != due.schedule_name)
            {
                unclaimed.push((due, true));
            }
        }
        self.report_unclaimed_runs(unclaimed).await
    }

    /// Returns the signal that ends the retries of a run, if this worker is executing that run.
    fn stop_retries_signal(&self, due: &ScheduledRun) -> Option<&Notify> {
        let mut claimed = self.claimed_runs_by_task.values();
        let (.., revoker) = claimed.find(|(name, fire_time_ms, _)| {
            *name == due.schedule_name && *fire_time_ms == due.fire_time_ms
        })?;
        Some(revoker)
    }

    /// Releases a claim of this worker whose response was lost, so that the run can be claimed again.
    async fn release_orphaned_claim(&self, due: &ScheduledRun) -> Result<(), KvError> {
        if due.claimed_by.as_ref() == Some(&self.worker.name)
            && self.worker.schedule_client.claim_holder_lease(due).await? == Some(self.lease.id())
        {
            self.worker.schedule_client.release_claim(due).await?;
        }
        Ok(())
    }

    fn start_run(&mut self, due: ScheduledRun, slot: CommandSlot) {
        let stop_retries_signal = Arc::new(Notify::new());
        let claimed = (due.schedule_name.clone(), due.fire_time_ms, Arc::clone(&stop_retries_signal));
        let attempt = self.worker.schedule_client.task_attempt(&due, self.lease);
        let job = ClaimedRun {
            scheduled_run: due,
            stop_retries_signal,
            command_context: self.worker.args.command_context.clone(),
            schedule_client: self.worker.schedule_client.clone(),
            supervisor: self.supervisor.clone(),
        };
        self.claimed_runs_by_task
            .insert(self.command_tasks.spawn(job.execute_and_finish(attempt, slot)).id(), claimed);
    }

    /// Reports to the cluster the runs that this worker cannot claim, once they have been unclaimed for
    /// `UNCLAIMED_REPORT_DELAY`. The `bool` of each run is true if this worker is at capacity, and false if its
    /// allowlist forbids the command.
    async fn report_unclaimed_runs(
        &mut self,
        mut unclaimed: Vec<(&ScheduledRun, bool)>,
    ) -> Result<(), KvError> {
        let CronWorker { client, schedule_client, name, .. } = self.worker;
        let before = std::mem::take(&mut self.unclaimed_since_by_run);
        unclaimed.retain(|(due, _)| {
            let run_key = (due.schedule_name.clone(), due.fire_time_ms);
            let since = before.get(&run_key).copied().unwrap_or_else(Instant::now);
            self.unclaimed_since_by_run.insert(run_key, since);
            since.elapsed() >= UNCLAIMED_REPORT_DELAY
        });

        if unclaimed.is_empty() {
            return Ok(());
        }

        let known = schedule_client.declined_runs(None).await?.items;
        let own = known.iter().filter(|known| known.worker == *name);
        let logged: BTreeSet<_> = own.map(|known| (&known.schedule_name, known.fire_time_ms)).collect();
        for (due, is_full) in
            unclaimed.into_iter().filter(|(due, _)| !logged.contains(&(&due.schedule_name, due.fire_time_ms)))
        {
            if is_full {
                schedule_client.decline_at_capacity(due, name, self.lease).await?;
            } else {
                schedule_client.decline_as_forbidden(due, name, client.time_ms().await?).await?;
            }
        }
        Ok(())
    }
}

/// Waits for a change, and drains the other changes that are already available.
async fn wait_for_change(changes: &mut Watcher) -> Result<(), KvError> {
    changes.recv().await?;
    while let Ok(next) = timeout(Duration::ZERO, changes.recv()).await {
        next?;
    }
    Ok(())
}
