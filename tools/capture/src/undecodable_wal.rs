//! Moves a slot past the changes from a time when its publication did not exist.
//!
//! Before version 18, PostgreSQL ends the stream with an error at each such change. The changes after the publication
//! was created again are intact, so dropping the slot would lose them needlessly. No catalog has the LSN of that
//! creation. The capture finds it with a binary search, because a stream can start at any LSN.

use sequor_cli_common::{exit_codes::CliError, process_lifecycle::print_progress};
use sequor_postgres::quote_literal;

use super::{
    connection::{Connection, PostgresError, SourceDatabase},
    database_setup::CaptureConfig,
    pgoutput::{self, Lsn, StreamMessage},
    terminate_stale_slot_reader,
};

/// Two commit records are at least this many bytes apart.
const COMMIT_DISTANCE_BYTES_MIN: u64 = 16;

/// Returns whether the stream has ended at a change from a time when the publication did not exist.
pub(super) fn is_missing_publication(error: &PostgresError) -> bool {
    error.has_sqlstate("42704")
}

/// Returns whether the first transaction that commits between the LSNs `from` and `end` can be decoded.
async fn is_first_txn_decodable(
    mut stream: Connection,
    config: &CaptureConfig,
    from: u64,
    end: u64,
) -> Result<bool, PostgresError> {
    stream.query(&config.start_replication_sql(from, false)).await?;
    loop {
        match stream.try_recv_copy_data().map(|message| message.map(StreamMessage::parse)) {
            Ok(None) => stream.fill_receive_buffer().await?,
            Ok(Some(Some(StreamMessage::Commit { .. }))) => return Ok(true),
            Ok(Some(Some(StreamMessage::Keepalive { end: reached, .. }))) if reached >= end => {
                return Ok(true);
            }
            Ok(Some(Some(StreamMessage::Keepalive { .. }))) => {
                stream.send_copy_data(&pgoutput::encode_status_update(0, 0, false)).await?;
            }
            Ok(Some(_)) => {}
            Err(error) if is_missing_publication(&error) => return Ok(false),
            Err(error) => return Err(error),
        }
    }
}

/// Advances the slot past the transactions that cannot be decoded, if the first one after the LSN `from` is one of
/// them. The publication must exist.
pub(super) async fn skip_undecodable_transactions(
    (database, app_name): (&SourceDatabase, &str),
    sql: &mut Connection,
    config: &CaptureConfig,
    from: u64,
) -> Result<(), CliError> {
    print_progress("searching the slot for the first change that can be decoded");
    let [end] = sql.query_one("SELECT pg_current_wal_flush_lsn() - '0/0'").await?;
    let end = end.parse().unwrap_or(from);
    let mut probe = async |from| {
        let mut stream = database.connect(app_name, true).await?;
        stream.disable_text_conversion().await?;
        let is_decodable = is_first_txn_decodable(stream, config, from, end).await?;
        terminate_stale_slot_reader(sql, &config.slot_name, app_name).await.map(|()| is_decodable)
    };
    if probe(from).await? {
        return Ok(());
    }

    // The steps start small, so that the search ends at the first decodable stretch even if there are several.
    let mut bad = from;
    let mut good = end;
    let mut step = 1 << 10;
    while good.saturating_sub(bad) > COMMIT_DISTANCE_BYTES_MIN {
        let middle = bad + step.min((good - bad) / 2);
        step = step.saturating_mul(2);
        if probe(middle).await? {
            good = middle;
        } else {
            bad = middle;
        }
    }

    let advance =
        format!("SELECT pg_replication_slot_advance({}, '{}')", quote_literal(&config.slot_name), Lsn(good));
    sql.query_without_timeout(&advance).await?;
    Ok(())
}
