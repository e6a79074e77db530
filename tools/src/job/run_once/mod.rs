//! `sequor once`: runs a command once per name. The library makes all decisions: see [`JobsExt::once`].

mod admin;

use std::{
    convert::Infallible,
    ffi::OsString,
    future::pending,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{ArgGroup, ValueHint};
use sequor_cli_common::{
    connection,
    exit_codes::{CliError, CliExitCode, ErrorContext as _},
    global_flags::{GlobalArgs, OutputFormat, parse_duration, parse_session_ttl},
    signals::ShutdownSignalListener,
    terminal::{
        buffered_stdout,
        cluster_wait_notice::{self, NOTICE_DELAY, WaitNoticeDelay},
        humanize::format_timestamp,
        output_queue::{self, StdStream},
        sanitize::sanitize,
    },
};
use sequor_client::Client;
use sequor_jobs::{JobsExt, RunOnceBuilder, RunOnceClaimResult, TaskError, TaskOutput};
use tokio::time::sleep;

use super::{
    enclosing_calls::{enclosing_call_env_var, reject_nested_call},
    program_with_context_flag,
    task_executor::{OutputMode, TaskEnd, TaskExecutor},
    task_flags::{ResolutionArg, RetryArgs},
};
use crate::{
    platform::require_linux,
    supervisor::{CommandArgs, FORWARD_SIGNALS, Supervisor, WaitArgs},
};

#[derive(Debug, clap::Args)]
#[command(
    group(ArgGroup::new("action").required(true).args(["command", "list", "resolve", "delete", "delete_prefix"])),
    override_usage = "sequor once [OPTIONS] <NAME> -- <COMMAND>...
       sequor once <NAME> --resolve <OUTCOME> [--result <FILE>]
       sequor once <NAME> --delete | --delete-prefix
       sequor once --list [NAME]",
    after_help = "\
The first call runs the command. Later calls print its stored output and exit with 0. A call made while the command \
is running elsewhere waits for it. A different command under the same name is rejected.

  how the command ends          state     the next call
  exit code 0                   done      prints the stored output
  as declared with --retry-on   failed    runs the command again
  in any other way              unknown   runs --check, or otherwise nothing

A command that fails may still have taken effect, for example if its request timed out. It runs again only if --check \
reports not done after --grace, if --retry-on declares the failure safe, or after --resolve again.

Output of up to 1 MiB is stored for the duration of --keep. A later call never prints only a part of it.

Exit code: that of the command. 3: the outcome is unknown, the name belongs to a different command, or --wait has \
passed. 4: the cluster is unreachable. 7: the task is done, but its output is not stored. It is safe to call again \
after any exit code.

Examples:
  sequor once invoices/2026-12 -- ./close-month
  sequor once pay/4711 --check './is-paid 4711' -- ./pay 4711
  sequor once mail/4711 --retry-on 75 --expire-after 7d -- ./send 4711
  sequor once backup/$(date +%F) --retry-on any -- ./backup
  sequor once invoices/2026-12 --resolve done
  sequor once --list backup/"
)]
pub(crate) struct RunOnceArgs {
    /// Name of the task, such as invoices/2026-12. With --list or --delete-prefix: a name prefix.
    #[arg(required_unless_present = "list", allow_hyphen_values = true)]
    name: Option<String>,

    #[command(flatten)]
    retry: RetryArgs,

    #[command(flatten)]
    supervision: CommandArgs,

    #[command(flatten)]
    wait: WaitArgs,

    /// How long the output is stored. The task stays done afterwards.
    #[arg(long, value_name = "TIME", default_value = "30d", value_parser = parse_duration)]
    keep: Duration,

    /// If the task is already done, print nothing and exit with 0, even if its output is not stored.
    #[arg(long)]
    ignore_result: bool,

    /// Forget the name this long after the task is done, so that the command can run again. Default: never.
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    expire_after: Option<Duration>,

    /// Lock TTL: how long other callers wait if this machine or its connection fails. From 500ms to 1h.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_session_ttl)]
    ttl: Duration,

    /// Resolve an unknown outcome: mark the task as done, or let its next call run again.
    #[arg(long, value_name = "OUTCOME")]
    resolve: Option<ResolutionArg>,

    /// File with the output of the task that --resolve marks as done.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    result: Option<PathBuf>,

    /// Delete the task, so that its next call runs the command again.
    #[arg(long)]
    delete: bool,

    /// Delete all tasks whose names start with NAME, except those that are running or have an unknown outcome.
    #[arg(long)]
    delete_prefix: bool,

    /// List the tasks with their state, time and worker.
    #[arg(long)]
    list: bool,

    /// Output format of --list.
    #[arg(short, long, default_value = "table", requires = "list")]
    output: OutputFormat,

    /// The command to run. It runs without a shell.
    #[arg(last = true)]
    command: Vec<OsString>,
}

fn log(text: &str) {
    buffered_stdout::print_notice("sequor once", &sanitize(text));
}

pub(crate) async fn run(args: RunOnceArgs, global: &GlobalArgs) -> Result<(), CliError> {
    if !args.command.is_empty() {
        require_linux("once -- COMMAND")?;
    }

    if args.result.is_some() && args.resolve != Some(ResolutionArg::Done) {
        return Err(CliExitCode::Usage.with_message("--result requires `--resolve done`"));
    }
    let name = args.name.as_deref().unwrap_or_default();

    // A library can start a task with such a name, so the other actions accept it. Here it is a mistyped flag.
    if name.starts_with('-') && (!args.command.is_empty() || args.list) {
        return Err(CliExitCode::Usage.with_message(format!("unexpected flag {}", sanitize(name))));
    }
    let client = connection::connect(global).await?;
    if !args.command.is_empty() {
        return Box::pin(run_task(client, name, &args, global)).await;
    }

    let action = async {
        match args.resolve {
            Some(resolution) => admin::resolve_task(&client, name, resolution, args.result.as_deref()).await,
            None if args.delete => admin::delete_task(&client, name).await,
            None if args.delete_prefix => admin::delete_tasks_with_prefix(&client, name).await,
            None => admin::print_tasks(&client, name, args.output).await,
        }
    };
    let done =
        cluster_wait_notice::with_outage_notices(&client, WaitNoticeDelay::Interactive, Box::pin(action))
            .await;
    client.close_without_flush().await;
    done
}

fn run_once_builder(client: &Client, name: &str, args: &RunOnceArgs) -> RunOnceBuilder {
    let words: Vec<_> = args.command.iter().map(|word| word.as_bytes()).collect();
    let once = client
        .once(name)
        .work(Path::new(&args.command[0]).file_name().unwrap_or_default().to_string_lossy())
        .arguments(words.join(&0))
        .worker(connection::default_process_name())
        .ttl(args.ttl)
        .retention(args.keep);
    let once = args.wait.max_wait().into_iter().fold(once, RunOnceBuilder::wait);
    let once = args.expire_after.into_iter().fold(once, RunOnceBuilder::expire_after);
    if args.ignore_result { once.ignore_result() } else { once }
}

async fn run_task(
    client: Client,
    display_name: &str,
    args: &RunOnceArgs,
    global: &GlobalArgs,
) -> Result<(), CliError> {
    let call = format!("once {display_name}");
    reject_nested_call(&call)?;
    let retry = args.retry.to_retry_options()?;

    let mut interruptions = ShutdownSignalListener::listen()?;
    let once = run_once_builder(&client, display_name, args);
    let claim = async { once.claim_with_policy(retry.policy()).await.map_err(task_error_with_hint) };
    let claim = tokio::select! {
        claim = cluster_wait_notice::with_outage_notices(&client, WaitNoticeDelay::Interactive, claim) => claim,
        never = log_when_waiting(&once, display_name) => match never {},
        interruption = interruptions.next() => Err(interruption.into()),
    };
    let mut attempt = match claim {
        Ok(RunOnceClaimResult::Acquired(attempt)) => attempt,
        Ok(RunOnceClaimResult::Done(done)) => {
            client.close_without_flush().await;
            print_stored_output(display_name, &done, args);
            return flush_output(display_name, &mut interruptions).await;
        }
        Err(failure) => {
            client.close_without_flush().await;
            return Err(failure);
        }
    };
    let supervisor = Supervisor::new(attempt.validity(), FORWARD_SIGNALS, global);
    let environment = vec![
        enclosing_call_env_var(&call),
        ("SEQUOR_ONCE", display_name.to_owned()),
        ("SEQUOR_ONCE_TOKEN", attempt.token().to_string()),
    ];
    let executor = TaskExecutor {
        display_name,
        log,
        command: args.command.clone(),
        retry_options: &retry,
        supervision_args: args.supervision,
        output: OutputMode::Attached,
        environment,
        input_files_by_env_var: Vec::new(),
        cancellation: None,
        stop_retries_signal: None,
        supervisor: &supervisor,
    };
    let work = async {
        match executor
            .execute(&mut attempt, &mut supervisor.reserve_slot()?)
            .await
            .map_err(task_error_with_hint)?
        {
            TaskEnd::Succeeded(passed_through) => {
                passed_through.context(|| output_incomplete_message(display_name))
            }
            TaskEnd::FoundDone(output) => {
                print_stored_output(display_name, &output, args);
                Ok(())
            }
            TaskEnd::Failed(failure) => {
                log(&format!(
                    "{display_name} failed: {}. The next call runs its command again",
                    failure.reason
                ));
                Err(failure.error)
            }
            TaskEnd::Unknown(outcome, failure) => {
                let advice = outcome.describe(&program_with_context_flag(global));
                let failure =
                    failure.ok_or_else(|| CliExitCode::Precondition.with_message(sanitize(&advice)))?;
                log(&advice);
                Err(failure.error)
            }
            TaskEnd::Stopped => Err(supervisor.stop_error()),
        }
    };

    let done = supervisor.supervise(&mut interruptions, Box::pin(work)).await;
    if supervisor.release_lease(attempt.release()).await {
        client.close_without_flush().await;
    }
    done?;
    flush_output(display_name, &mut interruptions).await
}

/// Waits until the output of the completed command has been written to stdout.
async fn flush_output(name: &str, interruptions: &mut ShutdownSignalListener) -> Result<(), CliError> {
    let written = tokio::select! {
        biased;
        written = output_queue::flush_stdout() => written,
        interruption = interruptions.next() => Err(interruption.into()),
    };
    written.context(|| output_incomplete_message(name))
}

fn output_incomplete_message(name: &str) -> String {
    format!("{} is done, but its output could not be written completely", sanitize(name))
}

/// Converts an error of the library, and adds the advice that applies to the command line.
fn task_error_with_hint(error: TaskError) -> CliError {
    match error {
        TaskError::ResultUnavailable(_) => CliExitCode::ResultUnavailable.with_message(format!(
            "{}. Pass --ignore-result if you do not need it",
            sanitize(&error.to_string())
        )),
        error => error.into(),
    }
}

async fn log_when_waiting(once: &RunOnceBuilder, name: &str) -> Infallible {
    loop {
        sleep(NOTICE_DELAY).await;
        if let Ok(Some(worker)) = once.current_worker().await {
            log(&format!("waiting for {name}: it is running on {worker}"));
            return pending().await;
        }
    }
}

/// Prints the output of a task whose command did not succeed in this call.
fn print_stored_output(name: &str, done: &TaskOutput, args: &RunOnceArgs) {
    let how = done.finished_earlier_ms.map_or("is done, according to its check".to_owned(), |at_ms| {
        format!("was done at {}", format_timestamp(at_ms))
    });
    match &done.result {
        _ if args.ignore_result => log(&format!("{name} {how}")),
        None => log(&format!("{name} {how}. No output was recorded for it")),
        Some(result) => {
            log(&format!("{name} {how}"));
            StdStream::Out.push(result);
        }
    }
}
