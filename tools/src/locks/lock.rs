//! `sequor lock` and `sequor elect`: one holder at a time, with a token that the brokers check.

use std::{
    borrow::Cow,
    convert::Infallible,
    ffi::OsString,
    future::pending,
    time::{Duration, UNIX_EPOCH},
};

use serde::Serialize;
use tokio::time::sleep;

use sequor_client::{
    CallError, Claimant, Client, Lock, LockError, Locking, Superseded,
    protocol::{Recipe, Scope},
};

use sequor_cli_common::{global::{Global, Shape, duration, lifetime}, exit::{Exit, Failure}, interruption::Interruptions, remote, terminal::{output::{self, Output, Reader}, table::{Table, Tone}, visible::visible, waiting::{self, SILENCE, Told, say}}};
use crate::{command_line::scope::{scope, scope_word}, supervisor::{self, Command}};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Waiting commands get the lock in the order in which they asked. The command finds its lock token in SEQUOR_TOKEN. \
When the command and all that it has started have ended, `sequor lock` ends with the command's exit code, and the \
next holder gets the lock at once. If this machine or its connection dies, the next holder gets the lock after --ttl.

A command that was frozen could wake up and write after it has lost the lock. --guard prevents that: the brokers \
refuse every write to the scope that lacks the newest token. `sequor append` and `sequor kv` send the token from \
SEQUOR_TOKEN.

  --guard deploy/          all keys with this prefix; also keys:deploy/
  --guard producer:orders  the producer with this name
  --guard log              every key and every record

The guard stays when the command ends: nobody can write there until somebody takes the lock with the same --guard. \
`sequor guard remove` removes the guard.

Exit code 3: somebody else holds the lock, or the lock was lost and the command was ended. -E chooses another code \
for the first case: 3 could also be the command's own.

Examples:
  sequor lock nightly -- ./nightly.sh
  sequor lock nightly --no-wait -E 75 -- ./nightly.sh
  sequor lock deploy --guard deploy/ -- sequor kv put deploy/state running
  sequor lock restart --slots 2 -- ./restart.sh
  sequor lock deploy --show                           the holder, and who waits")]
pub(crate) struct LockArgs {
    /// Name of the lock, 1 to 255 bytes.
    name: String,

    #[command(flatten)]
    claim: Claim,

    /// How many holders the lock can have at the same time. Another number than that of the holders is refused.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=10_000),
          conflicts_with = "guard")]
    slots: u64,

    /// Fail at once if somebody else holds the lock.
    #[arg(long, conflicts_with = "wait")]
    no_wait: bool,

    /// Longest wait for the lock, such as 30s or 5min. Default: no limit.
    #[arg(long, value_name = "TIME", value_parser = duration)]
    wait: Option<Duration>,

    /// Exit code if the command was not started because somebody else holds the lock.
    #[arg(short = 'E', long, value_name = "CODE", default_value_t = Exit::Precondition as u8)]
    conflict_exit_code: u8,

    /// Show who holds the lock, who waits for it, and whose writes were refused in the last hour after losing it.
    #[arg(long, conflicts_with = "command")]
    show: bool,

    /// How to print the holders.
    #[arg(short, long, default_value = "table")]
    output: Shape,

    /// The command to run while holding the lock. Default: hold the lock until you stop `sequor lock`.
    #[arg(last = true)]
    command: Vec<OsString>,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
An election is a lock whose holder everybody can see. `--observe` prints the leader, and prints again after every \
change. Without a command, this process stays the leader until you stop it.

Exit code 3: this process lost its leadership, and the command was ended.

Examples:
  sequor elect scheduler \"$(hostname)\" -- ./scheduler
  sequor elect import --guard producer:import -- sequor append --producer import data
  sequor elect scheduler --observe -o json")]
pub(crate) struct ElectArgs {
    /// Name of the election, 1 to 255 bytes.
    name: String,

    /// What others see as the leader. Default: the host name and the process id.
    value: Option<String>,

    #[command(flatten)]
    claim: Claim,

    /// Print the current leader, and every new one.
    #[arg(long, conflicts_with_all = ["command", "value"])]
    observe: bool,

    /// How to print the leader.
    #[arg(short, long, default_value = "table")]
    output: Shape,

    /// The command to run as leader.
    #[arg(last = true)]
    command: Vec<OsString>,
}

// How a lock is taken.
#[derive(Debug, clap::Args)]
struct Claim {
    /// How long others wait if this machine or its connection dies: from 500ms to 1h.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = lifetime)]
    ttl: Duration,

    /// Let only the holder write here: a key prefix, producer:NAME or log. Can be repeated.
    #[arg(long, value_name = "SCOPE", value_parser = scope)]
    guard: Vec<Scope>,

    /// Let go when the command itself has ended, and not the last process that it has started. For a script that
    /// starts a daemon.
    #[arg(long)]
    leave_running: bool,
}

impl Claim {
    fn locking(&self, client: &Client, name: &str, value: String) -> Locking {
        let locking = client.lock(name).ttl(self.ttl).value(value);
        self.guard.iter().cloned().fold(locking, Locking::guard)
    }
}

/// Refuses the locks that schedules, jobs and the like take themselves: whoever held one would stop them, or wait for
/// ever.
fn refuse_own(name: &str) -> Result<(), Failure> {
    if !Recipe::is_own_lock(name) {
        return Ok(());
    }
    let all =
        Recipe::own_locks().map(|own| if own.ends_with('/') { format!("{own}*") } else { own.to_owned() });
    Err(Exit::Usage.because(format!(
        "sequor takes the lock {} itself, for its own work. Give yours another name than {}",
        visible(name),
        all.collect::<Vec<_>>().join(", ")
    )))
}

pub(crate) async fn run(args: LockArgs, global: &Global) -> Result<(), Failure> {
    if !args.show {
        refuse_own(&args.name)?;
    }
    let client = remote::connect(global).await?;
    if args.show {
        return waiting::during(&client, Told::Person, show(&client, &args.name, args.output)).await;
    }
    let mut interruptions = Interruptions::listen()?;
    let slots = usize::try_from(args.slots).expect("it has a limit");
    let locking = args.claim.locking(&client, &args.name, remote::own_name()).slots(slots);
    let locking = match (args.no_wait, args.wait) {
        (true, _) => locking.wait(Duration::ZERO),
        (false, Some(wait)) => locking.wait(wait),
        (false, None) => locking,
    };
    let taking = async {
        match locking.acquire().await {
            Err(error @ (LockError::Held { .. } | LockError::TooLate)) => {
                // What it means is in the code.
                let _told = Failure::from(error).report("sequor");
                Err(Failure::Code(args.conflict_exit_code))
            }
            taken => Ok(taken?),
        }
    };
    match Box::pin(take(&client, &args.name, global, taking, &mut interruptions)).await {
        Ok(lock) if args.command.is_empty() => keep(client, lock, args.output, &mut interruptions).await,
        Ok(lock) => hold(client, lock, &args.command, global, (&args.claim, &mut interruptions)).await,
        Err(why) => give_up(client, why).await,
    }
}

/// Waits for the lock, and says who has it if that takes long. A signal ends the wait.
async fn take(
    client: &Client,
    name: &str,
    global: &Global,
    taking: impl Future<Output = Result<Lock, Failure>>,
    interruptions: &mut Interruptions,
) -> Result<Lock, Failure> {
    let taking = async {
        // Only a command that has reached the cluster waits through an outage.
        let reached = async { client.end().await.err().filter(CallError::is_outage).map_or(Ok(()), Err) };
        if !global.tokens.is_empty() {
            let holders = client.holders(name).await?;
            let is_own =
                |holder: &Claimant| holder.token.is_some_and(|token| global.tokens.contains(&token.0));
            if !holders.is_empty() && holders.iter().all(is_own) {
                return Err(Exit::Usage.because(format!(
                    "this command runs inside of the lock {name}, and would wait for itself"
                )));
            }
        }
        tokio::select! {
            biased;
            lock = taking => lock,
            Err(unanswered) = reached => Err(unanswered.into()),
        }
    };
    let telling = async {
        // If nobody has it, something else holds this client up, such as a limit.
        let holders = loop {
            sleep(SILENCE).await;
            match client.holders(name).await {
                Ok(holders) if !holders.is_empty() => break holders,
                _ => {}
            }
        };
        say(&format!("waiting for {name}: {}", LockError::Held { holders }));
        pending::<Infallible>().await
    };
    tokio::select! {
        lock = waiting::during(client, Told::Person, taking) => lock,
        never = telling => match never {},
        interruption = interruptions.next() => Err(interruption.into()),
    }
}

/// Takes this process out of the queue for the lock.
async fn give_up(client: Client, why: Failure) -> Result<(), Failure> {
    client.close().await;
    Err(why)
}

/// Runs the command while holding the lock, then releases the lock.
async fn hold(
    client: Client,
    lock: Lock,
    command: &[OsString],
    global: &Global,
    (claim, interruptions): (&Claim, &mut Interruptions),
) -> Result<(), Failure> {
    // The command also gets the tokens of the locks around this one.
    let tokens = global.tokens.iter().copied().chain([lock.token().0]).map(|token| token.to_string());
    let command = Command::new(command).env("SEQUOR_TOKEN", tokens.collect::<Vec<_>>().join(","));
    let command = command.leave_running(claim.leave_running);
    supervisor::hold((client, lock.tenure()), (command, global), interruptions, lock.release()).await
}

pub(crate) async fn elect(args: ElectArgs, global: &Global) -> Result<(), Failure> {
    if !args.observe {
        refuse_own(&args.name)?;
    }
    let client = remote::connect(global).await?;
    if args.observe {
        return waiting::during(&client, Told::Everybody, observe(&client, &args.name, args.output)).await;
    }
    let mut interruptions = Interruptions::listen()?;
    let locking = args.claim.locking(&client, &args.name, args.value.unwrap_or_else(remote::own_name));
    let taking = async { Ok(locking.acquire().await?) };
    match Box::pin(take(&client, &args.name, global, taking, &mut interruptions)).await {
        Ok(lock) if args.command.is_empty() => keep(client, lock, args.output, &mut interruptions).await,
        Ok(lock) => hold(client, lock, &args.command, global, (&args.claim, &mut interruptions)).await,
        Err(why) => give_up(client, why).await,
    }
}

/// Prints that this process holds the lock, and keeps the lock until a signal ends the command.
async fn keep(
    client: Client,
    lock: Lock,
    shape: Shape,
    interruptions: &mut Interruptions,
) -> Result<(), Failure> {
    let (token, held) = (lock.token(), Held { held: true, token: lock.token().0 });
    // It does not wait for the reader: the lock may be lost meanwhile.
    output::print(&match shape {
        Shape::Table => format!("it is yours until Ctrl-C, with token {token}\n"),
        Shape::Json => serde_json::to_string(&held).expect("it has string keys") + "\n",
    })?;
    tokio::select! {
        // If the cluster is gone, the command must still end.
        () = lock.lost() => Err(LockError::Lost.into()),
        interruption = interruptions.next() => {
            drop(lock);
            give_up(client, interruption.as_code()).await
        }
    }
}

/// The report that this process holds the lock, as JSON.
#[derive(Debug, Serialize)]
struct Held {
    held: bool,
    token: u64,
}

/// A holder of a lock, or somebody who waits for it, as JSON.
#[derive(Debug, Serialize)]
struct Shown<'a> {
    value: Cow<'a, str>,
    lease: u64,
    token: Option<u64>,
    since: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    refused: Option<Refused>,
}

/// A refused write of a former holder, as JSON.
#[derive(Debug, Serialize)]
struct Refused {
    scope: String,
    at_ms: i64,
}

impl<'a> Shown<'a> {
    fn new(claimant: &'a Claimant) -> Self {
        let Claimant { lease, value, token, since } = claimant;
        let value = String::from_utf8_lossy(value);
        Self { value, lease: lease.0, token: token.map(|token| token.0), since: since.0, refused: None }
    }
}

async fn observe(client: &Client, name: &str, shape: Shape) -> Result<(), Failure> {
    let mut observer = client.observe(name).await?;
    let (reader, mut output) = (Reader::of_stdout(), Output::new());
    loop {
        let leader = tokio::select! {
            leader = observer.next() => leader?,
            gone = reader.gone() => return Err(gone),
        };
        match (shape, &leader) {
            (Shape::Json, _) => output.push_json(&leader.as_ref().map(Shown::new)),
            (Shape::Table, None) => output.line("nobody"),
            (Shape::Table, Some(leader)) => {
                output.line(&visible(&String::from_utf8_lossy(&leader.value)));
            }
        }
        output.flush().await?;
    }
}

async fn show(client: &Client, name: &str, shape: Shape) -> Result<(), Failure> {
    let claimants = client.claimants(name).await?;
    let superseded = client.superseded(name).await?;
    let guards = client.guards().await?;
    let mut output = Output::new();
    let mut table = Table::new(["lease", "token", "since revision", "who", "scope"]);
    for claimant in &claimants {
        if shape == Shape::Json {
            output.push_json(&Shown::new(claimant));
            continue;
        }
        let (tone, token) = match claimant.token {
            Some(token) => (Tone::Good, token.to_string()),
            None => (Tone::Plain, "waits".to_owned()),
        };
        let own = guards.iter().filter(|guard| guard.lease == claimant.lease);
        let own: Vec<_> = own.map(|guard| visible(&scope_word(&guard.scope))).collect();
        let who = visible(&String::from_utf8_lossy(&claimant.value));
        let (lease, since) = (claimant.lease.to_string(), claimant.since.to_string());
        table.row(tone, [lease, token, since, who, own.join(", ")]);
    }
    for Superseded { claimant, scope, at_ms } in &superseded {
        let scope = scope_word(scope);
        if shape == Shape::Json {
            output.push_json(&Shown {
                refused: Some(Refused { scope, at_ms: *at_ms }),
                ..Shown::new(claimant)
            });
            continue;
        }
        let at = UNIX_EPOCH + Duration::from_millis(u64::try_from(*at_ms).unwrap_or(0));
        let refused = format!("{}: refused at {}", visible(&scope), humantime::format_rfc3339_seconds(at));
        let token = claimant.token.map_or_else(String::new, |token| token.to_string());
        let who = visible(&String::from_utf8_lossy(&claimant.value)) + ", who has lost it";
        table.row(Tone::Bad, [claimant.lease.to_string(), token, claimant.since.to_string(), who, refused]);
    }
    if shape == Shape::Table && claimants.is_empty() {
        output.line("nobody has it, and nobody waits");
    }
    if shape == Shape::Table && !(claimants.is_empty() && superseded.is_empty()) {
        output.buffer().extend_from_slice(table.text(0..3).as_bytes());
    }
    output.flush().await
}
