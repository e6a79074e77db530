//! `sequor kv`: commands for the key-value view.
//!
//! | file | contents |
//! |---|---|
//! | `args.rs` | the command line |
//! | `mod.rs` | the implementation of each command |
//! | `input.rs` | reads values from arguments, files and stdin |
//! | `output_format.rs` | formats keys, watch events and transaction results |
//! | `txn_script.rs` | parses the text and JSON forms of a transaction |

mod args;
mod input;
mod output_format;
mod txn_script;

use std::{path::Path, time::Duration};

use bytes::Bytes;
use bytesize::ByteSize;
use sequor_cli_common::{
    connection,
    exit_codes::{CliError, CliExitCode, ErrorContext as _},
    global_flags::{GlobalArgs, OutputFormat},
    terminal::{
        buffered_stdout::{BufferedStdout, StdoutCloseWatcher},
        cluster_wait_notice::{self, WaitNoticeDelay, print_wait_notice},
        sanitize::sanitize,
        table::{RowStyle, Table},
    },
};
use sequor_client::{
    CasResult, Client, Compare, KeyRange, KeyValue, Kv, KvError, Op, RangeQuery, Transaction, WatchEvent,
    WatchQuery,
    protocol::{LeaseId, OpResult, Revision},
};
use serde::Serialize;
use tokio::time::timeout;

pub(crate) use self::args::KvArgs;
use self::{
    args::{ExpiryArgs, KvCommand, LineFormat, ReadArgs, ValueFormat},
    input::{SCRIPT_BYTES_MAX, arg_to_bytes, input_display_name, read_arg_or_stdin, read_file_or_stdin},
    output_format::{
        KeyValueJson, TxnResultJson, WatchEventJson, describe_current_value, format_change,
        to_printable_text, truncate_for_message,
    },
    txn_script::TxnScript,
};
use crate::records::input_reader::is_pipe;

/// A command whose input has been read completely, so that it never waits for stdin while it is connected.
enum PreparedCommand {
    Get(Bytes, ReadArgs, ValueFormat),
    GetPrefix(RangeQuery, ReadArgs, ValueFormat),
    Range(RangeQuery, ReadArgs, OutputFormat),
    Count(RangeQuery, ReadArgs),
    Write(KeyWrite, LineFormat),
    Add(Bytes, i64, LineFormat),
    Delete(KeyRange, LineFormat),
    History(Bytes, OutputFormat),
    Watch(WatchQuery, Option<u64>, LineFormat),
    Compact(Revision),
    Retain(Option<Duration>, Option<ByteSize>),
    Txn(TxnScript, LineFormat),
}

/// A write to a single key.
enum KeyWrite {
    Put(Bytes, Bytes, ExpiryArgs),
    Create(Bytes, Bytes),
    Update(Bytes, Bytes, Revision),
    Cas(Bytes, Bytes, Bytes),
}

impl KvCommand {
    fn prepare(self) -> Result<PreparedCommand, CliError> {
        Ok(match self {
            Self::Put { pair, life, output } => PreparedCommand::Write(
                KeyWrite::Put(arg_to_bytes(pair.key), read_arg_or_stdin(pair.value)?, life),
                output.output,
            ),
            Self::Create { pair, output } => PreparedCommand::Write(
                KeyWrite::Create(arg_to_bytes(pair.key), read_arg_or_stdin(pair.value)?),
                output.output,
            ),
            Self::Update { pair, revision, output } => PreparedCommand::Write(
                KeyWrite::Update(arg_to_bytes(pair.key), read_arg_or_stdin(pair.value)?, Revision(revision)),
                output.output,
            ),
            Self::Cas { key, expected, new, absent, output } => {
                let write = match (expected, new.or(absent)) {
                    (Some(expected), Some(new)) => {
                        KeyWrite::Cas(arg_to_bytes(key), arg_to_bytes(expected), read_arg_or_stdin(new)?)
                    }
                    (_, new) => {
                        KeyWrite::Create(arg_to_bytes(key), read_arg_or_stdin(new.unwrap_or_default())?)
                    }
                };
                PreparedCommand::Write(write, output.output)
            }
            Self::Add { key, by, output } => PreparedCommand::Add(arg_to_bytes(key), by, output.output),
            Self::Get { keys, keys_only, when: read_at, output } => match keys.into_key_range()? {
                KeyRange::One(key) => PreparedCommand::Get(key, read_at, output),
                _ if output == ValueFormat::Raw => {
                    return Err(CliExitCode::Usage
                        .with_message("`-o raw` prints one value, and cannot be combined with --prefix"));
                }
                keys => PreparedCommand::GetPrefix(
                    RangeQuery { values: !keys_only, ..RangeQuery::new(keys) },
                    read_at,
                    output,
                ),
            },
            Self::Range {
                from,
                until,
                prefix,
                when: read_at,
                limit,
                descending,
                keys_only,
                count,
                output,
            } => {
                let keys = match (from, until) {
                    (Some(from), Some(until)) => KeyRange::between(arg_to_bytes(from), arg_to_bytes(until)),
                    (Some(from), None) => KeyRange::starting_at(arg_to_bytes(from)),
                    (None, _) => {
                        prefix.map_or_else(KeyRange::all, |prefix| KeyRange::prefix(arg_to_bytes(prefix)))
                    }
                };

                let limit = limit.unwrap_or(0);
                let query =
                    RangeQuery { limit, descending, values: !keys_only, count, ..RangeQuery::new(keys) };
                if count {
                    PreparedCommand::Count(query.limit(1).keys_only(), read_at)
                } else {
                    PreparedCommand::Range(query, read_at, output)
                }
            }
            Self::Del { keys, yes, output } => {
                let keys = keys.into_key_range()?;
                if !yes && keys == KeyRange::all() {
                    return Err(CliExitCode::Usage.with_message(
                        "nothing was deleted: an empty prefix matches every key. Pass --yes to delete all keys",
                    ));
                }
                PreparedCommand::Delete(keys, output.output)
            }
            Self::History { key, output } => PreparedCommand::History(arg_to_bytes(key), output),
            Self::Watch { keys, from, snapshot, previous, count, output } => {
                let keys = keys.into_key_range()?;
                let from = from.map(Revision);
                PreparedCommand::Watch(
                    WatchQuery { keys, from, snapshot, previous, replay_from_log: false },
                    count,
                    output,
                )
            }
            Self::Compact { revision } => PreparedCommand::Compact(Revision(revision)),
            Self::Retain { time, size } => PreparedCommand::Retain(time, size),
            Self::Txn { file, output } => PreparedCommand::Txn(read_script(file.as_deref())?, output),
        })
    }
}

/// Reads and parses a transaction from a file or stdin.
fn read_script(file: Option<&Path>) -> Result<TxnScript, CliError> {
    let file = file.filter(|file| *file != Path::new("-"));
    let text = read_file_or_stdin(file, SCRIPT_BYTES_MAX)?;
    // Reject piped input whose last line has no newline, because it may be truncated. Truncated JSON fails to parse
    // anyway, but a truncated `del --prefix user/7` would delete far more than intended.
    let is_complete = text.ends_with(b"\n") || text.trim_ascii_start().starts_with(b"{");
    if !is_complete && !text.is_empty() && is_pipe(file) {
        return Err(CliExitCode::Usage.with_message(
            "the transaction was not sent: the last line of the transaction has no newline, so its writer may \
             have died. End the line with a newline",
        ));
    }

    let script = txn_script::parse(&text);
    let from = || format!("cannot read the transaction from {}", input_display_name(file));
    script.map_err(|error| CliExitCode::Usage.with_message(error)).context(from)
}

pub(crate) async fn run(args: KvArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let command = args.command.prepare()?;
    let client = connection::connect(global).await?;
    let notice_mode = if matches!(command, PreparedCommand::Watch(..)) {
        WaitNoticeDelay::Always
    } else {
        WaitNoticeDelay::Interactive
    };
    cluster_wait_notice::with_outage_notices(&client, notice_mode, execute(&client, command)).await?;
    client.close_without_flush().await;
    Ok(())
}

async fn execute(client: &Client, command: PreparedCommand) -> Result<(), CliError> {
    let writes = matches!(
        command,
        PreparedCommand::Write(..)
            | PreparedCommand::Add(..)
            | PreparedCommand::Delete(..)
            | PreparedCommand::Txn(..)
    );

    let kv = client.kv();
    let mut output = BufferedStdout::new();
    let done = match command {
        PreparedCommand::Get(key, read_at, format) => {
            let (kv, at) = read_at.reader_and_revision(&kv).await?;
            print_key(&kv, key, at, format, &mut output).await
        }
        PreparedCommand::GetPrefix(query, read_at, format) => {
            let (kv, at) = read_at.reader_and_revision(&kv).await?;
            print_keys_with_prefix(&kv, RangeQuery { at, ..query }, format, &mut output).await
        }
        PreparedCommand::Range(query, read_at, output_format) => {
            let (kv, at) = read_at.reader_and_revision(&kv).await?;
            print_range(&kv, RangeQuery { at, ..query }, output_format, &mut output).await
        }
        PreparedCommand::Count(query, read_at) => {
            let (kv, at) = read_at.reader_and_revision(&kv).await?;
            let count = kv.range(RangeQuery { at, ..query }).await?.page.count.unwrap_or_default();
            output.push_line(&count.to_string());
            Ok(())
        }
        PreparedCommand::Write(write, line_format) => write_key(&kv, write, line_format, &mut output).await,
        PreparedCommand::Add(key, by, line_format) => {
            let sum = kv.add(key, by).await?;
            match line_format {
                LineFormat::Json => output.push_json(&WriteResultJson::Added { sum }),
                LineFormat::Text => output.push_line(&sum.to_string()),
            }
            Ok(())
        }
        PreparedCommand::Delete(keys, line_format) => delete(&kv, keys, line_format, &mut output).await,
        PreparedCommand::History(key, output_format) => {
            print_key_history(&kv, key, output_format, &mut output).await
        }
        PreparedCommand::Watch(watch, count, line_format) => {
            watch_keys(&kv, watch, count, line_format, &mut output).await
        }
        PreparedCommand::Compact(revision) => {
            let oldest = kv.compact(revision).await?;
            output.push_line(&format!("the oldest revision that can be read is {oldest}"));
            Ok(())
        }
        PreparedCommand::Retain(time, size) => {
            if let Some(time) = time {
                kv.set_retention(time).await?;
            }
            if let Some(size) = size {
                kv.set_retention_bytes(size.as_u64()).await?;
            }
            let size = ByteSize(kv.retention_bytes().await?);
            let history = humantime::format_duration(kv.retention().await?);
            output.push_line(&format!("old revisions can be read for {history}, up to a history of {size}"));
            Ok(())
        }
        PreparedCommand::Txn(script, line_format) => {
            run_txn_script(&kv, script, line_format, &mut output).await
        }
    };

    // Also print the output that was produced before an error.
    let flushed = output.flush().await;
    match done {
        Ok(()) if writes => {
            flushed.context(|| "the keys were written, but the result could not be printed".to_owned())
        }
        done => done.and(flushed),
    }
}

async fn print_key(
    kv: &Kv,
    key: Bytes,
    at: Option<Revision>,
    format: ValueFormat,
    output: &mut BufferedStdout,
) -> Result<(), CliError> {
    let query = RangeQuery { at, ..RangeQuery::new(KeyRange::One(key.clone())) };
    let mut response = kv.range(query).await?;
    let Some(found) = response.page.items.pop() else {
        return Err(
            CliExitCode::Precondition.with_message(format!("there is no key {}", to_printable_text(&key)))
        );
    };

    match format {
        ValueFormat::Json => {
            output.push_json(&KeyValueJson::with_store_revision(&found, Some(response.revision)));
        }
        ValueFormat::Text | ValueFormat::Raw => {
            output.buffer().extend_from_slice(found.value.as_deref().unwrap_or_default());
            output.buffer().extend((format == ValueFormat::Text).then_some(b'\n'));
        }
    }
    Ok(())
}

/// Prints each key and its value on separate lines, as `etcdctl get --prefix` does.
async fn print_keys_with_prefix(
    kv: &Kv,
    query: RangeQuery,
    format: ValueFormat,
    output: &mut BufferedStdout,
) -> Result<(), CliError> {
    if format == ValueFormat::Json {
        return print_range(kv, query, OutputFormat::Json, output).await;
    }

    for item in kv.all(query).await?.page.items {
        for line in [item.key].into_iter().chain(item.value) {
            output.buffer().extend_from_slice(&line);
            output.buffer().push(b'\n');
        }
        output.flush_if_full().await?;
    }
    Ok(())
}

async fn print_range(
    kv: &Kv,
    query: RangeQuery,
    output_format: OutputFormat,
    output: &mut BufferedStdout,
) -> Result<(), CliError> {
    if output_format == OutputFormat::Table {
        print_key_values(&kv.all(query).await?.page.items, None, output_format, output);
        return Ok(());
    }

    let mut next = Some(query);
    let mut newest = None;
    while let Some(query) = next {
        let page = kv.range(query.clone()).await?;
        // All pages are read at the revision of the first one.
        let newest = *newest.get_or_insert(page.revision);
        print_key_values(&page.page.items, Some(newest), output_format, output);
        output.flush_if_full().await?;
        next = query.next_page(&page);
    }
    Ok(())
}

async fn print_key_history(
    kv: &Kv,
    key: Bytes,
    output_format: OutputFormat,
    output: &mut BufferedStdout,
) -> Result<(), CliError> {
    let mut items: Vec<KeyValue> = Vec::new();
    loop {
        let before = items.last().map(|item| item.modified);
        let page = kv.history(key.clone(), before, 0).await?.page;
        items.extend(page.items);
        if page.rest.is_none() {
            print_key_values(&items, None, output_format, output);
            return Ok(());
        }
    }
}

fn print_key_values(
    items: &[KeyValue],
    newest: Option<Revision>,
    output_format: OutputFormat,
    output: &mut BufferedStdout,
) {
    if output_format == OutputFormat::Json {
        return items
            .iter()
            .for_each(|item| output.push_json(&KeyValueJson::with_store_revision(item, newest)));
    }

    let mut table = Table::new(["key", "modified", "version", "value"]);
    for item in items {
        let gone = (item.version == 0).then_some("deleted");
        let value = item.value.as_ref().map_or(gone.unwrap_or_default().to_owned(), to_printable_text);
        let style = if gone.is_some() { RowStyle::Faint } else { RowStyle::Plain };
        table.add_row(
            style,
            [to_printable_text(&item.key), item.modified.to_string(), item.version.to_string(), value],
        );
    }
    output.buffer().extend_from_slice(table.render_text(1..3).as_bytes());
}

/// The JSON output for the result of a write.
#[derive(Debug, Serialize)]
#[serde(untagged)]
enum WriteResultJson<'a> {
    Succeeded { succeeded: bool, revision: u64 },
    CompareFailed { succeeded: bool, found: Option<KeyValueJson<'a>> },
    Added { sum: u64 },
    Deleted { deleted: u64, revision: u64 },
}

async fn write_key(
    kv: &Kv,
    write: KeyWrite,
    line_format: LineFormat,
    output: &mut BufferedStdout,
) -> Result<(), CliError> {
    let swap = match write {
        KeyWrite::Put(key, value, ExpiryArgs { ttl: Some(ttl), .. }) => {
            kv.put_with_ttl(key, value, ttl).await.map(|revision| CasResult::Written { revision })
        }
        KeyWrite::Put(key, value, ExpiryArgs { lease, .. }) => {
            let put = Op::put(key, value);
            let put = lease.map_or(put.clone(), |lease| put.with_lease(LeaseId(lease)));
            let done = kv.transact(Transaction::new().then(put)).await;
            done.map(|done| CasResult::Written { revision: done.revision })
        }
        KeyWrite::Create(key, value) => kv.create(key, value).await,
        KeyWrite::Update(key, value, revision) => kv.update(key, value, revision).await,
        KeyWrite::Cas(key, expected, value) => kv.cas(key, Some(expected), value).await,
    };
    if let (LineFormat::Json, Err(KvError::NoSuchKey { .. })) = (line_format, &swap) {
        output.push_json(&WriteResultJson::CompareFailed { succeeded: false, found: None });
    }

    let swap = swap.map_err(|error| match &error {
        KvError::Write(write) if write.outcome().is_unknown() => CliError::from(error)
            .context("the write may have been applied: read the key to see whether it was written"),
        _ => error.into(),
    });

    match swap? {
        CasResult::Written { revision } => {
            match line_format {
                LineFormat::Json => {
                    output.push_json(&WriteResultJson::Succeeded { succeeded: true, revision: revision.0 });
                }
                LineFormat::Text => output.push_line(&format!("revision {revision}")),
            }
            Ok(())
        }
        CasResult::Conflict { current: found } => {
            if line_format == LineFormat::Json {
                output.push_json(&WriteResultJson::CompareFailed {
                    succeeded: false,
                    found: found.as_ref().map(KeyValueJson::new),
                });
            }
            let found = describe_current_value(found.as_ref(), "the key does not exist");
            Err(CliExitCode::Precondition.with_message(format!("nothing was written: {found}")))
        }
    }
}

async fn delete(
    kv: &Kv,
    keys: KeyRange,
    line_format: LineFormat,
    output: &mut BufferedStdout,
) -> Result<(), CliError> {
    let done = kv.transact(Transaction::new().then(Op::delete(keys))).await?;
    let deleted = match done.results.first() {
        Some(OpResult::Deleted { count, .. }) => *count,
        _ => 0,
    };
    match line_format {
        LineFormat::Json => {
            output.push_json(&WriteResultJson::Deleted { deleted, revision: done.revision.0 });
        }
        LineFormat::Text => output.push_line(&format!("deleted {deleted}")),
    }
    Ok(())
}

async fn run_txn_script(
    kv: &Kv,
    TxnScript { transaction, condition_texts }: TxnScript,
    line_format: LineFormat,
    output: &mut BufferedStdout,
) -> Result<(), CliError> {
    let compares = transaction.compares().to_vec();
    let done = kv.transact(transaction).await?;
    let outcome = TxnResultJson::new(&done);
    match line_format {
        LineFormat::Json => output.push_json(&outcome),
        LineFormat::Text => output.buffer().extend_from_slice(outcome.to_string().as_bytes()),
    }

    match &done.failed_compare {
        None => Ok(()),
        Some(failed_compare) => {
            let condition = condition_texts.get(failed_compare.compare as usize).cloned().unwrap_or_default();
            let fallback = match compares.get(failed_compare.compare as usize) {
                Some(Compare::End(..)) => format!("the end offset of the log is {}", done.end),
                Some(Compare::TopicEnd(topic, ..) | Compare::TopicUnchanged { topic, .. }) => {
                    match kv.client().bounds(Some(topic)).await {
                        Ok(sequor_client::LogBounds { end, topic_id: Some(id), .. }) => {
                            format!("the end offset of the topic is now {end}, and its id is {id}")
                        }
                        Ok(_) => "the topic does not exist".to_owned(),
                        Err(_) => "the topic has another end offset or id".to_owned(),
                    }
                }
                _ if done.duplicate => {
                    "the response was lost, and the brokers no longer have the compared value".to_owned()
                }
                _ => "there is no such key".to_owned(),
            };

            let found = describe_current_value(failed_compare.found.as_ref(), &fallback);
            let condition = truncate_for_message(&sanitize(&condition));
            Err(CliExitCode::Precondition.with_message(format!(
                "condition {} (`{condition}`) does not hold: {found}",
                failed_compare.compare + 1
            )))
        }
    }
}

async fn watch_keys(
    kv: &Kv,
    watch: WatchQuery,
    count: Option<u64>,
    line_format: LineFormat,
    output: &mut BufferedStdout,
) -> Result<(), CliError> {
    let is_snapshot = watch.snapshot;
    if let Some(from) = watch.from {
        let newest = kv.range(RangeQuery::new(watch.keys.clone()).limit(1).keys_only()).await?.revision;
        if newest.plus(1) < from {
            print_wait_notice(&format!("waiting for revision {from}: the current revision is {newest}"));
        }
    }

    if let KeyRange::One(key) = &watch.keys
        && key.ends_with(b"/")
    {
        print_wait_notice(&format!(
            "watching a single key; use `--prefix {0}` to watch all keys that start with {0}",
            to_printable_text(key)
        ));
    }

    let mut watcher = kv.watch(watch).await?;
    let reader = StdoutCloseWatcher::start();
    let mut left = count.unwrap_or(u64::MAX);
    // A snapshot that restarts repeats its keys, which must count only once.
    let mut left_before_snapshot = None;
    let mut has_started = false;
    while left > 0 {
        let event = match timeout(Duration::ZERO, watcher.recv()).await {
            Ok(event) => event?,
            Err(_) => {
                output.flush().await?;
                tokio::select! {
                    event = watcher.recv() => event?,
                    gone = reader.closed() => return Err(gone),
                }
            }
        };
        match event {
            WatchEvent::Reset => left = *left_before_snapshot.get_or_insert(left),
            WatchEvent::Changed(_) => left -= 1,
            WatchEvent::Progress(_) => left_before_snapshot = None,
        }

        match (line_format, &event) {
            (LineFormat::Json, _) => output.push_json(&WatchEventJson::new(&event)),
            (LineFormat::Text, WatchEvent::Changed(changed)) => output.push_line(&format_change(changed)),
            // Do not announce the initial snapshot if the user requested it.
            (LineFormat::Text, WatchEvent::Reset) if has_started || !is_snapshot => output.push_line("begin"),
            (LineFormat::Text, WatchEvent::Reset | WatchEvent::Progress(_)) => {}
        }

        has_started = true;
        output.flush_if_full().await?;
    }
    Ok(())
}
