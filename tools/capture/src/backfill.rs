//! Backfills the rows that an outbox table contained before the capture had it. These rows come before the outbox's
//! new rows in the log, each exactly once.
//!
//! A PostgreSQL snapshot ends with its connection, so a backfill from a snapshot could not resume after a crash.
//! Instead the rows go through the replication slot: one transaction writes each row of the table into the WAL as a
//! logical message. The replication stream is then read twice.
//!
//! ```text
//!   slot created                                the copy
//!          │   insert 4    insert 5                │ 1 2 3 4 5 │   insert 6
//!   first pass:   noted       noted                  1 2 3                       nothing is confirmed
//!   second pass:    4           5                                     6
//! ```
//!
//! An inserted row is matched to its copy by its primary key, or by all its values if the table has none.

use std::{collections::HashMap, time::Duration};

use sequor_capture_state::{BackfillProgress, CdcSchema, CdcTable, LastCapturedTransaction};
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode, wrap_action_error},
    process_lifecycle::print_progress,
    slow_operation_notice::with_wait_notices,
    terminal::humanize::format_count_with_noun,
};
use tokio::time::sleep;
use xxhash_rust::xxh3::Xxh3;

use super::{
    StopReason,
    catalog::{Catalog, is_visible_in_snapshot},
    column_exclusion::mark_excluded_columns,
    connection::{Connection, into_column_array},
    database_log_divergence::new_gap,
    database_setup::{CaptureConfig, ensure_issues_auto_fixable, quote_identifier},
    log_writer::CaptureWriter,
    pgoutput::{ColumnValue, RowChange, StreamMessage, read_row},
    record_mapping::hex,
    replication_reader::{BACKFILL_PREFIX, ReplicationReader, with_wal_position_headers},
    table_schema::current_schema,
    text_encoding::convert_values_to_utf8,
};

/// Begins the backfill of the outboxes that wait for one, unless its rows would interrupt a transaction in the log.
pub(super) async fn begin_pending_backfill(
    sql: &mut Connection,
    config: &CaptureConfig,
    writer: &mut CaptureWriter<'_>,
) -> Result<(), CliError> {
    let since = writer.wal_position_mut().end;
    let waiting = writer.capture.waiting_outboxes.clone();
    if writer.capture.backfill == BackfillProgress::Done
        && !waiting.is_empty()
        && !writer.wal_position_mut().is_transaction_open
    {
        for id in &waiting {
            if let Some(table) = writer.tables_by_oid().get(id) {
                writer.buffer_table_state(CdcTable { since, ..table.clone() }).await?;
            }
        }
        let capture = &mut writer.capture;
        capture.backfill = BackfillProgress::Pending;
        capture.backfilled_outboxes = waiting;
        capture.waiting_outboxes = Vec::new();
    }

    if writer.capture.backfill == BackfillProgress::Pending {
        writer.capture.backfill = if config.backfills_outbox {
            copy_outbox_rows_to_wal(sql, config, writer).await?
        } else {
            BackfillProgress::Done
        };
        writer.flush().await?;
    }
    Ok(())
}

/// Writes all rows of the outboxes into the WAL: the schema of each table as JSON, then its rows in the format of the
/// stream and in the database's encoding.
async fn copy_outbox_rows_to_wal(
    sql: &mut Connection,
    config: &CaptureConfig,
    writer: &CaptureWriter<'_>,
) -> Result<BackfillProgress, CliError> {
    let ids = &writer.capture.backfilled_outboxes;
    // First wait until all older transactions have ended. One that waits for a synchronous standby can commit before
    // the slot is created and still be invisible to a new snapshot, so its rows would be in neither the stream nor the
    // copy.
    let [newest] = sql.query_one("SELECT pg_current_xact_id()").await?;
    let have_ended = format!("SELECT pg_snapshot_xmin(pg_current_snapshot()) >= '{newest}'");
    let wait = async {
        while sql.query_one(&have_ended).await? != ["t"] {
            sleep(Duration::from_millis(50)).await;
        }
        Ok::<_, CliError>(())
    };
    with_wait_notices("all open transactions to finish, to read the existing outbox rows", wait).await?;

    let catalog = Catalog::read(sql, config, ids).await?;
    let tables: Vec<_> = ids.iter().filter_map(|id| catalog.table(*id)).collect();
    ensure_issues_auto_fixable(&config.missing_backfill_privileges(&catalog, &tables))?;
    if tables.is_empty() {
        return Ok(BackfillProgress::Done);
    }

    // Lock the tables before taking the snapshot, because a table that is rewritten later would appear empty in the
    // snapshot. The lock only blocks ALTER.
    let all: Vec<_> = tables.iter().map(|table| &*table.quoted).collect();
    let begin =
        format!("BEGIN ISOLATION LEVEL REPEATABLE READ; LOCK {} IN ACCESS SHARE MODE", all.join(", "));
    with_wait_notices("a lock on the outbox, to read its existing rows", sql.query_without_timeout(&begin))
        .await?;

    let catalog = Catalog::read(sql, config, ids).await?;
    let emit = |bytes: &str| format!("pg_logical_emit_message(true, '{BACKFILL_PREFIX}', {bytes})");
    let mut copy = String::new();
    for (now, stored) in ids.iter().filter_map(|id| catalog.table(*id).zip(writer.tables_by_oid().get(id))) {
        let table = current_schema(&catalog, now, &stored.schema, &writer.capture);
        let all = || table.columns.iter().map(|column| (quote_identifier(&column.name), column.is_key));
        // SQL `format` produces the same text as the replication stream. For some types, a cast to text does not.
        let texts: Vec<_> = all()
            .map(|(it, _)| format!("CASE WHEN num_nulls({it}) = 0 THEN format('%s', {it}) END"))
            .collect();
        let keys: Vec<_> = all().filter(|(_, is_key)| *is_key).map(|(it, _)| it).collect();
        let order = if keys.is_empty() { String::new() } else { format!("ORDER BY {}", keys.join(", ")) };
        let json = serde_json::to_vec(&table).expect("a schema is serializable");
        let header = emit(&format!("'\\x{}'::bytea", hex(&json)));
        let row = emit(&format!(
            "'N'::bytea || int2send({}::int2) || (SELECT coalesce(string_agg(coalesce('t'::bytea || \
             int4send(octet_length(sequor_text)) || convert_to(sequor_text, getdatabaseencoding()), 'n'), '' \
             ORDER BY sequor_number), '') \
             FROM unnest(ARRAY[{}]::text[]) WITH ORDINALITY c (sequor_text, sequor_number))",
            texts.len(),
            texts.join(", ")
        ));
        copy +=
            &format!("SELECT {header}; SELECT count({row}) FROM (SELECT * FROM {} {order}) t;", now.quoted);
    }

    copy += "SELECT pg_current_xact_id(), pg_current_snapshot(); COMMIT; SELECT pg_current_wal_flush_lsn() - '0/0'";
    let mut results = with_wait_notices("the existing outbox rows", sql.query_without_timeout(&copy)).await?;
    let [until] = into_column_array(results.pop().unwrap_or_default())?;
    let [xid, snapshot] = into_column_array(results.pop().unwrap_or_default())?;
    if results.iter().skip(1).step_by(2).all(|rows| *rows == ["0"]) {
        return Ok(BackfillProgress::Done);
    }
    let number =
        |text: &str| text.parse::<u64>().map_err(wrap_action_error("parse a number from PostgreSQL"));
    Ok(BackfillProgress::InWal { xid: number(&xid)? as u32, snapshot, until: number(&until)?, records: 0 })
}

/// Runs the first pass of the backfill: reads the replication stream up to the end of the copied rows, and appends the
/// pre-existing rows to the log.
pub(super) async fn append_existing_rows(reader: &mut ReplicationReader<'_, '_>) -> Result<(), StopReason> {
    let BackfillProgress::InWal { xid: copy, snapshot, until, records: in_log } =
        reader.writer.capture.backfill.clone()
    else {
        return Ok(());
    };

    let mut inserted = HashMap::<u128, u32>::new();
    let mut table = None;
    let mut is_copy = false;
    let mut is_visible = false;
    let mut time = 0;
    let mut number = 0;
    let unreadable = || {
        CliExitCode::Error.with_message(
            "cannot decode the existing outbox rows that the backfill copied into PostgreSQL's WAL",
        )
    };

    let mut commit = 0;
    loop {
        match reader.next_message().await? {
            StreamMessage::Begin { commit: at, xid, time_us, .. } if at < until => {
                is_copy = xid == copy;
                is_visible = is_visible_in_snapshot(&snapshot, xid);
                commit = at;
                time = time_us;
            }
            StreamMessage::Change { table: id, change: mut change @ RowChange::Insert(_) } if is_visible => {
                reader.convert_to_utf8(&mut change).await?;
                // The second pass appends the rows that were inserted from `since` on.
                let stored = reader.writer.tables_by_oid().get(&id).filter(|table| commit >= table.since);
                if let (Some(stored), Some(relation), RowChange::Insert(row)) =
                    (stored, reader.tracker.relation(id), &change)
                    && reader.writer.capture.backfilled_outboxes.contains(&id)
                {
                    let names = relation.columns.iter().map(|column| &*column.name);
                    *inserted.entry(row_identity_hash(&stored.schema, names, row)).or_default() += 1;
                }
            }
            StreamMessage::Message { is_transactional: true, mut content, .. } if is_copy => {
                let Some(table) = table.as_ref().filter(|_| content.starts_with(b"N")) else {
                    let mut schema: CdcSchema = serde_json::from_slice(&content).map_err(|_| unreadable())?;
                    // The user may have excluded another column since the copy, to get past a large value.
                    let copied = schema.clone();
                    mark_excluded_columns(&reader.writer.capture, &mut schema, &copied, None);
                    // The table may have been renamed before the copy. Its topic changes when the stream gets there.
                    if let Some(stored) = reader.writer.tables_by_oid().get(&schema.id) {
                        schema.topic.clone_from(&stored.schema.topic);
                    }
                    table = Some(schema);
                    continue;
                };

                let mut row = read_row(&mut content).ok_or_else(unreadable)?;
                convert_values_to_utf8(&mut reader.sql_connection, row.iter_mut()).await?;
                let stored =
                    reader.writer.tables_by_oid().get(&table.id).map_or(table, |stored| &stored.schema);
                let names = table.columns.iter().map(|column| column.name.as_bytes());
                if let Some(times @ 1..) = inserted.get_mut(&row_identity_hash(stored, names, &row)) {
                    *times -= 1;
                    continue;
                }

                number += 1;
                if number > in_log {
                    let at = LastCapturedTransaction { commit: 0, time_us: time, records: number };
                    let (_, record) = reader.map_to_records(table, &RowChange::Insert(row), at)?;
                    reader.writer.push(&with_wal_position_headers(record, at, true)).await?;
                    if let BackfillProgress::InWal { records, .. } = &mut reader.writer.capture.backfill {
                        *records = number;
                    }
                }
            }
            StreamMessage::Commit { .. } if is_copy => break,
            StreamMessage::Begin { commit: end, .. } | StreamMessage::Keepalive { end, .. }
                if end >= until && !is_copy =>
            {
                return on_copied_rows_missing(&mut reader.writer.capture.backfill, in_log);
            }
            _ => {}
        }
    }

    reader.writer.capture.backfill = BackfillProgress::Done;
    reader.writer.flush().await?;
    print_progress(&format!("appended the existing outbox rows: {}", format_count_with_noun(number, "row")));
    Ok(())
}

/// Handles a backfill whose copied rows are missing from the database's current WAL history. Schedules a new backfill,
/// or reports a gap if the log already has some of the rows.
fn on_copied_rows_missing(backfill: &mut BackfillProgress, in_log: u64) -> Result<(), StopReason> {
    if in_log == 0 {
        *backfill = BackfillProgress::Pending;
        return Ok(());
    }

    *backfill = BackfillProgress::Done;
    Err(new_gap(format!(
        "the database has lost its copy of the existing outbox rows. The log has the first {}, and the rest are \
         missing",
        format_count_with_noun(in_log, "row")
    ))
    .into())
}

/// Hashes the key of a row of `table`, or all its values if the table has no key. `names` are those of its columns.
fn row_identity_hash<'a>(
    table: &CdcSchema,
    names: impl Iterator<Item = &'a [u8]>,
    row: &[ColumnValue],
) -> u128 {
    let is_key = |name: &[u8]| table.columns.iter().any(|it| it.is_key && it.name.as_bytes() == name);
    let cells: Vec<_> = names.map(is_key).zip(row).collect();
    let mut hash = Xxh3::with_seed(table.id.into());
    let has_key = cells.iter().any(|(is_key, _)| *is_key);
    for (_, cell) in cells.into_iter().filter(|(is_key, _)| *is_key || !has_key) {
        // PostgreSQL text never contains a zero byte.
        hash.update(if let ColumnValue::Text(text) | ColumnValue::Invalid(text) = cell {
            text
        } else {
            b"\0null"
        });
        hash.update(b"\0");
    }
    hash.digest128()
}
