//! `cron list` and `cron history`: the status of schedules and the outcomes of their runs.

use sequor_cli_common::{
    exit_codes::CliError,
    global_flags::OutputFormat,
    reports::decode_errors,
    schedules::{
        pending_runs::{PendingRunJson, PendingRuns},
        run_outcome::RunOutcomeJson,
    },
    terminal::{
        buffered_stdout::BufferedStdout,
        humanize::format_timestamp,
        sanitize::sanitize,
        table::{RowStyle, Table},
    },
};
use sequor_client::{Client, KvError};
use sequor_jobs::{PauseReason, Schedule, ScheduleClient};
use serde::Serialize;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor cron list
  sequor cron list -o json")]
pub(super) struct ListArgs {
    /// Output format.
    #[arg(short, long, default_value = "table")]
    output: OutputFormat,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor cron history report
  sequor cron history report --limit 1000 -o json")]
pub(super) struct HistoryArgs {
    /// Name of the schedule.
    name: String,
    /// Show the newest N runs.
    #[arg(long, value_name = "N", default_value = "20", value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    output: OutputFormat,
}

/// The JSON output for a schedule.
#[derive(Debug, Serialize)]
struct ScheduleJson<'a> {
    name: &'a str,
    when: &'a str,
    timezone: &'a str,
    next_ms: i64,
    paused: bool,
    command: &'a [String],
    /// The runs that have no outcome yet, with their states.
    pending: Vec<PendingRunJson>,
    /// The outcome of the most recent finished run.
    last: Option<RunOutcomeJson>,
    /// Fire time of the last run that is done.
    last_success_ms: Option<i64>,
    /// Number of failed runs since the last success.
    failures: usize,
}

pub(super) async fn list_schedules(args: &ListArgs, client: &Client) -> Result<(), CliError> {
    let head = ["schedule", "when", "time zone", "last", "next", "state", "command"];
    let mut output = BufferedStdout::new();
    let mut table = Table::new(head);
    let waiting = PendingRuns::load(client, None).await?;
    let statuses = ScheduleClient::new(client).statuses().await?;

    for status in statuses.items {
        let name = &status.name;
        let failures = status.failure_count_since_success();
        let last = status.runs_from_last_success.last().map(RunOutcomeJson::new);
        let Schedule { calendar, zone, command, pause, next_ms, .. } = &status.schedule;
        if args.output == OutputFormat::Json {
            output.push_json(&ScheduleJson {
                name,
                when: calendar,
                timezone: zone,
                next_ms: *next_ms,
                paused: pause.is_some(),
                command,
                pending: waiting.runs_of_schedule(name),
                last,
                last_success_ms: status.last_success_fire_time_ms,
                failures,
            });
            continue;
        }

        let next = match pause {
            None => format_timestamp(*next_ms),
            Some(PauseReason::Manual) => "paused".to_owned(),
            Some(PauseReason::Restored) => "paused by the restore".to_owned(),
        };
        let now = waiting.describe_oldest_run(name).unwrap_or_default();
        let style = match pause {
            Some(_) => RowStyle::Faint,
            None if failures > 0 || now.starts_with("blocked:") => RowStyle::Bad,
            None => RowStyle::Plain,
        };

        let last = match last {
            Some(last) if failures > 1 => format!("{} ({failures} failures)", last.describe()),
            last => last.map(|last| last.describe()).unwrap_or_default(),
        };
        let command = sanitize(
            &shlex::try_join(command.iter().map(|word| &**word)).unwrap_or_else(|_| command.join(" ")),
        );
        let cells = [
            sanitize(name),
            sanitize(calendar),
            sanitize(zone),
            sanitize(&last),
            next,
            sanitize(&now),
            command,
        ];
        table.add_row(style, cells);
    }

    if args.output == OutputFormat::Table {
        output.buffer().extend_from_slice(table.render_text(..0).as_bytes());
    }
    output.flush().await?;
    decode_errors::warn_incomplete(statuses.decode_errors.iter().chain(&waiting.decode_errors));
    Ok(())
}

pub(super) async fn print_run_history(args: &HistoryArgs, client: &Client) -> Result<(), CliError> {
    let mut output = BufferedStdout::new();
    let mut table = Table::new(["fire time", "outcome", "worker", "duration", "reason"]);
    let past = ScheduleClient::new(client).history(&args.name, args.limit).await?;
    let ended = past.iter().map(RunOutcomeJson::new).map(|ended| (ended.row_style(), ended));

    let pending = PendingRuns::load(client, Some(&args.name)).await?;
    let open = pending.runs_of_schedule(&args.name).into_iter();
    let open = open.map(|PendingRunJson { fire_time_ms, state }| {
        (
            RowStyle::Good,
            RunOutcomeJson {
                fire_time_ms,
                outcome: "pending",
                reason: Some(state),
                ..RunOutcomeJson::default()
            },
        )
    });

    for (style, ended) in ended.chain(open) {
        match args.output {
            OutputFormat::Json => output.push_json(&ended),
            OutputFormat::Table => {
                let text = |cell: &Option<String>| sanitize(cell.as_deref().unwrap_or_default());
                let cells = [
                    format_timestamp(ended.fire_time_ms),
                    ended.outcome_with_attempts(),
                    text(&ended.worker),
                    ended.format_duration(),
                    text(&ended.reason),
                ];
                table.add_row(style, cells);
            }
        }
    }

    if args.output == OutputFormat::Table {
        output.buffer().extend_from_slice(table.render_text(3..4).as_bytes());
    }
    output.flush().await?;
    // These keys belong to the schedule itself.
    pending.decode_errors.first().map_or(Ok(()), |error| Err(KvError::from(error.clone()).into()))
}
