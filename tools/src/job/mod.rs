//! `sequor run`: multi-step jobs. Each step runs once per run, and an interrupted run resumes where it stopped.
//!
//! | file | contents |
//! |---|---|
//! | `job_file.rs` | the job file format |
//! | `runner.rs` | executes a job |
//! | `run_once/` | `sequor once`: one command, without a file |
//! | `task_flags.rs`, `task_executor.rs` | the flags and the execution of a task's command, also for `cron` |
//! | `enclosing_calls.rs` | rejects a call inside its own command |
//! | `output_tail.rs` | captures the tail of a command's output |

mod enclosing_calls;
mod job_file;
mod output_tail;
pub(crate) mod run_once;
mod runner;
pub(crate) mod task_executor;
pub(crate) mod task_flags;

use std::collections::BTreeMap;

use clap::Subcommand;
use sequor_cli_common::{
    connection,
    exit_codes::{CliError, CliExitCode},
    global_flags::{GlobalArgs, OutputFormat},
    reports::decode_errors,
    terminal::{
        buffered_stdout::BufferedStdout,
        humanize::{format_count_with_noun, format_timestamp},
        sanitize::sanitize,
        shell_quoting,
        table::{RowStyle, Table},
    },
};
use sequor_client::Client;
use sequor_jobs::{
    JobRunHandle, JobRunState, JobRunSummary, RetainedResult, TaskState, TaskSummary, list_runs, purge_runs,
};
use serde::Serialize;

/// Maximum number of characters of a result that `sequor run why` prints as text.
const RESULT_PREVIEW_CHARS: usize = 200;

#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    after_help = "\
A job is a TOML file:

  name = \"close-month\"

  [[step]]
  name = \"export\"
  command = [\"./export.sh\"]
  retry_on = \"any\"               safe to repeat after any failure. Or a list of exit codes: [75]

  [[step]]
  name = \"pay\"
  command = [\"./pay.sh\"]
  needs = [\"export\"]             $SEQUOR_RESULT_EXPORT is a file with that step's result
  check = [\"./is-paid.sh\"]       finds out whether a failed step took effect: 0 is done, 1 is not done

Other keys of a step: retries = 3, backoff = \"10s\", grace = \"30s\", timeout = \"5min\", leave_running = true.

A step that fails may still have taken effect. It runs again only if its `check` reports not done after `grace`, if \
`retry_on` declares the failure safe, or after --resolve. A step with `retries` therefore needs `check` or `retry_on`.

Commands run in the current directory. The stdout of a command is the result of its step. The --id identifies the \
run: starting it again resumes at the first step that is not done.

Examples:
  sequor run close-month.toml --id 2026-12
  sequor run close-month.toml --id 2026-12 --resolve pay=done     mark a step as done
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
    /// Show the state of each started step of a run.
    Status(ShowRunArgs),
    /// Print all events of a run.
    Why(ShowRunArgs),
    /// List the runs of a job, or the newest run of each job.
    History(HistoryArgs),
    /// Stop a run before its next step, or abandon a run that has no worker.
    Cancel(RunName),
    /// Delete the events and results of completed runs. The runs stay completed.
    DeleteHistory(DeleteHistoryArgs),
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor run status close-month 2026-12
  sequor run why close-month 2026-12 -o json")]
struct ShowRunArgs {
    #[command(flatten)]
    name: RunName,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    output: OutputFormat,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor run cancel close-month 2026-12")]
struct RunName {
    /// Name of the job.
    job: String,
    /// Id of the run, as given with --id.
    id: String,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor run history
  sequor run history close-month -o json")]
struct HistoryArgs {
    /// Name of the job. Default: list the newest run of each job.
    job: Option<String>,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    output: OutputFormat,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The steps of these runs are not executed again, but their results are lost. Incomplete runs are not affected.

Examples:
  sequor run delete-history close-month
  sequor run delete-history close-month --keep 12")]
struct DeleteHistoryArgs {
    /// Name of the job.
    job: String,
    /// Keep the history of the newest N completed runs.
    #[arg(long, value_name = "N", default_value_t = 0)]
    keep: usize,
}

pub(crate) async fn run(args: JobArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let Some(command) = args.command else { return runner::run(args.run, global).await };
    let client = connection::connect(global).await?;
    let mut output = BufferedStdout::new();
    match command {
        JobCommand::Status(args) => print_run_status(&args, &client, &mut output).await?,
        JobCommand::Why(args) => print_step_history(&args, &client, &mut output).await?,
        JobCommand::History(args) => print_job_history(&args, &client, &mut output).await?,
        JobCommand::Cancel(name) => _ = load_run_and_history(&client, &name).await?.0.cancel().await?,
        JobCommand::DeleteHistory(args) => {
            let deleted = purge_runs(&client, &args.job, args.keep).await?;
            output.push_line(&format!("deleted the history of {}", format_count_with_noun(deleted, "run")));
        }
    }

    output.flush().await?;
    client.close_without_flush().await;
    Ok(())
}

/// Returns how to invoke this program for the same cluster, for commands that the user copies.
fn program_with_context_flag(global: &GlobalArgs) -> String {
    let context =
        global.context.as_deref().map(|path| format!(" --context {}", shell_quoting::quote_path(path)));
    shell_quoting::program_invocation() + &context.unwrap_or_default()
}

/// Returns a handle to a run, and its history. Fails if the run does not exist.
async fn load_run_and_history(
    client: &Client,
    name: &RunName,
) -> Result<(JobRunHandle, Vec<TaskSummary>), CliError> {
    let steps = JobRunHandle::new(client, &name.job, &name.id);
    let events = steps.history().await?;
    if events.is_empty() {
        let run = format!("run {} of {}", name.id, name.job);
        return Err(CliExitCode::Precondition.with_message(format!("there is no {}", sanitize(&run))));
    }
    Ok((steps, events))
}

async fn print_run_status(
    args: &ShowRunArgs,
    client: &Client,
    output: &mut BufferedStdout,
) -> Result<(), CliError> {
    let (run, _) = load_run_and_history(client, &args.name).await?;
    let mut table = Table::new(["step", "state", "since"]);
    for step in run.started_steps().await? {
        let style = match step.state {
            TaskState::Done => RowStyle::Good,
            TaskState::Running => RowStyle::Plain,
            TaskState::Failed(_) | TaskState::Unknown(_) => RowStyle::Bad,
        };
        match args.output {
            OutputFormat::Json => output.push_json(&StepJson::new(&step, run.step_result(&step.name).await?)),
            OutputFormat::Table => table.add_row(
                style,
                [sanitize(&step.name), sanitize(&describe_step(&step)), format_timestamp(step.at_ms)],
            ),
        }
    }

    if args.output == OutputFormat::Table {
        output.buffer().extend_from_slice(table.render_text(..0).as_bytes());
        if let Some(worker) = run.current_worker().await? {
            output.push_line(&format!("running on {}", sanitize(&worker)));
        }
    }
    Ok(())
}

async fn print_step_history(
    args: &ShowRunArgs,
    client: &Client,
    output: &mut BufferedStdout,
) -> Result<(), CliError> {
    let (run, history) = load_run_and_history(client, &args.name).await?;
    for (index, step) in history.iter().enumerate() {
        let is_current = history[index + 1..].iter().all(|later| later.name != step.name);
        let row = StepJson::new(step, if is_current { run.step_result(&step.name).await? } else { None });
        if args.output == OutputFormat::Json {
            output.push_json(&row);
            continue;
        }

        let at = format_timestamp(step.at_ms);
        let mut line = format!("{at}  revision {}  {}  {}", row.revision, step.name, describe_step(step));
        if row.truncated_bytes > 0 {
            line += &format!(
                ", with {} of its result truncated",
                format_count_with_noun(row.truncated_bytes, "byte")
            );
        }
        line.extend(row.result.as_deref().map(result_tail_preview));
        output.push_line(&sanitize(&line));
    }
    Ok(())
}

fn describe_step(step: &TaskSummary) -> String {
    if step.state == TaskState::Running {
        format!("started by {}", step.worker)
    } else {
        step.state.to_string()
    }
}

/// Returns the end of a result, for text output.
fn result_tail_preview(result: &str) -> String {
    let result = result.trim();
    match result.char_indices().nth_back(RESULT_PREVIEW_CHARS) {
        Some((begin, _)) => format!(" (truncated; see `-o json`): … {}", &result[begin..]),
        None => format!(": {result}"),
    }
}

/// The JSON output for a state of a step.
#[derive(Debug, Serialize)]
struct StepJson<'a> {
    step: &'a str,
    /// `running`, `done`, `failed` or `unknown`.
    state: &'static str,
    at_ms: i64,
    revision: u64,
    /// The worker that started the last attempt.
    worker: &'a str,
    /// How the last attempt ended, unless it is running or done.
    reason: Option<&'a str>,
    result: Option<String>,
    /// Number of bytes that were dropped from the start of the result.
    truncated_bytes: u64,
}

impl<'a> StepJson<'a> {
    fn new(step: &'a TaskSummary, result: Option<RetainedResult>) -> Self {
        let result = result.filter(|_| step.state == TaskState::Done);
        Self {
            step: &step.name,
            state: step.state.as_str(),
            at_ms: step.at_ms,
            revision: step.revision.0,
            worker: &step.worker,
            reason: step.state.reason(),
            result: result.as_ref().map(|result| String::from_utf8_lossy(&result.bytes).into_owned()),
            truncated_bytes: result.map_or(0, |result| result.truncated_bytes),
        }
    }
}

/// The JSON output for a run.
#[derive(Debug, Serialize)]
struct RunJson<'a> {
    job: &'a str,
    id: &'a str,
    at_ms: i64,
    state: String,
    complete: bool,
    worker: Option<&'a str>,
}

/// Describes the state of a run.
pub(crate) fn describe_run(run: &JobRunSummary) -> String {
    let at = match &run.state {
        JobRunState::Complete { .. } => return "complete".to_owned(),
        JobRunState::Failed { step, reason } => format!("{step} failed: {reason}"),
        JobRunState::InProgress { step } => format!("at {step}"),
    };
    match &run.current_worker {
        Some(worker) => format!("running on {worker}, {at}"),
        None if run.is_cancelled => format!("cancelled, {at}"),
        None => format!("stalled, {at}"),
    }
}

async fn print_job_history(
    args: &HistoryArgs,
    client: &Client,
    output: &mut BufferedStdout,
) -> Result<(), CliError> {
    let listing = list_runs(client, args.job.as_deref()).await?;
    decode_errors::warn_incomplete(&listing.decode_errors);
    let mut runs = listing.items;
    if let Some(job) = &args.job
        && runs.is_empty()
        && listing.decode_errors.is_empty()
    {
        return Err(
            CliExitCode::Precondition.with_message(format!("there is no run of the job {}", sanitize(job)))
        );
    }

    if args.job.is_none() {
        let newest: BTreeMap<_, _> = runs.into_iter().map(|run| (run.job.clone(), run)).collect();
        runs = newest.into_values().collect();
    }

    let mut table = Table::new(["job", "run", "since", "state"]);
    for run in &runs {
        let JobRunSummary { job, id, updated_at_ms, current_worker, .. } = run;
        let state = describe_run(run);
        let complete = matches!(run.state, JobRunState::Complete { .. });
        if args.output == OutputFormat::Json {
            output.push_json(&RunJson {
                job,
                id,
                at_ms: *updated_at_ms,
                state,
                complete,
                worker: current_worker.as_deref(),
            });
            continue;
        }
        let tone = if run.is_stalled() { RowStyle::Bad } else { RowStyle::Plain };
        table
            .add_row(tone, [sanitize(job), sanitize(id), format_timestamp(*updated_at_ms), sanitize(&state)]);
    }

    if args.output == OutputFormat::Table {
        output.buffer().extend_from_slice(table.render_text(..0).as_bytes());
    }
    Ok(())
}
