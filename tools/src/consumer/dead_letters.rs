//! `sequor consumer dead-letters`: lists, retries and drops the records that a group failed to process.

use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    global_flags::{OutputFormat, parse_number},
    record_json::RecordJson,
    terminal::{
        buffered_stdout::BufferedStdout,
        cluster_wait_notice::print_wait_notice,
        humanize::{format_count_with_noun, format_timestamp},
        sanitize::sanitize,
        table::{RowStyle, Table},
    },
};
use sequor_client::{Client, ConsumerGroupState, DeadLetter, protocol::Offset};
use serde::Serialize;

use super::lag::find_group;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
With `sequor consumer run --max-attempts N`, a record becomes a dead letter after the command has failed on it N \
times. The group keeps a copy of the record, even if the log is trimmed.

With --retry, the group delivers the record once more, out of order: within a few seconds, after the backoff of a \
failing member, or when the group next runs. If the command fails, the record becomes a dead letter again.

Exit code 3: there is no such group, or the record is not a dead letter of the group.

Examples:
  sequor consumer dead-letters billing                list them, with the failure reasons
  sequor consumer dead-letters billing --retry        retry all of them
  sequor consumer dead-letters billing 7 --retry
  sequor consumer dead-letters billing 7 --drop       discard the dead letter at offset 7")]
pub(super) struct DeadLettersArgs {
    /// Name of the group.
    group: String,
    /// Select only the records at these offsets.
    #[arg(value_name = "OFFSET", value_parser = parse_number)]
    offsets: Vec<u64>,
    /// Deliver the records to the group again.
    #[arg(long)]
    retry: bool,
    /// Discard the dead letters. The original records stay until their retention ends.
    #[arg(long, requires = "offsets", conflicts_with = "retry")]
    drop: bool,
    /// Output format: a table, or one JSON object per line that includes the record.
    #[arg(short, long, default_value = "table")]
    output: OutputFormat,
}

/// The JSON output for a dead letter.
#[derive(Debug, Serialize)]
struct DeadLetterJson<'a> {
    reason: &'a str,
    at_ms: i64,
    retried: bool,
    record: RecordJson<'a>,
}

pub(super) async fn run(client: &Client, args: DeadLettersArgs) -> Result<(), CliError> {
    let DeadLettersArgs { group, offsets, retry, drop, output: format } = args;
    let groups = find_group(client, &group).await?;
    let mut output = BufferedStdout::new();
    let mut retried = 0;
    let mut table = Table::new(["offset", "since", "reason"]);

    for offset in offsets.iter().copied().map(Offset).filter(|_| retry || drop) {
        let mut found = false;
        for ConsumerGroupState { name, .. } in &groups {
            found |= if drop {
                client.dead_letters().delete(name, offset).await?
            } else {
                client.dead_letters().retry(name, offset).await?
            };
        }

        if !found {
            return Err(CliExitCode::Precondition
                .with_message(format!("group {} has no dead letter at offset {offset}", sanitize(&group))));
        }
    }

    if !offsets.is_empty() && (retry || drop) {
        return Ok(());
    }

    for ConsumerGroupState { name, .. } in &groups {
        let mut from = Offset(0);
        loop {
            let page = client.dead_letters().list(name, from).await?;
            let Some(last) = page.last() else { break };
            from = last.record.offset.plus(1);

            let is_wanted = |dead_letter: &&DeadLetter| {
                offsets.is_empty() || offsets.contains(&dead_letter.record.offset.0)
            };
            for DeadLetter { record, reason, at_ms, is_retry_pending: is_retried, .. } in
                page.iter().filter(is_wanted)
            {
                if retry {
                    retried += u64::from(client.dead_letters().retry(name, record.offset).await?);
                } else if format == OutputFormat::Json {
                    let record = RecordJson::new(record);
                    let retried = *is_retried;
                    output.push_json(&DeadLetterJson { reason, at_ms: *at_ms, retried, record });
                    output.flush_if_full().await?;
                } else {
                    let (style, again) = if *is_retried {
                        (RowStyle::Faint, " (retry pending)")
                    } else {
                        (RowStyle::Plain, "")
                    };
                    table.add_row(
                        style,
                        [record.offset.to_string(), format_timestamp(*at_ms), sanitize(reason) + again],
                    );
                }
            }
        }
    }

    if retry {
        print_wait_notice(&format!("the group will retry {}", format_count_with_noun(retried, "record")));
    } else if format == OutputFormat::Table {
        output.buffer().extend_from_slice(table.render_text(0..1).as_bytes());
    }
    output.flush().await
}
