//! The rows that lay in an outbox before its slot was made. They come first in the log, each once.
//!
//! A snapshot ends with its connection, so a copy from it could not go on after a crash. Therefore the rows travel
//! through the slot: one transaction writes each row of the table into the WAL, as a message. Then the stream is read
//! twice.
//!
//! ```text
//!   the slot is made                            the copy
//!          │   insert 4    insert 5                │ 1 2 3 4 5 │   insert 6
//!   first time:   noted       noted                  1 2 3                       nothing is confirmed
//!   second time:    4           5                                     6
//! ```
//!
//! An inserted row is known again by its primary key. Without one, it is known by all its values.

use std::{collections::HashMap, time::Duration};

use sequor_cli_common::{exit::{Exit, Failure, cannot}, terminal::words::count};
use sequor_jobs::OldRows;
use tokio::time::sleep;
use xxhash_rust::xxh3::Xxh3;

use super::{
    Stop,
    connection::{Connection, columns},
    history::gap,
    pgoutput::{Cell, Change, Piece, Table},
    reader::{OLD_ROWS, Reader},
    setup::{Named, describe, identifier},
    shape::Shape,
};
use sequor_postgres::quoted;
use sequor_cli_common::{program::print_progress, slow::patiently};

/// Writes all rows of these tables into the WAL. A table is an object of JSON, and each of its rows a list of texts.
pub(super) async fn send(sql: &mut Connection, tables: &[Named]) -> Result<OldRows, Failure> {
    // A commit that waits for its standby can lie before the slot, and not be seen yet.
    let [newest] = sql.row("SELECT pg_current_xact_id()").await?;
    let have_ended = format!("SELECT pg_snapshot_xmin(pg_current_snapshot()) >= '{newest}'");
    let wait = async {
        while sql.row(&have_ended).await? != ["t"] {
            sleep(Duration::from_millis(50)).await;
        }
        Ok::<_, Failure>(())
    };
    patiently("the end of all transactions that are open, to read the rows that lie in the outbox", wait)
        .await?;
    let emit =
        |text: &str| format!("pg_logical_emit_message(true, '{OLD_ROWS}', convert_to({text}, 'UTF8'))");
    // The lock comes before the snapshot, to which a table looks empty that is rewritten later. It only stops ALTER.
    let all: Vec<_> = tables.iter().map(|table| &*table.quoted).collect();
    let begin =
        format!("BEGIN ISOLATION LEVEL REPEATABLE READ; LOCK {} IN ACCESS SHARE MODE", all.join(", "));
    patiently("a lock on the outbox, to read the rows that lie there", sql.work(&begin)).await?;
    let mut copy = String::new();
    for Named { id, quoted: from, name } in tables {
        let table = describe(sql, *id, name).await?;
        let all = || table.columns.iter().map(|column| (identifier(&column.name), column.is_key));
        // `format` gives the text that the stream has. A cast does not, for some types.
        let cells: Vec<_> = all()
            .map(|(it, _)| format!("CASE WHEN num_nulls({it}) = 0 THEN format('%s', {it}) END"))
            .collect();
        let keys: Vec<_> = all().filter(|(_, is_key)| *is_key).map(|(it, _)| it).collect();
        let order = if keys.is_empty() { String::new() } else { format!("ORDER BY {}", keys.join(", ")) };
        let header = emit(&quoted(&serde_json::to_string(&table).expect("it has a JSON form")));
        let row = emit(&format!("array_to_json(ARRAY[{}]::text[])::text", cells.join(", ")));
        copy += &format!("SELECT {header}; SELECT count({row}) FROM (SELECT * FROM {from} {order}) t;");
    }
    copy += "SELECT pg_current_xact_id(), pg_current_snapshot(); COMMIT; SELECT pg_current_wal_flush_lsn() - '0/0'";
    let mut answers = patiently("the rows that lie in the outbox", sql.work(&copy)).await?;
    let ([until], [xid, snapshot]) =
        (columns(answers.pop().unwrap_or_default())?, columns(answers.pop().unwrap_or_default())?);
    if answers.iter().skip(1).step_by(2).all(|rows| *rows == ["0"]) {
        return Ok(OldRows::Done);
    }
    let number = |text: &str| text.parse::<u64>().map_err(cannot("read a number of PostgreSQL"));
    Ok(OldRows::InWal { xid: number(&xid)? as u32, snapshot, until: number(&until)?, records: 0 })
}

/// Reads the stream for the first time, up to the end of the copy.
pub(super) async fn append(reader: &mut Reader<'_, '_>, shape: &Shape) -> Result<(), Stop> {
    let OldRows::InWal { xid: copy, snapshot, until, records: known } =
        reader.writer.capture.old_rows.clone()
    else {
        return Ok(());
    };
    let (mut inserted, mut table) = (HashMap::<u128, u32>::new(), None);
    let (mut is_copy, mut is_seen, mut time, mut number) = (false, false, 0, 0);
    let unreadable = |_| Exit::Error.because("the copy of the outbox in the WAL cannot be read");
    loop {
        match reader.next().await? {
            Piece::Begin { commit, xid, time_us, .. } if commit < until => {
                (is_copy, is_seen, time) = (xid == copy, sees(&snapshot, xid), time_us);
            }
            Piece::Change { table, change: Change::Insert(row) } if is_seen => {
                if let Some(table) = reader.tables.get(&table) {
                    *inserted.entry(identity(table, &row)).or_default() += 1;
                }
            }
            Piece::Message { is_transactional: true, content, .. } if is_copy => {
                let Some(table) = table.as_ref().filter(|_| content.starts_with(b"[")) else {
                    table = Some(serde_json::from_slice::<Table>(&content).map_err(unreadable)?);
                    continue;
                };
                let texts: Vec<Option<String>> = serde_json::from_slice(&content).map_err(unreadable)?;
                let row: Vec<_> = texts
                    .into_iter()
                    .map(|text| text.map_or(Cell::Null, |it| Cell::Text(it.into())))
                    .collect();
                if let Some(times @ 1..) = inserted.get_mut(&identity(table, &row)) {
                    *times -= 1;
                    continue;
                }
                number += 1;
                if number > known {
                    let made = shape
                        .records(table, Change::Insert(row))
                        .map_err(|unfit| (unfit, table.name.clone()));
                    reader.append(made.map(|(_, record)| record), (0, number), time).await?;
                    if let OldRows::InWal { records, .. } = &mut reader.writer.capture.old_rows {
                        *records = number;
                    }
                }
            }
            Piece::Commit { .. } if is_copy => break,
            Piece::Begin { commit: end, .. } | Piece::Keepalive { end, .. } if end >= until && !is_copy => {
                return lose_copy(&mut reader.writer.capture.old_rows, known);
            }
            _ => {}
        }
    }
    reader.writer.capture.old_rows = OldRows::Done;
    reader.writer.flush().await?;
    print_progress(&format!("has appended what was in the outbox already: {}", count(number, "row")));
    Ok(())
}

/// The copy is not in this history. It is made anew, unless the log has some of its rows.
fn lose_copy(old_rows: &mut OldRows, known: u64) -> Result<(), Stop> {
    if known == 0 {
        *old_rows = OldRows::Wanted;
        return Ok(());
    }
    *old_rows = OldRows::Done;
    Err(gap(format!(
        "the database has lost its copy of the rows that lay in the outbox. The log has the first {}, and the others \
         are missing",
        count(known, "row")
    ))
    .into())
}

/// Whether a snapshot, `xmin:xmax:open,open`, sees a transaction that has committed. The stream has 32 bits of an id.
fn sees(snapshot: &str, xid: u32) -> bool {
    let mut ids =
        snapshot.split([':', ',']).skip(1).filter_map(|id| id.parse::<u64>().ok()).map(|id| id as u32);
    ids.next().is_some_and(|next| xid.wrapping_sub(next).cast_signed() < 0) && ids.all(|open| open != xid)
}

fn identity(table: &Table, row: &[Cell]) -> u128 {
    let (mut hash, has_key) =
        (Xxh3::with_seed(table.id.into()), table.columns.iter().any(|column| column.is_key));
    for (_, cell) in table.columns.iter().zip(row).filter(|(column, _)| column.is_key || !has_key) {
        // No text of PostgreSQL has a zero byte.
        hash.update(if let Cell::Text(text) = cell { text } else { b"\0null" });
        hash.update(b"\0");
    }
    hash.digest128()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_sees_what_had_ended_also_where_ids_wrap_around() {
        let seen = |snapshot| [9, 10, 11, 12, 13].map(|xid| sees(snapshot, xid));
        assert_eq!(seen("10:13:10,12"), [true, false, true, false, false]);
        assert_eq!(seen("4294967306:4294967306:"), [true, false, false, false, false]);
        assert!(sees("4294967306:4294967306:", u32::MAX));
    }
}
