//! `sequor once --list`, `--resolve`, `--delete` and `--delete-prefix`: the actions that run no command.

use std::path::Path;

use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    global_flags::OutputFormat,
    reports::decode_errors,
    terminal::{
        buffered_stdout::{self, BufferedStdout},
        humanize::{format_count_with_noun, format_timestamp},
        sanitize::sanitize,
        shell_quoting::quote_word,
        table::{RowStyle, Table},
    },
};
use sequor_client::Client;
use sequor_jobs::{DeletedTasks, JobsExt, TaskState, TaskSummary, TaskUpdateError, delete_tasks, list_tasks};
use serde::Serialize;

use crate::job::task_flags::ResolutionArg;

pub(super) async fn resolve_task(
    client: &Client,
    name: &str,
    resolution: ResolutionArg,
    result: Option<&Path>,
) -> Result<(), CliError> {
    match client.once(name).resolve(resolution.into_task_resolution(result)?).await {
        Err(error @ TaskUpdateError::AlreadyDone(_)) => {
            let advice = format!("To run it a second time, run `sequor once {} --delete`", quote_word(name));
            return Err(CliExitCode::Precondition.with_message(format!("{error}. {advice}")));
        }
        resolved => resolved?,
    }

    let effect = if resolution == ResolutionArg::Done { "is done" } else { "runs again at its next call" };
    buffered_stdout::print(&format!("{} {effect}\n", sanitize(name)))
}

pub(super) async fn delete_task(client: &Client, name: &str) -> Result<(), CliError> {
    client.once(name).delete().await?;
    buffered_stdout::print("deleted 1 task\n")
}

pub(super) async fn delete_tasks_with_prefix(client: &Client, prefix: &str) -> Result<(), CliError> {
    let DeletedTasks { deleted, kept_count } = delete_tasks(client, prefix).await?;
    let kept_count = match kept_count {
        0 => String::new(),
        kept_count => {
            format!("; kept {} whose outcome is not known", format_count_with_noun(kept_count, "task"))
        }
    };
    buffered_stdout::print(&format!("deleted {}{kept_count}\n", format_count_with_noun(deleted, "task")))
}

/// The JSON output for one task in `sequor once --list`.
#[derive(Debug, Serialize)]
struct TaskJson<'a> {
    name: &'a str,
    /// `done`, `running`, `failed` or `unknown`.
    state: &'static str,
    at_ms: i64,
    worker: &'a str,
    /// How the last attempt ended, unless it is running or done.
    reason: Option<&'a str>,
    expires_ms: Option<i64>,
}

pub(super) async fn print_tasks(client: &Client, prefix: &str, format: OutputFormat) -> Result<(), CliError> {
    let mut output = BufferedStdout::new();
    let mut table = Table::new(["name", "state", "since", "worker"]);
    let tasks = list_tasks(client, prefix).await?;
    decode_errors::warn_incomplete(&tasks.decode_errors);
    for TaskSummary { name, state, at_ms, worker, expires_ms, .. } in &tasks.items {
        let style = match state {
            TaskState::Done => RowStyle::Plain,
            TaskState::Running => RowStyle::Good,
            TaskState::Failed(_) => RowStyle::Faint,
            TaskState::Unknown(_) => RowStyle::Bad,
        };

        if format == OutputFormat::Json {
            output.push_json(&TaskJson {
                name,
                state: state.as_str(),
                at_ms: *at_ms,
                worker,
                reason: state.reason(),
                expires_ms: *expires_ms,
            });
            continue;
        }

        let state = state.to_string();
        table.add_row(style, [sanitize(name), sanitize(&state), format_timestamp(*at_ms), sanitize(worker)]);
    }

    if format == OutputFormat::Table {
        output.buffer().extend_from_slice(table.render_text(..0).as_bytes());
    }
    output.flush().await
}
