//! `sequor once --list`, `--resolve`, `--delete` and `--delete-prefix`: the actions that run no command.

use std::{fs, path::Path};

use clap::ValueEnum;
use sequor_cli_common::{
    exit_codes::{CliError, ErrorContext as _},
    global_flags::OutputFormat,
    terminal::{
        buffered_stdout::{self, BufferedStdout},
        humanize::{format_count, format_timestamp},
        sanitize::sanitize,
        table::{RowStyle, Table},
    },
};
use sequor_client::Client;
use sequor_jobs::{DeletedTasks, JobsExt, TaskResolution, TaskState, TaskSummary, delete_tasks, list_tasks};
use serde::Serialize;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum ResolutionArg {
    Done,
    Again,
}

pub(super) async fn resolve(
    client: &Client,
    name: &str,
    resolution: ResolutionArg,
    result: Option<&Path>,
) -> Result<(), CliError> {
    let read = |path: &Path| fs::read(path).context(|| format!("cannot read {}", path.display()));
    let (resolution, effect) = match resolution {
        ResolutionArg::Done => {
            (TaskResolution::Done(result.map(read).transpose()?.map(Into::into)), "is done")
        }
        ResolutionArg::Again => (TaskResolution::Again, "runs again at its next call"),
    };
    client.once(name).resolve(resolution).await?;
    buffered_stdout::print(&format!("{} {effect}\n", sanitize(name)))
}

pub(super) async fn delete(client: &Client, name: &str) -> Result<(), CliError> {
    client.once(name).delete().await?;
    buffered_stdout::print("deleted 1 task\n")
}

pub(super) async fn delete_prefix(client: &Client, prefix: &str) -> Result<(), CliError> {
    let DeletedTasks { deleted, kept } = delete_tasks(client, prefix).await?;
    let kept = match kept {
        0 => String::new(),
        kept => format!("; kept {} whose outcome is not known", format_count(kept, "task")),
    };
    buffered_stdout::print(&format!("deleted {}{kept}\n", format_count(deleted, "task")))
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

pub(super) async fn list(client: &Client, prefix: &str, format: OutputFormat) -> Result<(), CliError> {
    let (mut output, mut table) = (BufferedStdout::new(), Table::new(["name", "state", "since", "worker"]));
    for TaskSummary { name, state, at_ms, worker, expires_ms } in &list_tasks(client, prefix).await? {
        let (state, style, reason) = match state {
            TaskState::Done => ("done", RowStyle::Plain, None),
            TaskState::Running => ("running", RowStyle::Good, None),
            TaskState::Failed(reason) => ("failed", RowStyle::Faint, Some(&**reason)),
            TaskState::Unknown(reason) => ("unknown", RowStyle::Bad, Some(&**reason)),
        };
        if format == OutputFormat::Json {
            output.push_json(&TaskJson {
                name,
                state,
                at_ms: *at_ms,
                worker,
                reason,
                expires_ms: *expires_ms,
            });
            continue;
        }
        let state = reason.map_or(state.to_owned(), |reason| format!("{state}: {reason}"));
        table.row(style, [sanitize(name), sanitize(&state), format_timestamp(*at_ms), sanitize(worker)]);
    }
    if format == OutputFormat::Table {
        output.buffer().extend_from_slice(table.text(..0).as_bytes());
    }
    output.flush().await
}
