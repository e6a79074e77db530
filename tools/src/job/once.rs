//! `sequor once`: a command that is done once under a name.

use std::{
    convert::Infallible, env, ffi::OsString, future::pending, os::unix::ffi::OsStrExt as _, path::Path,
    process::Stdio, time::Duration,
};

use clap::ValueEnum;
use serde::Serialize;
use tokio::{process::ChildStdout, time::sleep};
use xxhash_rust::xxh3::xxh3_64;

use sequor_client::{
    Client,
    steps::{BrokenOff, Claim, Done, JobRun, ONCE, Once, OnceError, RunState, Turn, runs_below},
};

use super::result::Kept;
use sequor_cli_common::{global::{Global, Shape, duration, lifetime}, exit::{Context as _, Exit, Failure}, interruption::Interruptions, remote, terminal::{outlet::{self, Stream}, output::{self, Output}, table::{Table, Tone}, visible::visible, waiting::{self, SILENCE, Told}, words::{count, moment, time}}};
use crate::supervisor::{Command, End, PASS_ON, Place, Stop, Supervisor, by_signal, lost};

/// How much of the output is kept for later calls. Bytes.
const OUTPUT_BYTES_MAX: usize = 1 << 20;
/// The variable in which a command finds its name.
const OWN_NAME: &str = "SEQUOR_ONCE";
/// The variable with the names of all calls that a command runs inside of, a line for each.
const OUTER_NAMES: &str = "SEQUOR_ONCE_ALL";
/// What is said of a command whose end nobody has seen.
const HOW_TO_SETTLE: &str =
    "nobody can know whether it was done. Look, and then add `--settle done` or `--settle again`";

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The first call runs the command. Each later one prints what the command printed, and ends with 0. A call that comes \
while the command runs elsewhere waits for it. Another command under the same name is refused.

  the command ends with   it is         the next call
  0                       done          prints its output
  1 to 128                not done      runs it again
  a signal, 129 and more  broken off    asks --check, or follows --interrupted. The same if its machine went away

If `sequor once` gets SIGTERM, SIGINT or SIGHUP, it passes that on, and the command is broken off whatever its code is.

Of the output, the last 1 MiB is kept, for as long as --keep says. That it is done is kept for ever.

Exit code: that of the command. 3: it was broken off and nobody can know, or the name has another command. \
4: the cluster did not answer. After any code but 0, it is safe to call again.

Examples:
  sequor once invoices/2026-12 -- ./close-month
  sequor once invoices/2026-12 --check ./is-it-there -- ./close-month
  sequor once backup/$(date +%F) --interrupted again -- ./backup
  sequor once --list backup/")]
pub(crate) struct OnceArgs {
    /// What the work is called, such as invoices/2026-12. With --list: what the names begin with.
    #[arg(required_unless_present = "list")]
    name: Option<String>,

    /// A command that finds out whether it was done: 0 is yes, 1 is no. It is asked after every end but code 0, and
    /// what it prints counts as the output then. It runs without a shell, and quotes keep words together.
    #[arg(long, value_name = "COMMAND", value_parser = words, conflicts_with = "interrupted")]
    check: Option<Words>,

    /// If it was broken off: say so and leave it, or run it again.
    #[arg(long, value_name = "RULE", default_value = "leave")]
    interrupted: Interrupted,

    /// It was broken off, and you have looked: it is done, or it is to be run again.
    #[arg(long, value_name = "HOW")]
    settle: Option<Settlement>,

    /// How long the command may take, such as 10min. Then it is ended, and counts as broken off. Default: no limit.
    #[arg(long, value_name = "TIME", value_parser = duration)]
    limit: Option<Duration>,

    /// How long the output is kept at least. That it is done is kept for ever.
    #[arg(long, value_name = "TIME", default_value = "30d", value_parser = duration)]
    keep: Duration,

    /// How long others wait when this machine or its connection dies: from 500ms to 1h.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = lifetime)]
    ttl: Duration,

    /// List the names, each with its state, its time and its worker.
    #[arg(long, conflicts_with_all = ["command", "check", "settle"])]
    list: bool,

    /// How to print the list.
    #[arg(short, long, default_value = "table", requires = "list")]
    output: Shape,

    /// The command. It runs without a shell.
    #[arg(last = true, required_unless_present = "list")]
    command: Vec<OsString>,
}

#[derive(Clone, Debug)]
struct Words(Vec<String>);

/// The first sign outside of quotes that only a shell would understand.
fn operator(text: &str) -> Option<char> {
    let (mut quote, mut signs) = (None, text.chars());
    while let Some(sign) = signs.next() {
        match (quote, sign) {
            (None | Some('"'), '\\') => _ = signs.next(),
            (None, '\'' | '"') => quote = Some(sign),
            (None, '|' | '&' | ';' | '<' | '>' | '$' | '`' | '*' | '\n') => return Some(sign),
            _ => _ = quote.take_if(|quote| *quote == sign),
        }
    }
    None
}

fn words(text: &str) -> Result<Words, String> {
    // As an argument it would make the check fail, and that could be taken for a no.
    if let Some(sign) = operator(text) {
        return Err(format!(
            "it runs without a shell, so {sign:?} would be an argument. Write \"sh -c '…'\", or a script"
        ));
    }
    let words = shlex::split(text).filter(|words| !words.is_empty());
    words.map(Words).ok_or_else(|| "it has to be a command, and each quote needs an end".to_owned())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Interrupted {
    Leave,
    Again,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Settlement {
    Done,
    Again,
}

fn say(text: &str) {
    output::say("sequor once", &visible(text));
}

/// What the cluster knows of a command. Its arguments may be secret, so it gets only their digest.
fn work(command: &[OsString]) -> String {
    let all: Vec<_> = command.iter().map(|word| word.as_bytes()).collect();
    let program = Path::new(&command[0]).file_name().unwrap_or_default().to_string_lossy();
    format!("{program} #{:016x}", xxh3_64(&all.join(&0)))
}

pub(crate) async fn run(args: OnceArgs, global: &Global) -> Result<(), Failure> {
    let (client, name) = (remote::connect(global).await?, args.name.as_deref().unwrap_or_default());
    if args.list {
        return waiting::during(&client, Told::Person, list(&client, name, args.output)).await;
    }
    if env::var(OUTER_NAMES).is_ok_and(|all| all.lines().any(|outer| outer == name)) {
        return Err(Exit::Usage
            .because(format!("this runs inside of `once {}`, and would wait for itself", visible(name))));
    }
    let mut interruptions = Interruptions::listen()?;
    let once =
        client.once(name).work(work(&args.command)).worker(remote::own_name()).ttl(args.ttl).keep(args.keep);
    let claim = tokio::select! {
        claim = waiting::during(&client, Told::Person, claim(&once)) => claim,
        never = tell_of_wait(&once, name) => match never {},
        interruption = interruptions.next() => Err(interruption.into()),
    };
    let mut turn = match claim {
        Ok(Claim::Turn(turn)) => turn,
        Ok(Claim::Done(done)) => {
            client.close().await;
            repeat(name, &done);
            return written(name, &mut interruptions).await;
        }
        Err(failure) => {
            client.close().await;
            return Err(failure);
        }
    };
    let supervisor = Supervisor::new(turn.tenure(), PASS_ON, global);
    let doing = async {
        Doing { args: &args, name, turn: &mut turn, supervisor: &supervisor, place: supervisor.place()? }
            .work()
            .await
    };
    let done = supervisor.during(&mut interruptions, doing).await;
    if supervisor.give_back(turn.end()).await {
        client.close().await;
    }
    done?;
    written(name, &mut interruptions).await
}

/// Waits until stdout has taken the output of work that is done.
async fn written(name: &str, interruptions: &mut Interruptions) -> Result<(), Failure> {
    let written = tokio::select! {
        biased;
        written = outlet::written() => written,
        interruption = interruptions.next() => Err(interruption.into()),
    };
    written.context(|| unshown(name))
}

fn unshown(name: &str) -> String {
    format!("{} is done, but not all of its output was taken. The next call prints it", visible(name))
}

async fn claim(once: &Once) -> Result<Claim, Failure> {
    once.claim().await.map_err(|error| match error {
        OnceError::Other(other) => Exit::Precondition.because(format!(
            "nothing was done: another command was done under this name, or the same with other arguments ({}). Give \
             this one a name of its own",
            visible(&other)
        )),
        error => error.into(),
    })
}

async fn tell_of_wait(once: &Once, name: &str) -> Infallible {
    loop {
        sleep(SILENCE).await;
        if let Ok(Some(worker)) = once.busy().await {
            say(&format!("waiting for {name}: {worker} is at it"));
            return pending().await;
        }
    }
}

/// Prints what an earlier call has printed.
fn repeat(name: &str, Done { result, rest, before_ms }: &Done) {
    let lacks = match (*rest, result.is_empty()) {
        (0, _) => String::new(),
        (rest, true) => format!(". Its output of {} is not kept any more", count(rest, "byte")),
        (rest, false) => format!(". Of its output, the first {} are not kept", count(rest, "byte")),
    };
    say(&format!("{name} was done at {}{lacks}", before_ms.map(moment).unwrap_or_default()));
    Stream::Out.push(result);
}

/// The holder of the name's lock.
struct Doing<'a> {
    args: &'a OnceArgs,
    name: &'a str,
    turn: &'a mut Turn,
    supervisor: &'a Supervisor,
    place: Place,
}

impl Doing<'_> {
    async fn work(mut self) -> Result<(), Failure> {
        match (self.turn.broken_off(), self.args.settle) {
            (Some(broken_off), _) if self.settle(&broken_off).await? => return Ok(()),
            (None, Some(Settlement::Done)) if self.turn.was_tried() => {
                return self.done(Kept::new(0)).await.map(drop);
            }
            (None, Some(Settlement::Done)) => {
                let text =
                    format!("nothing was done: nobody has begun this command as {}", visible(self.name));
                return Err(Exit::Precondition.because(text));
            }
            _ => {}
        }
        self.turn.begin().await?;
        let command = Command::new(&self.args.command).limit(self.args.limit);
        let mut printed = Kept::new(OUTPUT_BYTES_MAX);
        let (end, shown) = match self.start(command) {
            Ok(stdout) => show(&mut self.place, stdout, &mut printed).await,
            Err(failure) => {
                self.turn.fail(format!("it was not started: {failure}")).await?;
                return Err(failure);
            }
        };
        let (how, failure) = match end {
            // Many programs end with 0 or 1 when they are asked to, wherever they were.
            Ok(End::Code(code @ ..=128)) if matches!(self.supervisor.stop(), Some(Stop::Signal(_))) => {
                let interrupted = self.supervisor.failure();
                (Some(format!("it has ended with code {code} after a signal")), interrupted)
            }
            Ok(End::Code(0)) => {
                self.done(printed).await?;
                return shown.context(|| unshown(self.name));
            }
            Ok(End::Code(code)) if code <= 128 => (None, Failure::Code(code)),
            Ok(End::Code(code)) => {
                let how =
                    by_signal(code).map_or(format!("with exit code {code}"), |it| format!("by signal {it}"));
                (Some(format!("it was ended {how}")), Failure::Code(code))
            }
            Ok(_) => {
                (Some(format!("it took longer than {}", time(self.args.limit.unwrap_or_default()))), broken())
            }
            Err(failure) if failure == lost() => {
                (Some("its lock was not renewed in time".to_owned()), broken())
            }
            Err(failure) => (Some(failure.to_string()), broken()),
        };
        self.conclude(how, failure).await
    }

    /// Says what became of a command that has not ended with 0. It was broken off if there is a `how`.
    async fn conclude(&mut self, how: Option<String>, failure: Failure) -> Result<(), Failure> {
        let name = self.name;
        match (self.check().await, how) {
            (Ok(Some(true)), _) => return Ok(()),
            (Ok(is_done @ Some(false)), how) | (Ok(is_done @ None), how @ None) => {
                let how = how.unwrap_or_else(|| failure.to_string());
                let reason = if is_done.is_some() { how + ", and its check says no" } else { how };
                self.turn.fail(reason.clone()).await?;
                say(&format!("{name} is not done: {reason}. The next call runs its command again"));
            }
            (Err(why), how) => {
                let how = how.unwrap_or_else(|| failure.to_string());
                say(&format!(
                    "{name} is broken off: {how}, and its check has no answer: {why}. The next call with --check asks \
                     again"
                ));
            }
            (Ok(None), Some(how)) if self.args.interrupted == Interrupted::Again => {
                say(&format!("{name} is broken off: {how}. The next call runs its command again"));
            }
            (Ok(None), Some(how)) => say(&format!("{name} is broken off: {how}, and {HOW_TO_SETTLE}")),
        }
        Err(failure)
    }

    /// Finds out what became of an earlier call. True if it is done.
    async fn settle(
        &mut self,
        BrokenOff { worker, work: earlier, was_before }: &BrokenOff,
    ) -> Result<bool, Failure> {
        let (name, worker, is_other) =
            (visible(self.name), visible(worker), *earlier != work(&self.args.command));
        let refusal = match self.args.settle {
            Some(_) if !was_before => {
                format!(
                    "{worker} was at {name} when this call began, and was broken off. Look again what became of it"
                )
            }
            Some(Settlement::Again) => return Ok(false),
            _ if is_other => format!(
                "{worker} has begun another command as {name} ({}), and was broken off. Settle it with that command, \
                 or add `--settle again` to run this one in its place",
                visible(earlier)
            ),
            Some(Settlement::Done) => return self.done(Kept::new(0)).await.map(|_| true),
            None => match self
                .check()
                .await
                .context(|| format!("{name} is broken off, and its check has no answer"))?
            {
                Some(is_done) => return Ok(is_done),
                None if self.args.interrupted == Interrupted::Again => return Ok(false),
                None => format!("{worker} has begun {name}, and was broken off: {HOW_TO_SETTLE}"),
            },
        };
        Err(Exit::Precondition.because(format!("nothing was done: {refusal}")))
    }

    /// Asks the check whether it is done, and notes that if it is. None if there is no check.
    async fn check(&mut self) -> Result<Option<bool>, Failure> {
        let Some(Words(words)) = &self.args.check else { return Ok(None) };
        let stdout = self.start(Command::new(words).unattended().limit(self.args.limit))?;
        let mut printed = Kept::new(OUTPUT_BYTES_MAX);
        match printed.read_to_end(stdout, &mut self.place).await? {
            End::Code(0) => {
                let Done { result, .. } = self.done(printed).await?;
                say(&format!("{} is done, says its check", self.name));
                Stream::Out.push(&result);
                Ok(Some(true))
            }
            End::Code(1) => Ok(Some(false)),
            End::Code(code) => Err(Exit::Precondition
                .because(format!("it ended with {code}, which is neither yes (0) nor no (1)"))),
            End::Overdue | End::Cancelled => Err(Exit::Precondition.because("it took too long")),
        }
    }

    fn start(&mut self, command: Command) -> Result<ChildStdout, Failure> {
        let command = command
            .env(OWN_NAME, self.name)
            .env(OUTER_NAMES, format!("{}{}\n", env::var(OUTER_NAMES).unwrap_or_default(), self.name))
            .env("SEQUOR_ONCE_TOKEN", self.turn.token().to_string())
            .stdout(Stdio::piped());
        Ok(self.place.start(command)?.stdout.expect("it is piped"))
    }

    async fn done(&mut self, mut printed: Kept) -> Result<Done, Failure> {
        printed.cut(OUTPUT_BYTES_MAX);
        let name = self.name;
        self.turn.done(printed.kept.into(), printed.rest).await.context(|| {
            format!("{name} is done, but the cluster may not have heard it: then the next call needs `--settle done`")
        })
    }
}

/// The exit code of a command that sequor has broken off.
fn broken() -> Failure {
    Failure::Code(Exit::Precondition as u8)
}

/// Passes on what a command prints, until it has ended. Returns also whether stdout has taken it. The command goes on
/// if not: `| head` must not break it off.
async fn show(
    place: &mut Place,
    mut stdout: ChildStdout,
    printed: &mut Kept,
) -> (Result<End, Failure>, Result<(), Failure>) {
    let mut shown = Ok(());
    let pass_on = async {
        while let Some(piece) = printed.read(&mut stdout).await {
            if shown.is_ok() {
                Stream::Out.push(piece);
                shown = outlet::written().await;
            }
        }
    };
    let end = tokio::select! {
        () = pass_on => place.ended().await,
        end = place.ended() => end,
    };
    // The cluster hears of the end before a slow reader has taken the rest.
    let rest = printed.read_rest(&stdout);
    if shown.is_ok() {
        Stream::Out.push(rest);
    }
    (end, shown)
}

/// Whether its command was begun, nobody has seen its end, and nobody has given it up.
pub(crate) fn is_broken_off(run: &JobRun) -> bool {
    run.stands_still() && matches!(run.state, RunState::Open { .. })
}

/// A name, as JSON.
#[derive(Debug, Serialize)]
struct Listed<'a> {
    name: &'a str,
    /// `done`, `running`, `not done` or `broken off`.
    state: &'static str,
    at_ms: i64,
    worker: &'a str,
    /// Why it is not done.
    reason: Option<&'a str>,
}

async fn list(client: &Client, beginning: &str, shape: Shape) -> Result<(), Failure> {
    let mut runs = runs_below(client, &format!("{ONCE}{beginning}")).await?;
    runs.sort_unstable_by(|one, other| one.job.cmp(&other.job));
    let (mut output, mut table) = (Output::new(), Table::new(["name", "state", "since", "where"]));
    for run in &runs {
        let (state, tone, reason) = match (&run.state, &run.worker) {
            (RunState::Complete { .. }, _) => ("done", Tone::Plain, None),
            (_, Some(_)) => ("running", Tone::Good, None),
            (RunState::Failed { reason, .. }, None) => ("not done", Tone::Faint, Some(&**reason)),
            (RunState::Open { .. }, None) => ("broken off", Tone::Bad, None),
        };
        let (name, worker) = (&run.job[ONCE.len()..], &*run.last_worker);
        if shape == Shape::Json {
            output.push_json(&Listed { name, state, at_ms: run.at_ms, worker, reason });
            continue;
        }
        let state = reason.map_or(state.to_owned(), |reason| format!("{state}: {reason}"));
        table.row(tone, [visible(name), visible(&state), moment(run.at_ms), visible(worker)]);
    }
    if shape == Shape::Table {
        output.buffer().extend_from_slice(table.text(..0).as_bytes());
    }
    output.flush().await
}
