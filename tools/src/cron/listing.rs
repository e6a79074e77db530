//! `cron list` and `cron history`: how schedules do, and what became of their due times.

use sequor_client::Client;
use sequor_jobs::{Pause, Schedule, Schedules};
use serde::Serialize;

use sequor_cli_common::schedules::{outcome::Ended, pending::{Open, Waiting}};
use sequor_cli_common::{global::Shape, exit::Failure, terminal::{output::Output, table::{Table, Tone}, visible::visible, words::moment}};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor cron list
  sequor cron list -o json")]
pub(super) struct ListArgs {
    /// How to print them.
    #[arg(short, long, default_value = "table")]
    output: Shape,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor cron history report
  sequor cron history report --limit 1000 -o json")]
pub(super) struct HistoryArgs {
    /// The schedule.
    name: String,
    /// How many due times, the newest ones.
    #[arg(long, value_name = "N", default_value = "20", value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// How to print them.
    #[arg(short, long, default_value = "table")]
    output: Shape,
}

/// A schedule, as JSON.
#[derive(Debug, Serialize)]
struct Shown<'a> {
    name: &'a str,
    when: &'a str,
    timezone: &'a str,
    next_ms: i64,
    paused: bool,
    command: &'a [String],
    /// The due times that have no outcome yet, and how each of them stands.
    open: Vec<Open>,
    /// What became of the last one that has one.
    last: Option<Ended>,
    /// The last due time whose command has ended with code 0.
    last_success_ms: Option<i64>,
    /// How many commands have failed since.
    failures: usize,
}

pub(super) async fn list(args: &ListArgs, client: &Client) -> Result<(), Failure> {
    let head = ["schedule", "when", "time zone", "last", "next", "now", "command"];
    let (mut output, mut table) = (Output::new(), Table::new(head));
    let waiting = Waiting::look(client).await?;
    for standing in Schedules::new(client).standings().await? {
        let (name, failures) = (&standing.name, standing.failures());
        let last = standing.recent.last().map(Ended::new);
        let Schedule { calendar, zone, command, pause, next_ms, .. } = &standing.schedule;
        if args.output == Shape::Json {
            output.push_json(&Shown {
                name,
                when: calendar,
                timezone: zone,
                next_ms: *next_ms,
                paused: pause.is_some(),
                command,
                open: waiting.of(name),
                last,
                last_success_ms: standing.success_ms,
                failures,
            });
            continue;
        }
        let next = match pause {
            None => moment(*next_ms),
            Some(Pause::Asked) => "paused".to_owned(),
            Some(Pause::Restored) => "paused by the restore".to_owned(),
        };
        let now = waiting.now(name).unwrap_or_default();
        let tone = match pause {
            Some(_) => Tone::Faint,
            None if failures > 0 || now.starts_with("waits:") => Tone::Bad,
            None => Tone::Plain,
        };
        let last = match last {
            Some(last) if failures > 1 => format!("{} ({failures} failures)", last.words()),
            last => last.map(|last| last.words()).unwrap_or_default(),
        };
        let command = visible(
            &shlex::try_join(command.iter().map(|word| &**word)).unwrap_or_else(|_| command.join(" ")),
        );
        let cells =
            [visible(name), visible(calendar), visible(zone), visible(&last), next, visible(&now), command];
        table.row(tone, cells);
    }
    if args.output == Shape::Table {
        output.buffer().extend_from_slice(table.text(..0).as_bytes());
    }
    output.flush().await
}

pub(super) async fn history(args: &HistoryArgs, client: &Client) -> Result<(), Failure> {
    let (mut output, mut table) =
        (Output::new(), Table::new(["due", "outcome", "worker", "took", "last line"]));
    let past = Schedules::new(client).history(&args.name, args.limit).await?;
    let ended = past.iter().map(Ended::new).map(|ended| (ended.tone(), ended));
    let open = Waiting::look(client).await?.of(&args.name).into_iter();
    let open =
        open.map(|Open { due_ms, state }| (Tone::Good, Ended { due_ms, outcome: state, ..Ended::default() }));
    for (tone, ended) in ended.chain(open) {
        match args.output {
            Shape::Json => output.push_json(&ended),
            Shape::Table => {
                let (words, took) = (visible(&ended.words()), ended.took());
                let (worker, line) = (ended.worker.unwrap_or_default(), ended.last_line.unwrap_or_default());
                table.row(tone, [moment(ended.due_ms), words, visible(&worker), took, visible(&line)]);
            }
        }
    }
    if args.output == Shape::Table {
        output.buffer().extend_from_slice(table.text(3..4).as_bytes());
    }
    output.flush().await
}
