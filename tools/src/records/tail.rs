//! `sequor tail`: the newest records of the log, or those from some offset on, as `tail(1)` prints lines of a file.
//!
//! ```text
//!                        the newest ten records, and then it ends
//! -n N, -N               the newest N
//! -f                     goes on with what comes, through all changes of leader
//! --from OFFSET          from this record on; also start, end, and -N for the newest N
//! --from OFFSET -n N     N records from there on
//! --since TIME           as --from, at the first record that was written at or after that time
//! --producer, --key      only such records: the newest of them, or those from there on
//! ```
//!
//! The log ends where a majority says, asked after the command began. An offset that the log does not hold is refused,
//! except for its end, where the next record will be.
//!
//! A trim can overtake a reader. If it has printed nothing and was given no offset, it begins at the first record that
//! is left. If it reads one producer, the numbers tell whether it has missed a record. Else it cannot know, and ends.
//!
//! `text` prints each record as a line of its own, whatever it ends with: records of many producers follow one another,
//! and whoever reads lines has to see each. `raw` gives back byte for byte what one `append` read, so only the last
//! record may lack the line feed that its input lacked ([`Form`]). `json` prints one object a line:
//!
//! ```json
//! {"offset":7,"producer":"import/1","sequence":7,"timestamp":1767225600000,"key":null,"value":"text"}
//! {"offset":8,"producer":"import/1","sequence":8,"timestamp":0,"key":"text","value":"//4=","value_encoding":"base64"}
//! ```
//!
//! `producer` is a name, or `#` and the number of a session. `timestamp` is the producer's, in milliseconds since 1970.
//! A key or value that is not UTF-8 is in base64, and marked by `key_encoding` or `value_encoding`. An absent key, and
//! the value of a tombstone, are `null`.

use std::{collections::VecDeque, pin::pin, time::Duration};

use clap::ValueEnum;
use tokio::time::timeout;

use sequor_cli_common::content::Printed;
use sequor_client::{
    Client, TailRecord,
    protocol::{End, Filter, Offset, ProducerId, Sequence},
};

use sequor_cli_common::{global::{Global, number}, exit::{Exit, Failure}, remote, terminal::{output::{Output, Reader}, waiting::{self, Told}}};
use crate::{command_line::moment::{Moment, moment}, records::{form::{Form, Writer}, producer::known}};

/// How many records are printed if nothing else is said.
const NEWEST: u64 = 10;
/// How many records are looked at first for the newest ones that a filter takes. Count.
const STRETCH: u64 = 1000;
/// How long records are collected for a larger write while more of them come.
const HELD_BACK: Duration = Duration::from_millis(100);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each record is a line with its value, without its key. A record without a value (a tombstone) prints nothing.

-o raw prints the input of one `sequor append` byte for byte. If that `append` had --key-separator or \
--length-prefixed, give `tail` the same flag.

Examples:
  sequor tail                                         the newest ten records
  sequor tail -3                                      the newest three
  sequor tail -f                                      the newest ten, then new records as they come
  sequor tail --from start                            the whole log
  sequor tail --from 4711 -n 1                        one record
  sequor tail --since 10m                             what was written in the last ten minutes
  sequor tail --since 2026-12-20T12:00:00Z -n 1       the first record from then on
  sequor tail --from end -f -o json | jq .value       only new records
  sequor tail --producer import -n 1                  the newest record of this producer
  sequor tail --producer import --from start          all that it has written
  sequor tail --from end -f --key orders/             new records whose key begins with orders/
  sequor tail --from start -o raw > copy              the input of `append`, byte for byte
  sequor tail --from start --key-separator '\\t'       with keys
  sequor tail --from start --length-prefixed | ./decode  binary records")]
pub(crate) struct TailArgs {
    /// Number of records: the newest N, or with --from or --since the first N from there on. `-3` is short for `-n 3`.
    #[arg(short = 'n', long, value_name = "N", value_parser = count)]
    count: Option<u64>,

    /// Follow: print new records as they come, until Ctrl-C.
    #[arg(short, long)]
    follow: bool,

    /// Where to start: an offset, start, end, or -N for the newest N records.
    #[arg(long, value_name = "OFFSET", value_parser = from, group = "begin", allow_hyphen_values = true)]
    from: Option<From>,

    /// Start with the first record that was written at or after this time: how long ago, such as 10m or 2h, or a date
    /// and time with its zone, such as 2026-12-20T12:00:00Z. The clock of the broker that led at that time counts.
    #[arg(long, value_name = "TIME", value_parser = moment, group = "begin")]
    since: Option<Moment>,

    /// Only records of this producer. `import/*` stands for all that begin like it. A session is # and its number.
    #[arg(long, value_name = "NAME")]
    producer: Option<String>,

    /// Only records whose key begins with this.
    #[arg(long, value_name = "PREFIX")]
    key: Option<String>,

    /// How to print records.
    #[arg(short, long, default_value = "text")]
    output: Format,

    #[command(flatten)]
    form: Form,

    /// `-3`: the newest three records.
    #[arg(hide = true, value_parser = newest, allow_negative_numbers = true, conflicts_with = "count")]
    newest: Option<u64>,
}

/// Where to start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum From {
    Start,
    End,
    Offset(u64),
    Newest(u64),
}

/// How to print records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    /// Each value on a line of its own.
    Text,
    /// The input of `append`, byte for byte. The last line may have no line feed.
    Raw,
    /// One JSON object a line: offset, producer, sequence, timestamp, key, value, and headers if it has some.
    Json,
}

fn from(text: &str) -> Result<From, String> {
    let wrong = |_| format!("{text:?} is neither an offset nor start, end or -N");
    match text {
        "start" => Ok(From::Start),
        "end" => Ok(From::End),
        _ => match text.strip_prefix('-') {
            Some(count) => count.parse().map(From::Newest).map_err(wrong),
            None => text.parse().map(From::Offset).map_err(wrong),
        },
    }
}

fn count(text: &str) -> Result<u64, String> {
    // In tail(1) that is a place, and no count.
    match text.strip_prefix('+') {
        Some(place) => Err(format!("to begin at an offset, write --from {place}")),
        None => number(text),
    }
}

fn newest(text: &str) -> Result<u64, String> {
    let count = text.strip_prefix('-').and_then(|count| count.parse().ok());
    count.ok_or_else(|| {
        "there is one log, so `tail` takes no name; for the newest 3 records, write -3".to_owned()
    })
}

impl From {
    /// The offset that this means in a log of this extent.
    ///
    /// # Errors
    /// If it lies before the first record, or beyond where the next one will be.
    fn offset(self, log: &End) -> Result<Offset, Failure> {
        let End { first, end, .. } = *log;
        match self {
            Self::Start => Ok(first),
            Self::End => Ok(end),
            Self::Offset(offset) if (first.0..=end.0).contains(&offset) => Ok(Offset(offset)),
            // As when a broker refuses it.
            Self::Offset(asked) => Err(Exit::Precondition.because(format!(
                "the log has no offset {asked}: it holds {first} up to, not including, {end}. `--from start` begins at its \
                 first record"
            ))),
            Self::Newest(count) => Ok(Offset(end.0.saturating_sub(count)).max(first)),
        }
    }
}

/// The records that are to be printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Extent {
    first: Offset,
    /// Offset after the last.
    end: Offset,
    /// How many of them, at most. Count.
    most: u64,
}

impl TailArgs {
    /// What to print of a log of this extent. `since` is the offset that belongs to `--since`.
    ///
    /// # Errors
    /// If it does not hold the place to begin at.
    fn extent(&self, log: &End, since: Option<Offset>) -> Result<Extent, Failure> {
        let count = self.count.or(self.newest);
        let from = since.map(|offset| From::Offset(offset.max(log.first).0)).or(self.from);
        let first = from.unwrap_or(From::Newest(count.unwrap_or(NEWEST))).offset(log)?;
        let most = count.filter(|_| from.is_some()).unwrap_or(u64::MAX);
        let end = if self.follow { Offset(u64::MAX) } else { log.end };
        Ok(Extent { first, end, most })
    }

    fn filter(&self) -> Filter {
        let (producer, keys) = (self.producer.clone(), self.key.clone().map(Into::into));
        Filter { producer, keys, partition: None }
    }
}

pub(crate) async fn run(args: TailArgs, global: &Global) -> Result<(), Failure> {
    args.form.check()?;
    if args.output == Format::Json && !args.form.is_default() {
        return Err(Exit::Usage.because(
            "--length-prefixed and --key-separator say how bytes are printed: they do not go with `-o json`",
        ));
    }
    let deadline = global.deadline.get()?;
    let client = remote::connect(global).await?;
    let work = async {
        let since = match args.since {
            Some(since) => Some(since.offset(&client).await?),
            None => None,
        };
        // Not every reader may ask for that.
        let producer = match args.filter().one_producer().filter(|_| args.follow) {
            Some(name) => client.lookup(name).await.ok().flatten().map(|it| (it.id, it.next)),
            None => None,
        };
        let log = client.end().await?;
        let mut extent = args.extent(&log, since)?;
        if let (None, None, false) = (args.from, args.since, args.filter().takes_all()) {
            extent.first = newest_first(&args, deadline, &client, &log).await?;
        }
        let mut output = Output::new();
        let printed = print(&args, deadline, &client, (extent, log.end, producer), &mut output).await;
        // What came before that which ended it is printed, too.
        let flushed = output.flush().await;
        let count = printed?;
        flushed?;
        if let Some(name) = args.filter().one_producer()
            && count == 0
            && !args.follow
        {
            known(&client, name).await?;
        }
        Ok(())
    };
    waiting::during(&client, if args.follow { Told::Everybody } else { Told::Person }, work).await?;
    client.close().await;
    Ok(())
}

/// Where the newest records begin that the filter takes, as many as are wanted. The log is read from its end, in
/// stretches that grow: the brokers leave out what is not asked for.
async fn newest_first(
    args: &TailArgs,
    deadline: Duration,
    client: &Client,
    &End { mut first, end, .. }: &End,
) -> Result<Offset, Failure> {
    let count = usize::try_from(args.count.or(args.newest).unwrap_or(NEWEST)).unwrap_or(usize::MAX);
    let (mut begin, mut stretch, mut found) = (end, STRETCH, VecDeque::new());
    while begin > first && found.len() < count {
        let until = begin;
        begin = Offset(begin.0.saturating_sub(stretch)).max(first);
        let mut tail = client.tail_filtered(begin, args.filter()).await?;
        let mut earlier = VecDeque::new();
        loop {
            let record = match remote::within(deadline, tail.next_before(until)).await? {
                Ok(Some(record)) => record,
                Ok(None) => break,
                Err(error) => {
                    // The log begins later now.
                    first = error.trimmed_before().ok_or(error)?;
                    (tail, earlier) = (client.tail_filtered(first, args.filter()).await?, VecDeque::new());
                    continue;
                }
            };
            earlier.push_back(record.offset);
            if earlier.len() + found.len() > count {
                earlier.pop_front();
            }
        }
        earlier.append(&mut found);
        (found, stretch) = (earlier, stretch.saturating_mul(8));
    }
    Ok(found.front().copied().unwrap_or(end))
}

/// Prints records. For those that are there already, who does not follow waits until the deadline; for others, and who
/// follows, as long as it takes. How many there were.
///
/// `begun` is where the log ended at the start. `before` is the one producer that is read, with its next number then.
async fn print(
    args: &TailArgs,
    deadline: Duration,
    client: &Client,
    (Extent { first, end, most }, begun, before): (Extent, Offset, Option<(ProducerId, Sequence)>),
    output: &mut Output,
) -> Result<u64, Failure> {
    let mut count = 0;
    if first >= end || most == 0 {
        return Ok(count);
    }
    let reader = Reader::of_stdout();
    let mut writer = Writer::new(&args.form, args.output == Format::Raw);
    let filter = args.filter();
    let mut tail = client.tail_filtered(first, filter.clone()).await?;
    let mut seen = None;
    while count < most {
        let next = async {
            let mut next = pin!(tail.next_batch_before(end));
            if let Ok(batch) = timeout(HELD_BACK, &mut next).await {
                return Ok(batch);
            }
            output.flush().await?;
            tokio::select! {
                batch = next => Ok(batch),
                gone = reader.gone() => Err(gone),
            }
        };
        let batch = if args.follow { next.await? } else { remote::within(deadline, next).await?? };
        let batch = match batch {
            Ok(Some(batch)) => batch,
            Ok(None) => break,
            Err(error) => {
                let Some(left) = error.trimmed_before() else { return Err(error.into()) };
                let begins_anywhere =
                    count == 0 && left <= begun && !matches!(args.from, Some(From::Offset(_)));
                let next = seen.max(before.filter(|_| tail.position() >= begun));
                if !begins_anywhere && !goes_on_with(client, &filter, next, left).await? {
                    return Err(overtaken(&filter, tail.position(), left));
                }
                tail = client.tail_filtered(left, filter.clone()).await?;
                continue;
            }
        };
        seen = Some((batch.batch.producer(), batch.batch.end_sequence()));
        let wanted = |record: &TailRecord| record.is_taken_by(&filter);
        let records = batch.records().take_while(|record| record.offset < end).filter(wanted);
        for record in records.take(usize::try_from(most - count).unwrap_or(usize::MAX)) {
            count += 1;
            match args.output {
                Format::Text | Format::Raw => writer.write(&record.record, output.buffer()),
                Format::Json => output.push_json(&Printed::new(&record)),
            }
        }
        // At the end of what there is, nothing is held back; before it, pieces are large.
        if tail.position() >= tail.end() { output.flush().await? } else { output.settle().await? }
    }
    Ok(count)
}

/// Whether the one producer that a filter takes goes on with this id and number, from the offset `first` on.
async fn goes_on_with(
    client: &Client,
    filter: &Filter,
    next: Option<(ProducerId, Sequence)>,
    first: Offset,
) -> Result<bool, Failure> {
    let (Some(name), Some(next)) = (filter.one_producer(), next) else { return Ok(false) };
    if client.lookup(name).await.ok().flatten().is_some_and(|it| (it.id, it.next) == next) {
        return Ok(true);
    }
    let end = client.end().await?.end;
    let mut all = client.tail_filtered(first, Filter { keys: None, ..filter.clone() }).await?;
    let following = all.next_batch_before(end).await?;
    Ok(following
        .is_some_and(|it| (it.batch.producer(), it.batch.first_sequence().plus(it.skip.into())) == next))
}

/// The error of a reader that may have missed the records between two offsets.
fn overtaken(filter: &Filter, from: Offset, first: Offset) -> Failure {
    let whose = if filter.takes_all() {
        ""
    } else {
        ". They can be those of others: the brokers count records only for consumer groups"
    };
    Exit::Precondition.because(format!(
        "the records from offset {from} to {} were trimmed before they were read{whose}. `--from {first}` goes on \
         behind them",
        first.0 - 1
    ))
}

#[cfg(test)]
mod tests {
    use sequor_client::{
        Record,
        protocol::{Lineage, Revision, Sequence},
    };

    use super::*;

    #[test]
    fn from_is_a_place_in_the_log() {
        let log =
            End { first: Offset(10), end: Offset(50), revision: Revision(0), lineage: Lineage::default() };
        let offset = |text| from(text).unwrap().offset(&log).map(|offset| offset.0);
        assert_eq!(
            ["start", "end", "10", "42", "50", "-1", "-40", "-1000"].map(offset),
            [10, 50, 10, 42, 50, 49, 10, 10].map(Ok)
        );
        for (text, asked) in [("9", 9), ("51", 51)] {
            let refused = offset(text).unwrap_err().to_string();
            assert!(
                refused.contains(&format!("no offset {asked}: it holds 10 up to, not including, 50")),
                "{refused}"
            );
        }
        for wrong in ["", "-", "middle", "-x", "1.5", "--1"] {
            assert!(from(wrong).is_err(), "{wrong}");
        }
    }

    fn print(record: Record) -> String {
        let record = TailRecord { offset: Offset(7), producer: "p".into(), sequence: Sequence(3), record };
        serde_json::to_string(&Printed::new(&record)).unwrap()
    }

    #[test]
    fn json_says_what_is_text_and_what_is_not() {
        let text = Record::new("a\nb").with_key("").with_timestamp(5);
        let expected = r#"{"offset":7,"producer":"p","sequence":3,"timestamp":5,"key":"","value":"a\nb"}"#;
        assert_eq!(print(text), expected);

        let bytes = Record::new(vec![0xff, 0xfe]).with_key(vec![0x80]);
        assert_eq!(
            print(bytes),
            r#"{"offset":7,"producer":"p","sequence":3,"timestamp":0,"key":"gA==","key_encoding":"base64","value":"//4=","value_encoding":"base64"}"#
        );

        let tombstone = Record::tombstone("k");
        assert_eq!(
            print(tombstone),
            r#"{"offset":7,"producer":"p","sequence":3,"timestamp":0,"key":"k","value":null}"#
        );
    }
}
