//! `sequor lock` and `sequor elect`: mutual exclusion, with a fencing token that the brokers check (Kleppmann,
//! "Designing Data-Intensive Applications", chapter 8).

use std::{
    borrow::Cow,
    convert::Infallible,
    ffi::OsString,
    future::pending,
    time::{Duration, UNIX_EPOCH},
};

use sequor_cli_common::{
    connection,
    exit_codes::{CliError, CliExitCode},
    global_flags::{GlobalArgs, OutputFormat, parse_session_ttl},
    signals::ShutdownSignalListener,
    terminal::{
        buffered_stdout::{self, BufferedStdout, StdoutCloseWatcher},
        cluster_wait_notice::{self, NOTICE_DELAY, WaitNoticeDelay, print_wait_notice},
        sanitize::sanitize,
        table::{RowStyle, Table},
    },
};
use sequor_client::{
    CallError, Client, Lock, LockBuilder, LockError, LockQueueEntry, StaleLockHolder,
    protocol::{FenceScope, Rejection},
};
use serde::Serialize;
use tokio::time::sleep;

use crate::{
    command_line::fence_scope_arg::parse_scope,
    platform::require_linux,
    supervisor::{self, CommandArgs, WaitArgs},
};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Waiters acquire the lock in FIFO order. The command gets its fencing token in SEQUOR_FENCING_TOKEN. When the command \
and all of its child processes have exited, `sequor lock` exits with the command's exit code, and the next waiter \
acquires the lock immediately. If this machine or its connection fails, the next waiter acquires the lock after --ttl.

A suspended command could resume and write after it has lost the lock. --fence prevents that: the brokers reject \
every write to the scope that lacks the current fencing token. `sequor append` and `sequor kv` send the token from \
SEQUOR_FENCING_TOKEN.

  --fence deploy/          all keys with this prefix; also keys:deploy/
  --fence producer:orders  the producer with this name
  --fence topic:orders     the topic with this name
  --fence log              every key and every record

The fence stays after the command exits: the scope rejects all writes until the lock is acquired again with the same \
--fence. `sequor fence remove` removes it. A fence needs the ACL rule `fence SCOPE`, such as `fence keys:deploy/`.

Exit code 3: another client holds the lock, or the lock was lost and the command was stopped. Use -E to choose \
another code for the first case, since the command itself may also exit with 3.

Examples:
  sequor lock nightly -- ./nightly.sh
  sequor lock nightly --no-wait -E 75 -- ./nightly.sh
  sequor lock deploy --fence deploy/ -- sequor kv put deploy/state running
  sequor lock restart --slots 2 -- ./restart.sh
  sequor lock deploy --show                           list the holder and the waiters")]
pub(crate) struct LockArgs {
    /// Name of the lock, 1 to 255 bytes.
    name: String,

    #[command(flatten)]
    acquire_args: AcquireArgs,

    /// Number of concurrent holders, as in a semaphore. It must match the number that the current holders use.
    #[arg(long, value_name = "N", default_value_t = 1)]
    slots: usize,

    /// Exit code to use if the command did not run because another client holds the lock.
    #[arg(short = 'E', long, value_name = "CODE", default_value_t = CliExitCode::Precondition as u8)]
    conflict_exit_code: u8,

    /// Show the holders, the waiters, and former holders whose writes were rejected in the last hour.
    #[arg(long, conflicts_with = "command")]
    show: bool,

    /// Output format.
    #[arg(short, long, default_value = "table")]
    output: OutputFormat,

    /// The command to run while holding the lock. Default: hold the lock until you stop `sequor lock`.
    #[arg(last = true)]
    command: Vec<OsString>,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
An election is a lock whose holder publishes a value. `--observe` prints the current leader and every change of \
leader. Without a command, this process stays the leader until you stop it.

Exit code 3: this process lost its leadership, and the command was stopped.

Examples:
  sequor elect scheduler \"$(hostname)\" -- ./scheduler
  sequor elect import --fence producer:import -- sequor append --producer import data
  sequor elect scheduler --observe -o json")]
pub(crate) struct ElectArgs {
    /// Name of the election, 1 to 255 bytes.
    name: String,

    /// Value that observers see while this process is the leader. Default: the host name and the process id.
    value: Option<String>,

    #[command(flatten)]
    acquire_args: AcquireArgs,

    /// Print the current leader, and every new one.
    #[arg(long, conflicts_with_all = ["command", "value"])]
    observe: bool,

    /// Output format.
    #[arg(short, long, default_value = "table")]
    output: OutputFormat,

    /// The command to run as leader.
    #[arg(last = true)]
    command: Vec<OsString>,
}

// The flags that `lock` and `elect` share.
#[derive(Debug, clap::Args)]
struct AcquireArgs {
    /// Lease TTL: how long waiters wait if this machine or its connection fails. From 500ms to 1h.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_session_ttl)]
    ttl: Duration,

    /// Allow only the holder to write to this scope: a key prefix, producer:NAME, topic:NAME or log. Can be repeated.
    #[arg(long, value_name = "SCOPE", value_parser = parse_scope)]
    fence: Vec<FenceScope>,

    #[command(flatten)]
    supervision: CommandArgs,

    #[command(flatten)]
    wait: WaitArgs,
}

impl AcquireArgs {
    fn lock_builder(&self, client: &Client, name: &str, value: String) -> LockBuilder {
        let locking = client.lock(name).ttl(self.ttl).value(value);
        let locking = self.wait.max_wait().into_iter().fold(locking, LockBuilder::wait);
        self.fence.iter().fold(locking, |locking, scope| match scope {
            // Only the explicit form `keys:` parses to the empty prefix.
            FenceScope::Prefix(prefix) if prefix.is_empty() => locking.fence_all_keys(),
            scope => locking.fence(scope.clone()),
        })
    }
}

pub(crate) async fn run(args: LockArgs, global: &GlobalArgs) -> Result<(), CliError> {
    if !args.command.is_empty() {
        require_linux("lock -- COMMAND")?;
    }

    let client = connection::connect(global).await?;
    if args.show {
        return cluster_wait_notice::with_outage_notices(
            &client,
            WaitNoticeDelay::Interactive,
            show_lock(&client, &args.name, args.output),
        )
        .await;
    }

    let mut interruptions = ShutdownSignalListener::listen()?;
    let locking = args
        .acquire_args
        .lock_builder(&client, &args.name, connection::default_process_name())
        .slots(args.slots);
    let acquire = async {
        match locking.acquire().await {
            Err(error @ (LockError::Held { .. } | LockError::TimedOut)) => {
                // Print the message here, because `CliError::Code` carries only the exit code.
                let _reported = CliError::from(error).print_to_stderr("sequor");
                Err(CliError::Code(args.conflict_exit_code))
            }
            taken => Ok(taken?),
        }
    };

    match Box::pin(acquire_with_wait_notice(&client, &args.name, global, acquire, &mut interruptions)).await {
        Ok(lock) if args.command.is_empty() => {
            hold_until_signal(client, lock, args.output, &mut interruptions).await
        }
        Ok(lock) => {
            run_while_holding(client, lock, &args.command, global, (&args.acquire_args, &mut interruptions))
                .await
        }
        Err(failure) => close_and_fail(client, failure).await,
    }
}

/// Waits for the lock, and prints its holders if the wait is long. A signal cancels the wait.
async fn acquire_with_wait_notice(
    client: &Client,
    name: &str,
    global: &GlobalArgs,
    acquire: impl Future<Output = Result<Lock, CliError>>,
    interruptions: &mut ShutdownSignalListener,
) -> Result<Lock, CliError> {
    let acquire = async {
        // Fail if the cluster is unreachable at the start. Outages that begin later, while waiting for the lock, are
        // tolerated.
        let reached = async { client.end().await.err().filter(CallError::is_outage).map_or(Ok(()), Err) };
        if !global.tokens.is_empty() {
            let holders = client.locks().holders(name).await?;
            let is_own =
                |holder: &LockQueueEntry| holder.token.is_some_and(|token| global.tokens.contains(&token.0));
            if !holders.is_empty() && holders.iter().all(is_own) {
                return Err(CliExitCode::Usage.with_message(format!(
                    "this command would deadlock: it is nested inside a command that already holds the lock \
                     {name}"
                )));
            }
        }

        tokio::select! {
            biased;
            lock = acquire => lock,
            Err(outage) = reached => Err(outage.into()),
        }
    };

    let log_waiting = async {
        // Print nothing until the lock has a holder. Without one, something else is delaying this client, such as a
        // quota.
        let holders = loop {
            sleep(NOTICE_DELAY).await;
            match client.locks().holders(name).await {
                Ok(holders) if !holders.is_empty() => break holders,
                _ => {}
            }
        };
        print_wait_notice(&format!("waiting for {name}: {}", LockError::Held { holders }));
        pending::<Infallible>().await
    };

    tokio::select! {
        lock = cluster_wait_notice::with_outage_notices(client, WaitNoticeDelay::Interactive, acquire) => lock,
        never = log_waiting => match never {},
        interruption = interruptions.next() => Err(interruption.into()),
    }
}

/// Closes the client, which removes it from the lock's queue, and returns the failure.
async fn close_and_fail(client: Client, failure: CliError) -> Result<(), CliError> {
    client.close_without_flush().await;
    Err(failure)
}

/// Runs the command while holding the lock, then releases the lock.
async fn run_while_holding(
    client: Client,
    lock: Lock,
    command: &[OsString],
    global: &GlobalArgs,
    (acquire_args, interruptions): (&AcquireArgs, &mut ShutdownSignalListener),
) -> Result<(), CliError> {
    // The command also gets the fencing tokens of enclosing `sequor lock` calls.
    let tokens = global.tokens.iter().copied().chain([lock.token().0]).map(|token| token.to_string());
    let command = acquire_args
        .supervision
        .build_command(command)
        .env("SEQUOR_FENCING_TOKEN", tokens.collect::<Vec<_>>().join(","));
    supervisor::run_under_lease((client, lock.validity()), (command, global), interruptions, lock.release())
        .await
}

pub(crate) async fn run_elect_command(args: ElectArgs, global: &GlobalArgs) -> Result<(), CliError> {
    if !args.command.is_empty() {
        require_linux("elect -- COMMAND")?;
    }

    let client = connection::connect(global).await?;
    if args.observe {
        return cluster_wait_notice::with_outage_notices(
            &client,
            WaitNoticeDelay::Always,
            observe_holder(&client, &args.name, args.output),
        )
        .await;
    }

    let mut interruptions = ShutdownSignalListener::listen()?;
    let locking = args.acquire_args.lock_builder(
        &client,
        &args.name,
        args.value.unwrap_or_else(connection::default_process_name),
    );

    let acquire = async { Ok(locking.acquire().await?) };
    match Box::pin(acquire_with_wait_notice(&client, &args.name, global, acquire, &mut interruptions)).await {
        Ok(lock) if args.command.is_empty() => {
            hold_until_signal(client, lock, args.output, &mut interruptions).await
        }
        Ok(lock) => {
            run_while_holding(client, lock, &args.command, global, (&args.acquire_args, &mut interruptions))
                .await
        }
        Err(failure) => close_and_fail(client, failure).await,
    }
}

/// Prints that this process holds the lock, and holds it until a signal arrives.
async fn hold_until_signal(
    client: Client,
    lock: Lock,
    format: OutputFormat,
    interruptions: &mut ShutdownSignalListener,
) -> Result<(), CliError> {
    let token = lock.token();
    let held = AcquiredJson { held: true, fencing_token: lock.token().0 };
    // Do not block on stdout: the lock may be lost in the meantime.
    buffered_stdout::print(&match format {
        OutputFormat::Table => format!("acquired with fencing token {token}; Ctrl-C releases it\n"),
        OutputFormat::Json => serde_json::to_string(&held).expect("all map keys are strings") + "\n",
    })?;

    tokio::select! {
        // Return without closing the client, so that this process exits even if the cluster is unreachable.
        () = lock.lost() => Err(LockError::Lost.into()),
        interruption = interruptions.next() => {
            drop(lock);
            close_and_fail(client, interruption.to_silent_exit()).await
        }
    }
}

/// The JSON output when this process has acquired the lock.
#[derive(Debug, Serialize)]
struct AcquiredJson {
    held: bool,
    fencing_token: u64,
}

/// The JSON output for a holder or a waiter of a lock.
#[derive(Debug, Serialize)]
struct LockEntryJson<'a> {
    value: Cow<'a, str>,
    lease: u64,
    fencing_token: Option<u64>,
    since_revision: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    rejected: Option<RejectedWriteJson>,
}

/// The JSON output for a rejected write of a former holder.
#[derive(Debug, Serialize)]
struct RejectedWriteJson {
    scope: String,
    at_ms: i64,
}

impl<'a> LockEntryJson<'a> {
    fn new(entry: &'a LockQueueEntry) -> Self {
        let LockQueueEntry { lease, value, token, enqueued_revision, .. } = entry;
        let value = String::from_utf8_lossy(value);
        Self {
            value,
            lease: lease.0,
            fencing_token: token.map(|token| token.0),
            since_revision: enqueued_revision.0,
            rejected: None,
        }
    }
}

async fn observe_holder(client: &Client, name: &str, format: OutputFormat) -> Result<(), CliError> {
    let mut observer = client.locks().watch_holder(name).await?;
    let reader = StdoutCloseWatcher::start();
    let mut output = BufferedStdout::new();
    loop {
        let leader = tokio::select! {
            leader = observer.next() => leader?,
            gone = reader.closed() => return Err(gone),
        };
        match (format, &leader) {
            (OutputFormat::Json, _) => output.push_json(&leader.as_ref().map(LockEntryJson::new)),
            (OutputFormat::Table, None) => output.push_line("no leader"),
            (OutputFormat::Table, Some(leader)) => {
                output.push_line(&sanitize(&String::from_utf8_lossy(&leader.value)));
            }
        }
        output.flush().await?;
    }
}

async fn show_lock(client: &Client, name: &str, format: OutputFormat) -> Result<(), CliError> {
    let entries = client.locks().entries(name).await?;
    // Without `read state`, a client sees only the holders and the waiters.
    let (fences, superseded) = match client.fences().list().await {
        Err(CallError::Rejected(Rejection::PermissionDenied { .. })) => Default::default(),
        fences => (fences?, client.locks().stale_holders(name).await?),
    };
    let mut output = BufferedStdout::new();
    let mut table = Table::new(["lease", "fencing token", "since revision", "owner", "scope"]);
    for entry in &entries {
        if format == OutputFormat::Json {
            output.push_json(&LockEntryJson::new(entry));
            continue;
        }

        let (style, token) = match entry.token {
            Some(token) => (RowStyle::Good, token.to_string()),
            None => (RowStyle::Plain, "waiting".to_owned()),
        };
        let own = fences.iter().filter(|guard| guard.lease == entry.lease);
        let own: Vec<_> = own.map(|guard| sanitize(&guard.scope.qualified_name())).collect();
        let owner = sanitize(&String::from_utf8_lossy(&entry.value));
        let lease = entry.lease.to_string();
        let since = entry.enqueued_revision.to_string();
        table.add_row(style, [lease, token, since, owner, own.join(", ")]);
    }

    for StaleLockHolder { entry, scope, at_ms, .. } in &superseded {
        let scope = scope.qualified_name();
        if format == OutputFormat::Json {
            output.push_json(&LockEntryJson {
                rejected: Some(RejectedWriteJson { scope, at_ms: *at_ms }),
                ..LockEntryJson::new(entry)
            });
            continue;
        }

        let at = UNIX_EPOCH + Duration::from_millis(u64::try_from(*at_ms).unwrap_or(0));
        let rejected = format!("{}: rejected at {}", sanitize(&scope), humantime::format_rfc3339_seconds(at));
        let token = entry.token.map_or_else(String::new, |token| token.to_string());
        let owner = sanitize(&String::from_utf8_lossy(&entry.value)) + " (former holder)";
        table.add_row(
            RowStyle::Bad,
            [entry.lease.to_string(), token, entry.enqueued_revision.to_string(), owner, rejected],
        );
    }

    if format == OutputFormat::Table && entries.is_empty() {
        output.push_line("no holders and no waiters");
    }
    if format == OutputFormat::Table && !(entries.is_empty() && superseded.is_empty()) {
        output.buffer().extend_from_slice(table.render_text(0..3).as_bytes());
    }
    output.flush().await
}
