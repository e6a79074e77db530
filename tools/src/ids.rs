//! `sequor ids`: unique numbers.

use std::{ops::Range, time::Duration};

use serde::Serialize;

use sequor_client::{Reserved, Tally, protocol::ProducerId};

use sequor_cli_common::{global::{Global, lifetime, number}, exit::Failure, remote, terminal::{output::Output, waiting::{self, Told}, words::grouped}};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each name has its own numbers. They begin with 0, and no number is given out twice. A number that is taken and not \
used stays missing.

With --dense no number stays missing. sequor reserves the numbers for a while. Confirm them with the text that the \
command printed, such as 42..43/4711. If you do not confirm them in time, somebody else gets them.

To number what a consumer group writes, use `sequor consumer run --state 1`: these numbers and the results of the group \
are not one transaction.

With -o json: {\"from\":10,\"to\":20,\"claim\":null}. `to` is the first number after the range.

Exit code 3: the time to confirm is over, and somebody else may have the numbers.

Examples:
  sequor ids order                                    one number
  sequor ids order --range 1000 -o json
  invoice=$(sequor ids invoice --dense)               prints, for example, 42..43/4711
  sequor ids invoice --confirm \"$invoice\"
  sequor ids invoice --audit                          next number, reserved and free numbers")]
pub(crate) struct IdsArgs {
    /// Name of the sequence of numbers, 1 to 255 bytes.
    name: String,
    /// How many consecutive numbers to take. With --dense, you may get fewer.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=1 << 40))]
    range: u64,
    /// Leave no gaps: reserve the numbers until you confirm them.
    #[arg(long)]
    dense: bool,
    /// With --dense: how long the numbers are reserved, from 500ms to 1h.
    #[arg(long, value_name = "TIME", default_value = "1min", value_parser = lifetime)]
    ttl: Duration,
    /// Confirm that reserved numbers are used.
    #[arg(long, value_name = "RANGE", value_parser = reserved, conflicts_with_all = ["dense", "give_back", "audit"])]
    confirm: Option<Reserved>,
    /// Give reserved numbers back.
    #[arg(long = "return", value_name = "RANGE", value_parser = reserved, conflicts_with_all = ["dense", "audit"])]
    give_back: Option<Reserved>,
    /// Show the next, reserved and free numbers, and check the history of keys for a number that was given out twice.
    #[arg(long, conflicts_with = "dense")]
    audit: bool,
    /// How to print the numbers.
    #[arg(short, long, default_value = "text")]
    output: Form,
}

/// How to print numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Form {
    /// A number, or FROM..TO. With --dense, the text for --confirm.
    Text,
    /// One JSON object.
    Json,
}

fn reserved(text: &str) -> Result<Reserved, String> {
    let read = || {
        let (range, claim) = text.split_once('/')?;
        let (from, to) = range.split_once("..")?;
        let range = number(from).ok()?..number(to).ok()?;
        Some(Reserved { range, claim: ProducerId(number(claim).ok()?) })
    };
    read().ok_or_else(|| "it has to be what --dense has printed, such as 42..43/4711".to_owned())
}

/// A range, as JSON.
#[derive(Debug, Serialize)]
struct Shown {
    from: u64,
    to: u64,
    claim: Option<u64>,
}

/// The state of a sequence of numbers, as JSON.
#[derive(Debug, Serialize)]
struct Audit {
    next: u64,
    reserved: Vec<(u64, u64)>,
    free: Vec<(u64, u64)>,
    /// Number of ranges that were checked: no two of them overlap. `proven_from` is the first of their numbers.
    proven: u64,
    proven_from: u64,
}

pub(crate) async fn run(args: IdsArgs, global: &Global) -> Result<(), Failure> {
    let client = remote::connect(global).await?;
    let ids = client.ids(args.name);
    let mut output = Output::new();
    let work = async {
        let (range, claim) = match (args.confirm, args.give_back) {
            (Some(reserved), _) => return Ok(ids.confirm(&reserved).await?),
            (None, Some(reserved)) => return Ok(ids.give_back(&reserved).await?),
            (None, None) if args.audit => {
                let pairs = |ranges: Vec<Range<u64>>| {
                    ranges.into_iter().map(|range| (range.start, range.end)).collect()
                };
                let tally = ids.tally().await?;
                let (reserved, free) = (pairs(tally.reserved), pairs(tally.free));
                let Tally { next, proven, proven_from, .. } = tally;
                let audit = Audit { next, reserved, free, proven, proven_from };
                match args.output {
                    Form::Json => output.push_json(&audit),
                    Form::Text => {
                        output.line(&format!("given      0..{next}"));
                        output.line(&format!(
                            "looked at  {proven_from}..{next}: {} ranges, none overlaps another",
                            grouped(proven)
                        ));
                        audit
                            .reserved
                            .iter()
                            .for_each(|(from, to)| output.line(&format!("reserved   {from}..{to}")));
                        audit
                            .free
                            .iter()
                            .for_each(|(from, to)| output.line(&format!("given next {from}..{to}")));
                    }
                }
                return output.flush().await;
            }
            (None, None) if args.dense => {
                let Reserved { range, claim } = ids.reserve(args.range, args.ttl).await?;
                (range, Some(claim.0))
            }
            (None, None) => (ids.take(args.range).await?, None),
        };
        let (from, to) = (range.start, range.end);
        match (args.output, claim) {
            (Form::Json, claim) => output.push_json(&Shown { from, to, claim }),
            (Form::Text, Some(claim)) => output.line(&format!("{from}..{to}/{claim}")),
            (Form::Text, None) if to == from + 1 => output.line(&from.to_string()),
            (Form::Text, None) => output.line(&format!("{from}..{to}")),
        }
        output.flush().await
    };
    waiting::during(&client, Told::Person, work).await?;
    client.close().await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_printed_is_read_again() {
        let read = reserved("42..43/4711").unwrap();
        assert_eq!(read, Reserved { range: 42..43, claim: ProducerId(4711) });
        assert!(reserved("42..43").is_err() && reserved("42").is_err() && reserved("a..b/c").is_err());
    }
}
