//! `sequor kv`: keys and their values.
//!
//! | file | |
//! |---|---|
//! | `args.rs` | the command line |
//! | `mod.rs` | what each command does |
//! | `input.rs` | what is written on the command line, in a file or on standard input |
//! | `shown.rs` | how keys and changes are printed |
//! | `script.rs` | a transaction as a text |

mod args;
mod input;
mod script;
mod shown;

use std::{ffi::OsString, path::Path, time::Duration};

use bytes::Bytes;
use serde::Serialize;
use tokio::time::timeout;

use sequor_client::{
    Client, KeyValue, Keys, Kv, KvError, Query, Step, Swap, Transaction, Watch, Watched,
    protocol::{ProducerId, Revision, StepResult},
};

pub(crate) use self::args::KvArgs;
use self::args::{Format, KvCommand, Life, Lines, When};
use self::input::{SCRIPT_BYTES_MAX, bytes, input, name_of, value};
use self::script::Script;
use self::shown::{Event, Item, Outcome, line_of, line_of_change, short, told};
use sequor_cli_common::{global::{Global, Shape}, exit::{Context as _, Exit, Failure}, remote, terminal::{output::{Output, Reader}, table::{Table, Tone}, visible::visible, waiting::{self, Told, say}}};
use crate::records::pieces::{is_pipe, wall_clock_ms};

/// The keys that were chosen by a key or a prefix, else all.
fn chosen(key: Option<OsString>, prefix: Option<OsString>) -> Keys {
    match (key, prefix) {
        (Some(key), _) => Keys::One(bytes(key)),
        (None, Some(prefix)) => Keys::prefix(bytes(prefix)),
        (None, None) => Keys::all(),
    }
}

/// A command that has read all its input: nothing waits for a terminal while connections stand.
enum Work {
    Get(Bytes, When, Format),
    Range(Query, When, Shape),
    Count(Query, When),
    Swap(Write, Lines),
    Add(Bytes, i64, Lines),
    Delete(Keys, Lines),
    History(Bytes, Shape),
    Watch(Watch, Option<u64>, Lines),
    Compact(Revision),
    Retain(Option<Duration>),
    Transact(Script, Lines),
}

/// Something that gives one key a value.
enum Write {
    Put(Bytes, Bytes, Life),
    Create(Bytes, Bytes),
    Update(Bytes, Bytes, Revision),
    Cas(Bytes, Bytes, Bytes),
}

impl KvCommand {
    fn prepare(self) -> Result<Work, Failure> {
        Ok(match self {
            Self::Put { pair, life, output } => {
                Work::Swap(Write::Put(bytes(pair.key), value(pair.value)?, life), output.output)
            }
            Self::Create { pair, output } => {
                Work::Swap(Write::Create(bytes(pair.key), value(pair.value)?), output.output)
            }
            Self::Update { pair, revision, output } => Work::Swap(
                Write::Update(bytes(pair.key), value(pair.value)?, Revision(revision)),
                output.output,
            ),
            Self::Cas { key, expected, new, absent, output } => {
                let write = match (expected, new.or(absent)) {
                    (Some(expected), Some(new)) => Write::Cas(bytes(key), bytes(expected), value(new)?),
                    (_, new) => Write::Create(bytes(key), value(new.unwrap_or_default())?),
                };
                Work::Swap(write, output.output)
            }
            Self::Add { key, by, output } => Work::Add(bytes(key), by, output.output),
            Self::Get { key, when, output } => Work::Get(bytes(key), when, output),
            Self::Range { from, until, prefix, when, limit, descending, keys_only, count, output } => {
                let keys = match from {
                    Some(from) => {
                        let keys = Keys::Between { from: bytes(from), until: until.map(bytes) };
                        keys.common(&Keys::all()).unwrap_or(keys)
                    }
                    None => chosen(None, prefix),
                };
                let limit = limit.unwrap_or(0);
                let query = Query { limit, descending, values: !keys_only, count, ..Query::new(keys) };
                match count {
                    true => Work::Count(query.limit(1).keys_only(), when),
                    false => Work::Range(query, when, output),
                }
            }
            Self::Del { prefix: Some(prefix), yes: false, .. } if prefix.is_empty() => {
                return Err(Exit::Usage.because(
                    "nothing was deleted: the prefix is empty, and every key begins with that. Say --yes to delete all keys",
                ));
            }
            Self::Del { key, prefix, yes: _, output } => Work::Delete(chosen(key, prefix), output.output),
            Self::History { key, output } => Work::History(bytes(key), output),
            Self::Watch { key, prefix, from, snapshot, previous, count, output } => {
                let (keys, from) = (chosen(key, prefix), from.map(Revision));
                Work::Watch(Watch { keys, from, snapshot, previous, replays: false }, count, output)
            }
            Self::Compact { revision } => Work::Compact(Revision(revision)),
            Self::Retain { time } => Work::Retain(time),
            Self::Txn { file, output } => Work::Transact(read_script(file.as_deref())?, output),
        })
    }
}

/// The transaction in a file, or on standard input.
fn read_script(file: Option<&Path>) -> Result<Script, Failure> {
    let file = file.filter(|file| *file != Path::new("-"));
    let text = input(file, SCRIPT_BYTES_MAX)?;
    // JSON says itself where it ends. Half of `del --prefix user/7` would delete much more.
    let is_whole = text.ends_with(b"\n") || text.trim_ascii_start().starts_with(b"{");
    if !is_whole && !text.is_empty() && is_pipe(file) {
        return Err(Exit::Usage.because(
            "nothing was done: the last line of the transaction has no line feed, so its writer may have \
             died. End it with one",
        ));
    }
    let script = script::parse(&text, wall_clock_ms());
    let from = || format!("cannot read the transaction from {}", name_of(file));
    script.map_err(|wrong| Exit::Usage.because(wrong)).context(from)
}

pub(crate) async fn run(args: KvArgs, global: &Global) -> Result<(), Failure> {
    let work = args.command.prepare()?;
    let client = remote::connect(global).await?;
    let told = if matches!(work, Work::Watch(..)) { Told::Everybody } else { Told::Person };
    waiting::during(&client, told, carry_out(&client, work)).await?;
    client.close().await;
    Ok(())
}

async fn carry_out(client: &Client, work: Work) -> Result<(), Failure> {
    let writes = matches!(work, Work::Swap(..) | Work::Add(..) | Work::Delete(..) | Work::Transact(..));
    let kv = client.kv();
    let mut output = Output::new();
    let done = match work {
        Work::Get(key, when, format) => {
            let (kv, at) = when.of(&kv).await?;
            get(&kv, key, at, format, &mut output).await
        }
        Work::Range(query, when, shape) => {
            let (kv, at) = when.of(&kv).await?;
            range(&kv, Query { at, ..query }, shape, &mut output).await
        }
        Work::Count(query, when) => {
            let (kv, at) = when.of(&kv).await?;
            let count = kv.range(Query { at, ..query }).await?.selection.count.unwrap_or_default();
            output.line(&count.to_string());
            Ok(())
        }
        Work::Swap(write, lines) => swap(&kv, write, lines, &mut output).await,
        Work::Add(key, by, lines) => {
            let sum = kv.add(key, by).await?;
            match lines {
                Lines::Json => output.push_json(&Written::Added { sum }),
                Lines::Text => output.line(&sum.to_string()),
            }
            Ok(())
        }
        Work::Delete(keys, lines) => delete(&kv, keys, lines, &mut output).await,
        Work::History(key, shape) => history(&kv, key, shape, &mut output).await,
        Work::Watch(watch, count, lines) => follow(&kv, watch, count, lines, &mut output).await,
        Work::Compact(revision) => {
            let oldest = kv.compact(revision).await?;
            output.line(&format!("the oldest revision that can be read is {oldest}"));
            Ok(())
        }
        Work::Retain(time) => {
            if let Some(time) = time {
                kv.retain(time).await?;
            }
            let history = humantime::format_duration(kv.retention().await?);
            output.line(&format!("old revisions can be read for {history}"));
            Ok(())
        }
        Work::Transact(script, lines) => transact(&kv, script, lines, &mut output).await,
    };
    // What came before that which ended it is printed, too.
    let told = output.flush().await;
    match done {
        Ok(()) if writes => told.context(|| "the keys are written, but the answer is not".to_owned()),
        done => done.and(told),
    }
}

async fn get(
    kv: &Kv,
    key: Bytes,
    at: Option<Revision>,
    format: Format,
    output: &mut Output,
) -> Result<(), Failure> {
    let query = Query { at, ..Query::new(Keys::One(key.clone())) };
    let mut ranged = kv.range(query).await?;
    let Some(found) = ranged.selection.items.pop() else {
        return Err(Exit::Precondition.because(format!("there is no key {}", told(&key))));
    };
    match format {
        Format::Json => output.push_json(&Item::read_at(&found, Some(ranged.revision))),
        Format::Text | Format::Raw => {
            output.buffer().extend_from_slice(found.value.as_deref().unwrap_or_default());
            output.buffer().extend((format == Format::Text).then_some(b'\n'));
        }
    }
    Ok(())
}

async fn range(kv: &Kv, query: Query, shape: Shape, output: &mut Output) -> Result<(), Failure> {
    if shape == Shape::Table {
        list(&kv.all(query).await?.selection.items, None, shape, output);
        return Ok(());
    }
    let (mut next, mut newest) = (Some(query), None);
    while let Some(query) = next {
        let page = kv.range(query.clone()).await?;
        // The other pages are of the same revision as the first one.
        let newest = *newest.get_or_insert(page.revision);
        list(&page.selection.items, Some(newest), shape, output);
        output.settle().await?;
        next = query.following(&page);
    }
    Ok(())
}

async fn history(kv: &Kv, key: Bytes, shape: Shape, output: &mut Output) -> Result<(), Failure> {
    let mut items: Vec<KeyValue> = Vec::new();
    loop {
        let before = items.last().map(|item| item.modified);
        let page = kv.history(key.clone(), before, 0).await?.selection;
        items.extend(page.items);
        if page.rest.is_none() {
            list(&items, None, shape, output);
            return Ok(());
        }
    }
}

fn list(items: &[KeyValue], newest: Option<Revision>, shape: Shape, output: &mut Output) {
    if shape == Shape::Json {
        return items.iter().for_each(|item| output.push_json(&Item::read_at(item, newest)));
    }
    let mut table = Table::new(["key", "modified", "version", "value"]);
    for item in items {
        let gone = (item.version == 0).then_some("deleted");
        let value = item.value.as_ref().map_or(gone.unwrap_or_default().to_owned(), told);
        let tone = if gone.is_some() { Tone::Faint } else { Tone::Plain };
        table.row(tone, [told(&item.key), item.modified.to_string(), item.version.to_string(), value]);
    }
    output.buffer().extend_from_slice(table.text(1..3).as_bytes());
}

/// What came of a write, as JSON.
#[derive(Debug, Serialize)]
#[serde(untagged)]
enum Written<'a> {
    Done { done: bool, revision: u64 },
    Unmet { done: bool, found: Option<Item<'a>> },
    Added { sum: u64 },
    Deleted { deleted: u64, revision: u64 },
}

async fn swap(kv: &Kv, write: Write, lines: Lines, output: &mut Output) -> Result<(), Failure> {
    let swap = match write {
        Write::Put(key, value, Life { ttl: Some(ttl), .. }) => {
            kv.put_for(key, value, ttl).await.map(|revision| Swap::Done { revision })
        }
        Write::Put(key, value, Life { lease, .. }) => {
            let put = Step::put(key, value);
            let put = lease.map_or(put.clone(), |lease| put.with_lease(ProducerId(lease)));
            let done = kv.transact(Transaction::new().then(put)).await;
            done.map(|done| Swap::Done { revision: done.revision })
        }
        Write::Create(key, value) => kv.create(key, value).await,
        Write::Update(key, value, revision) => kv.update(key, value, revision).await,
        Write::Cas(key, expected, value) => kv.cas(key, Some(expected), value).await,
    };
    if let (Lines::Json, Err(KvError::NoSuchKey { .. })) = (lines, &swap) {
        output.push_json(&Written::Unmet { done: false, found: None });
    }
    let swap = swap.map_err(|error| match &error {
        KvError::Write(write) if write.outcome().is_unknown() => {
            Failure::from(error).context("read the key to see whether it was written")
        }
        _ => error.into(),
    });
    match swap? {
        Swap::Done { revision } => {
            match lines {
                Lines::Json => output.push_json(&Written::Done { done: true, revision: revision.0 }),
                Lines::Text => output.line(&format!("revision {revision}")),
            }
            Ok(())
        }
        Swap::Unmet { found } => {
            if lines == Lines::Json {
                output.push_json(&Written::Unmet { done: false, found: found.as_ref().map(Item::new) });
            }
            let found = line_of(found.as_ref(), "the key is not there");
            Err(Exit::Precondition.because(format!("nothing was written: {found}")))
        }
    }
}

async fn delete(kv: &Kv, keys: Keys, lines: Lines, output: &mut Output) -> Result<(), Failure> {
    let done = kv.transact(Transaction::new().then(Step::delete(keys))).await?;
    let deleted = match done.results.first() {
        Some(StepResult::Deleted { count, .. }) => *count,
        _ => 0,
    };
    match lines {
        Lines::Json => output.push_json(&Written::Deleted { deleted, revision: done.revision.0 }),
        Lines::Text => output.line(&format!("deleted {deleted}")),
    }
    Ok(())
}

async fn transact(
    kv: &Kv,
    Script { transaction, conditions }: Script,
    lines: Lines,
    output: &mut Output,
) -> Result<(), Failure> {
    let done = kv.transact(transaction).await?;
    let outcome = Outcome::new(&done);
    match lines {
        Lines::Json => output.push_json(&outcome),
        Lines::Text => output.buffer().extend_from_slice(outcome.to_string().as_bytes()),
    }
    match &done.unmet {
        None => Ok(()),
        Some(unmet) => {
            let condition = conditions.get(unmet.compare as usize).cloned().unwrap_or_default();
            let nothing = match condition.starts_with("end ") {
                true => format!("the log ends at {}", done.end),
                false if done.duplicate => {
                    "the answer was lost, and the brokers know no value of that time".to_owned()
                }
                false => "there is no such key".to_owned(),
            };
            let (found, condition) = (line_of(unmet.found.as_ref(), &nothing), short(&visible(&condition)));
            Err(Exit::Precondition
                .because(format!("condition {} (`{condition}`) does not hold: {found}", unmet.compare + 1)))
        }
    }
}

async fn follow(
    kv: &Kv,
    watch: Watch,
    count: Option<u64>,
    lines: Lines,
    output: &mut Output,
) -> Result<(), Failure> {
    let is_snapshot = watch.snapshot;
    if let Some(from) = watch.from {
        let newest = kv.range(Query::new(watch.keys.clone()).limit(1).keys_only()).await?.revision;
        if newest.plus(1) < from {
            say(&format!("waiting for revision {from}: the newest one is {newest}"));
        }
    }
    if let Keys::One(key) = &watch.keys
        && key.ends_with(b"/")
    {
        say(&format!("this watches one key; `--prefix {0}` watches all that begin with {0}", told(key)));
    }
    let mut watcher = kv.watch(watch).await?;
    let reader = Reader::of_stdout();
    let (mut left, mut begun) = (count.unwrap_or(u64::MAX), false);
    while left > 0 {
        let event = match timeout(Duration::ZERO, watcher.next()).await {
            Ok(event) => event?,
            Err(_) => {
                output.flush().await?;
                tokio::select! {
                    event = watcher.next() => event?,
                    gone = reader.gone() => return Err(gone),
                }
            }
        };
        left -= u64::from(matches!(event, Watched::Changed(_)));
        match (lines, &event) {
            (Lines::Json, _) => output.push_json(&Event::new(&event)),
            (Lines::Text, Watched::Changed(changed)) => output.line(&line_of_change(changed)),
            // That a snapshot begins which was asked for says itself.
            (Lines::Text, Watched::Begin) if begun || !is_snapshot => output.line("begin"),
            (Lines::Text, Watched::Begin | Watched::Until(_)) => {}
        }
        begun = true;
        output.settle().await?;
    }
    Ok(())
}
