//! Backfills the rows that an outbox table contained before its replication slot was created. These rows come first in
//! the log, each exactly once.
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

use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode, cannot},
    process_lifecycle::print_progress,
    slow_operation_notice::with_progress,
    terminal::humanize::format_count,
};
use sequor_jobs::BackfillProgress;
use sequor_postgres::quote_literal;
use tokio::time::sleep;
use xxhash_rust::xxh3::Xxh3;

use super::{
    StopReason,
    connection::{Connection, columns},
    database_log_divergence::gap,
    database_setup::{TableRef, describe_table, quote_identifier},
    pgoutput::{ColumnValue, RowChange, StreamMessage, Table},
    record_mapping::RecordMapping,
    replication_reader::{BACKFILL_PREFIX, ReplicationReader},
};

/// Writes all rows of `tables` into the WAL: a JSON object that describes each table, then a JSON array of strings per
/// row.
pub(super) async fn write_to_wal(
    sql: &mut Connection,
    tables: &[TableRef],
) -> Result<BackfillProgress, CliError> {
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
    with_progress("all open transactions to finish, to read the existing outbox rows", wait).await?;
    let emit = |text: &str| {
        format!("pg_logical_emit_message(true, '{BACKFILL_PREFIX}', convert_to({text}, 'UTF8'))")
    };
    // Lock the tables before taking the snapshot, because a table that is rewritten later would appear empty in the
    // snapshot. The lock only blocks ALTER.
    let all: Vec<_> = tables.iter().map(|table| &*table.quoted).collect();
    let begin =
        format!("BEGIN ISOLATION LEVEL REPEATABLE READ; LOCK {} IN ACCESS SHARE MODE", all.join(", "));
    with_progress("a lock on the outbox, to read its existing rows", sql.query_without_timeout(&begin))
        .await?;
    let mut copy = String::new();
    for TableRef { id, quoted: from, name } in tables {
        let table = describe_table(sql, *id, name).await?;
        let all = || table.columns.iter().map(|column| (quote_identifier(&column.name), column.is_key));
        // SQL `format` produces the same text as the replication stream. For some types, a cast to text does not.
        let cells: Vec<_> = all()
            .map(|(it, _)| format!("CASE WHEN num_nulls({it}) = 0 THEN format('%s', {it}) END"))
            .collect();
        let keys: Vec<_> = all().filter(|(_, is_key)| *is_key).map(|(it, _)| it).collect();
        let order = if keys.is_empty() { String::new() } else { format!("ORDER BY {}", keys.join(", ")) };
        let header = emit(&quote_literal(
            &serde_json::to_string(&table).expect("a table description is serializable"),
        ));
        let row = emit(&format!("array_to_json(ARRAY[{}]::text[])::text", cells.join(", ")));
        copy += &format!("SELECT {header}; SELECT count({row}) FROM (SELECT * FROM {from} {order}) t;");
    }
    copy += "SELECT pg_current_xact_id(), pg_current_snapshot(); COMMIT; SELECT pg_current_wal_flush_lsn() - '0/0'";
    let mut results = with_progress("the existing outbox rows", sql.query_without_timeout(&copy)).await?;
    let ([until], [xid, snapshot]) =
        (columns(results.pop().unwrap_or_default())?, columns(results.pop().unwrap_or_default())?);
    if results.iter().skip(1).step_by(2).all(|rows| *rows == ["0"]) {
        return Ok(BackfillProgress::Done);
    }
    let number = |text: &str| text.parse::<u64>().map_err(cannot("parse a number from PostgreSQL"));
    Ok(BackfillProgress::InWal { xid: number(&xid)? as u32, snapshot, until: number(&until)?, records: 0 })
}

/// Runs the first pass of the backfill: reads the replication stream up to the end of the copied rows, and appends the
/// pre-existing rows to the log.
pub(super) async fn append(
    reader: &mut ReplicationReader<'_, '_>,
    shape: &RecordMapping,
) -> Result<(), StopReason> {
    let BackfillProgress::InWal { xid: copy, snapshot, until, records: in_log } =
        reader.writer.capture.backfill.clone()
    else {
        return Ok(());
    };
    let (mut inserted, mut table) = (HashMap::<u128, u32>::new(), None);
    let (mut is_copy, mut is_visible, mut time, mut number) = (false, false, 0, 0);
    let unreadable = |_| {
        CliExitCode::Error
            .because("cannot decode the existing outbox rows that the backfill copied into PostgreSQL's WAL")
    };
    loop {
        match reader.next().await? {
            StreamMessage::Begin { commit, xid, time_us, .. } if commit < until => {
                (is_copy, is_visible, time) = (xid == copy, is_visible_in(&snapshot, xid), time_us);
            }
            StreamMessage::Change { table, change: RowChange::Insert(row) } if is_visible => {
                if let Some(table) = reader.tables.get(&table) {
                    *inserted.entry(row_hash(table, &row)).or_default() += 1;
                }
            }
            StreamMessage::Message { is_transactional: true, content, .. } if is_copy => {
                let Some(table) = table.as_ref().filter(|_| content.starts_with(b"[")) else {
                    table = Some(serde_json::from_slice::<Table>(&content).map_err(unreadable)?);
                    continue;
                };
                let texts: Vec<Option<String>> = serde_json::from_slice(&content).map_err(unreadable)?;
                let row: Vec<_> = texts
                    .into_iter()
                    .map(|text| text.map_or(ColumnValue::Null, |it| ColumnValue::Text(it.into())))
                    .collect();
                if let Some(times @ 1..) = inserted.get_mut(&row_hash(table, &row)) {
                    *times -= 1;
                    continue;
                }
                number += 1;
                if number > in_log {
                    let mapped = shape
                        .records(table, RowChange::Insert(row))
                        .map_err(|error| (error, table.name.clone()));
                    reader.append(mapped.map(|(_, record)| record), (0, number), time).await?;
                    if let BackfillProgress::InWal { records, .. } = &mut reader.writer.capture.backfill {
                        *records = number;
                    }
                }
            }
            StreamMessage::Commit { .. } if is_copy => break,
            StreamMessage::Begin { commit: end, .. } | StreamMessage::Keepalive { end, .. }
                if end >= until && !is_copy =>
            {
                return on_copy_lost(&mut reader.writer.capture.backfill, in_log);
            }
            _ => {}
        }
    }
    reader.writer.capture.backfill = BackfillProgress::Done;
    reader.writer.flush().await?;
    print_progress(&format!("appended the existing outbox rows: {}", format_count(number, "row")));
    Ok(())
}

/// Handles a backfill whose copied rows are missing from the database's current WAL history. Schedules a new backfill,
/// or reports a gap if the log already has some of the rows.
fn on_copy_lost(backfill: &mut BackfillProgress, in_log: u64) -> Result<(), StopReason> {
    if in_log == 0 {
        *backfill = BackfillProgress::Pending;
        return Ok(());
    }
    *backfill = BackfillProgress::Done;
    Err(gap(format!(
        "the database has lost its copy of the existing outbox rows. The log has the first {}, and the rest are \
         missing",
        format_count(in_log, "row")
    ))
    .into())
}

/// Returns whether the committed transaction `xid` is visible in a snapshot (`xmin:xmax:xip,xip`). The stream carries
/// only the low 32 bits of an ID.
fn is_visible_in(snapshot: &str, xid: u32) -> bool {
    let mut ids =
        snapshot.split([':', ',']).skip(1).filter_map(|id| id.parse::<u64>().ok()).map(|id| id as u32);
    ids.next().is_some_and(|next| xid.wrapping_sub(next).cast_signed() < 0) && ids.all(|open| open != xid)
}

fn row_hash(table: &Table, row: &[ColumnValue]) -> u128 {
    let (mut hash, has_key) =
        (Xxh3::with_seed(table.id.into()), table.columns.iter().any(|column| column.is_key));
    for (_, cell) in table.columns.iter().zip(row).filter(|(column, _)| column.is_key || !has_key) {
        // PostgreSQL text never contains a zero byte.
        hash.update(if let ColumnValue::Text(text) = cell { text } else { b"\0null" });
        hash.update(b"\0");
    }
    hash.digest128()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_visibility_handles_xid_wraparound() {
        let seen = |snapshot| [9, 10, 11, 12, 13].map(|xid| is_visible_in(snapshot, xid));
        assert_eq!(seen("10:13:10,12"), [true, false, true, false, false]);
        assert_eq!(seen("4294967306:4294967306:"), [true, false, false, false, false]);
        assert!(is_visible_in("4294967306:4294967306:", u32::MAX));
    }
}
