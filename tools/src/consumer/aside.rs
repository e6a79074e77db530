//! `sequor consumer set-aside`: the records that a group could not process.

use serde::Serialize;

use sequor_client::{Client, Group, SetAside, protocol::Offset};

use super::lag::known;
use sequor_cli_common::{global::{Shape, number}, exit::{Exit, Failure}, content::Printed, terminal::{output::Output, table::{Table, Tone}, visible::visible, waiting::say, words::{count, moment}}};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
`sequor consumer run --set-aside-after N` puts a record aside if its command fails on it N times. The group keeps a \
copy of it, also when the log is trimmed.

With --retry, the group gives the record to its command once more: within a few seconds, after the pause of a member \
whose command fails, or when the group is run the next time. If that fails, the record is set aside again. The command \
gets it after later records.

Exit code 3: there is no such group, or it has not set aside this record.

Examples:
  sequor consumer set-aside billing                   list them, with the reasons
  sequor consumer set-aside billing --retry           try all of them again
  sequor consumer set-aside billing 7 --retry
  sequor consumer set-aside billing 7 --drop          it is not needed any more")]
pub(super) struct AsideArgs {
    /// Name of the group.
    group: String,
    /// Only these records.
    #[arg(value_name = "OFFSET", value_parser = number)]
    offsets: Vec<u64>,
    /// Have the group process the records again.
    #[arg(long)]
    retry: bool,
    /// Forget the records. They stay in the log, until it is trimmed.
    #[arg(long, requires = "offsets", conflicts_with = "retry")]
    drop: bool,
    /// How to print the list: a table, or one JSON object a line, with the record.
    #[arg(short, long, default_value = "table")]
    output: Shape,
}

/// A record that is set aside, as JSON.
#[derive(Debug, Serialize)]
struct Shown<'a> {
    reason: &'a str,
    at_ms: i64,
    retried: bool,
    record: Printed<'a>,
}

pub(super) async fn run(client: &Client, args: AsideArgs) -> Result<(), Failure> {
    let AsideArgs { group, offsets, retry, drop, output: shape } = args;
    let groups = known(client, &group).await?;
    let (mut output, mut retried) = (Output::new(), 0);
    let mut table = Table::new(["offset", "since", "reason"]);
    for offset in offsets.iter().copied().map(Offset).filter(|_| retry || drop) {
        let mut is_there = false;
        for Group { name, .. } in &groups {
            is_there |= match drop {
                true => client.drop_set_aside(name, offset).await?,
                false => client.retry(name, offset).await?,
            };
        }
        if !is_there {
            return Err(Exit::Precondition
                .because(format!("group {} has not set aside offset {offset}", visible(&group))));
        }
    }
    if !offsets.is_empty() && (retry || drop) {
        return Ok(());
    }
    for Group { name, .. } in &groups {
        let mut from = Offset(0);
        loop {
            let page = client.set_aside(name, from).await?;
            let Some(last) = page.last() else { break };
            from = last.record.offset.plus(1);
            let is_wanted =
                |aside: &&SetAside| offsets.is_empty() || offsets.contains(&aside.record.offset.0);
            for SetAside { record, reason, at_ms, is_retried } in page.iter().filter(is_wanted) {
                if retry {
                    retried += u64::from(client.retry(name, record.offset).await?);
                } else if shape == Shape::Json {
                    let (record, retried) = (Printed::new(record), *is_retried);
                    output.push_json(&Shown { reason, at_ms: *at_ms, retried, record });
                    output.settle().await?;
                } else {
                    let (tone, again) =
                        if *is_retried { (Tone::Faint, " (is tried again)") } else { (Tone::Plain, "") };
                    table.row(tone, [record.offset.to_string(), moment(*at_ms), visible(reason) + again]);
                }
            }
        }
    }
    if retry {
        say(&format!("the group will try {} again", count(retried, "record")));
    } else if shape == Shape::Table {
        output.buffer().extend_from_slice(table.text(0..1).as_bytes());
    }
    output.flush().await
}
