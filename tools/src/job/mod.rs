//! `sequor run`: a job of several steps, each done once, that goes on where it was interrupted.
//!
//! | file | noun |
//! |---|---|
//! | `file.rs` | the job in a file |
//! | `runner.rs` | runs it |
//! | `once.rs` | `sequor once`: a job of one step, without a file |
//! | `result.rs` | what is kept of a command's output |

mod file;
pub(crate) mod once;
mod result;
mod runner;

use std::{borrow::Cow, collections::BTreeMap};

use clap::Subcommand;
use serde::Serialize;

use sequor_client::{
    Client,
    steps::{JobRun, Noted, ONCE, RunState, StepEvent, Steps, forget_runs, runs},
};

use sequor_cli_common::{global::{Global, Shape}, exit::{Exit, Failure}, remote, terminal::{output::Output, table::{Table, Tone}, visible::visible, words::{count, moment}}};

/// How much of a result `why` shows to people. Characters.
const RESULT_SHOWN_MAX: usize = 200;

#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    after_help = "\
A job is a file:

  name = \"close-month\"

  [[step]]
  name = \"export\"
  command = [\"./export.sh\"]
  kind = \"idempotent\"            what to do if it was interrupted: run it again

  [[step]]
  name = \"pay\"
  command = [\"./pay.sh\"]
  needs = [\"export\"]             $SEQUOR_RESULT_EXPORT is a file with the result
  kind = \"transactional\"         ask `check` whether it was done: 0 is yes, 1 is no
  check = [\"./is-paid.sh\"]

Other keys of a step: retries = 3, backoff = \"10s\", limit = \"5min\". Without `kind`, an interrupted step waits for somebody to look.

The commands run in the directory where you are. What a command prints is its result. The same --id is the same run: started again, it goes on at the first step that is not done.

Examples:
  sequor run close-month.toml --id 2026-12
  sequor run close-month.toml --id 2026-12 --settle pay=done      it was interrupted, and somebody has looked
  sequor run status close-month 2026-12"
)]
pub(crate) struct JobArgs {
    #[command(subcommand)]
    command: Option<JobCommand>,
    #[command(flatten)]
    run: runner::RunArgs,
}

#[derive(Debug, Subcommand)]
enum JobCommand {
    /// Show how each step stands that a run has begun.
    Status(ShownRun),
    /// Print all that happened in a run.
    Why(ShownRun),
    /// List the runs of a job, or the newest run of each job.
    History(HistoryArgs),
    /// Ask a run to stop before its next step, or give up one that nobody runs.
    Cancel(RunName),
    /// Forget what happened in complete runs. They stay complete.
    Forget(ForgetArgs),
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor run status close-month 2026-12
  sequor run why close-month 2026-12 -o json")]
struct ShownRun {
    #[command(flatten)]
    name: RunName,
    /// How to print it.
    #[arg(short, long, default_value = "table")]
    output: Shape,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor run cancel close-month 2026-12")]
struct RunName {
    /// The name of the job.
    job: String,
    /// The run, as --id says it.
    id: String,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor run history
  sequor run history close-month -o json")]
struct HistoryArgs {
    /// The name of the job. Without it: the newest run of each job.
    job: Option<String>,
    /// How to print them.
    #[arg(short, long, default_value = "table")]
    output: Shape,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Their steps are not done again, but the results are gone. Runs that are not complete stay as they are.

Examples:
  sequor run forget close-month
  sequor run forget close-month --keep 12")]
struct ForgetArgs {
    /// The name of the job.
    job: String,
    /// How many complete runs stay as they are, the newest ones.
    #[arg(long, value_name = "N", default_value_t = 0)]
    keep: usize,
}

pub(crate) async fn run(args: JobArgs, global: &Global) -> Result<(), Failure> {
    let Some(command) = args.command else { return runner::run(args.run, global).await };
    let client = remote::connect(global).await?;
    let mut output = Output::new();
    match command {
        JobCommand::Status(args) => status(&args, &client, &mut output).await?,
        JobCommand::Why(ShownRun { name, output: shape }) => {
            for shown in known(&client, &name).await?.0.events().await?.iter().map(Shown::new) {
                match shape {
                    Shape::Json => output.push_json(&shown),
                    Shape::Table => {
                        let Shown { at_ms, revision, step, result, .. } = &shown;
                        let (at, words) = (moment(*at_ms), shown.words());
                        let result = result.as_ref().map(|result| end(result)).unwrap_or_default();
                        output.line(&visible(&format!("{at}  revision {revision}  {step}  {words}{result}")));
                    }
                }
            }
        }
        JobCommand::History(args) => history(&args, &client, &mut output).await?,
        JobCommand::Cancel(name) => _ = known(&client, &name).await?.0.cancel().await?,
        JobCommand::Forget(args) => {
            let forgotten = forget_runs(&client, &args.job, args.keep).await?;
            output.line(&format!("{} forgotten", count(forgotten, "run")));
        }
    }
    output.flush().await?;
    client.close().await;
    Ok(())
}

/// The steps of a run that has begun, and the last event of each.
async fn known(client: &Client, name: &RunName) -> Result<(Steps, Vec<Noted<StepEvent>>), Failure> {
    let steps = Steps::new(client, &name.job, &name.id);
    let events = steps.last_events().await?;
    if events.is_empty() {
        let run = format!("run {} of {}", name.id, name.job);
        return Err(Exit::Precondition.because(format!("there is no {}", visible(&run))));
    }
    Ok((steps, events))
}

async fn status(args: &ShownRun, client: &Client, output: &mut Output) -> Result<(), Failure> {
    let (steps, mut last) = known(client, &args.name).await?;
    if args.output == Shape::Json {
        // Only this form has the results.
        for noted in steps.events().await? {
            if let Some(known) = last.iter_mut().find(|known| known.event.step() == noted.event.step()) {
                *known = noted;
            }
        }
        last.iter().for_each(|noted| output.push_json(&Shown::new(noted)));
        return Ok(());
    }
    let mut table = Table::new(["step", "state", "since"]);
    for shown in last.iter().map(Shown::new) {
        table.row(shown.tone(), [visible(shown.step), visible(&shown.words()), moment(shown.at_ms)]);
    }
    output.buffer().extend_from_slice(table.text(..0).as_bytes());
    if let Some(worker) = steps.worker().await? {
        output.line(&format!("{} runs it now", visible(&worker)));
    }
    Ok(())
}

/// What happened to a step, as JSON.
#[derive(Debug, Serialize)]
struct Shown<'a> {
    step: &'a str,
    /// `begun`, `done`, `failed` or `open`.
    state: &'static str,
    at_ms: i64,
    revision: u64,
    /// Who has begun it.
    worker: Option<&'a str>,
    /// Why it has failed, or who says that it is to be done again.
    reason: Option<&'a str>,
    result: Option<Cow<'a, str>>,
    /// How many bytes of the result stood before that, and were not kept.
    result_rest: u64,
}

/// What a line for people shows of a result.
fn end(result: &str) -> String {
    let result = result.trim();
    match result.char_indices().nth_back(RESULT_SHOWN_MAX) {
        Some((begin, _)) => format!(" (`-o json` has all of it): … {}", &result[begin..]),
        None => format!(": {result}"),
    }
}

impl<'a> Shown<'a> {
    fn new(noted: &'a Noted<StepEvent>) -> Self {
        let (at_ms, revision, step) = (noted.at_ms, noted.revision.0, noted.event.step());
        let (worker, reason, result, result_rest) = (None, None, None, 0);
        let shown = Self { step, state: "", at_ms, revision, worker, reason, result, result_rest };
        match &noted.event {
            StepEvent::Begun { worker, .. } => Self { state: "begun", worker: Some(worker), ..shown },
            StepEvent::Done { result, rest, .. } => Self {
                state: "done",
                result: Some(String::from_utf8_lossy(result)),
                result_rest: *rest,
                ..shown
            },
            StepEvent::Failed { reason, .. } => Self { state: "failed", reason: Some(reason), ..shown },
            StepEvent::Open { source, .. } => Self { state: "open", reason: Some(source), ..shown },
        }
    }

    fn words(&self) -> String {
        match (self.state, self.worker.or(self.reason)) {
            ("begun", Some(worker)) => format!("begun by {worker}"),
            ("open", Some(source)) => format!("is to be done again, says {source}"),
            (state, Some(reason)) => format!("{state}: {reason}"),
            (state, None) if self.result_rest > 0 => {
                format!("{state}, without {} of its result", count(self.result_rest, "byte"))
            }
            (state, None) => state.to_owned(),
        }
    }

    fn tone(&self) -> Tone {
        match self.state {
            "done" => Tone::Good,
            "failed" => Tone::Bad,
            _ => Tone::Plain,
        }
    }
}

/// A run, as JSON.
#[derive(Debug, Serialize)]
struct ListedRun<'a> {
    job: &'a str,
    id: &'a str,
    at_ms: i64,
    state: String,
    complete: bool,
    worker: Option<&'a str>,
}

/// How a run stands, for people.
pub(crate) fn standing(run: &JobRun) -> String {
    let at = match &run.state {
        RunState::Complete { .. } => return "complete".to_owned(),
        RunState::Failed { step, reason } => format!("{step} has failed: {reason}"),
        RunState::Open { step } => format!("at {step}"),
    };
    match &run.worker {
        Some(worker) => format!("runs on {worker}, {at}"),
        None if run.is_cancelled => format!("cancelled, {at}"),
        None => format!("stands still, {at}"),
    }
}

async fn history(args: &HistoryArgs, client: &Client, output: &mut Output) -> Result<(), Failure> {
    let mut runs = runs(client, args.job.as_deref()).await?;
    if let Some(job) = &args.job
        && runs.is_empty()
    {
        return Err(Exit::Precondition.because(format!("there is no run of {}", visible(job))));
    }
    if args.job.is_none() {
        // `sequor once --list` has these.
        runs.retain(|run| !run.job.starts_with(ONCE));
        let newest: BTreeMap<_, _> = runs.into_iter().map(|run| (run.job.clone(), run)).collect();
        runs = newest.into_values().collect();
    }
    let mut table = Table::new(["job", "run", "since", "state"]);
    for run in &runs {
        let (JobRun { job, id, at_ms, worker, .. }, state) = (run, standing(run));
        let complete = matches!(run.state, RunState::Complete { .. });
        if args.output == Shape::Json {
            output.push_json(&ListedRun {
                job,
                id,
                at_ms: *at_ms,
                state,
                complete,
                worker: worker.as_deref(),
            });
            continue;
        }
        let tone = if run.stands_still() { Tone::Bad } else { Tone::Plain };
        table.row(tone, [visible(job), visible(id), moment(*at_ms), visible(&state)]);
    }
    if args.output == Shape::Table {
        output.buffer().extend_from_slice(table.text(..0).as_bytes());
    }
    Ok(())
}
