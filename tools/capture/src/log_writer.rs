//! Writes the records and the replication position to the log in one atomic transaction, which makes delivery
//! exactly-once.
//!
//! One transaction is in flight while the next one is buffered. Each commits only if this process still holds the
//! capture's lock, and if no other process has changed the capture's stored state.

use std::{collections::BTreeMap, future::pending, mem, slice, sync::Arc};

use sequor_capture_state::{CdcProgress, CdcState, CdcTable, SourceWalPosition};
use sequor_cli_common::exit_codes::{CliError, CliExitCode, wrap_action_error};
use sequor_client::{
    AppendError, Lock, NotAppliedError, Op, Producer, Record, Transaction,
    protocol::{
        Rejection, Revision, TransactionResult,
        batch::HEADER_BYTES,
        limits::{HEADERS_MAX, KEY_BYTES_MAX, KV_BYTES_MAX, TRANSACTION_BATCHES_MAX},
        stored_batch::TOPIC_PREFIX_BYTES,
    },
    stored::health::HealthReport,
};
use tokio::task::JoinHandle;

use super::{column_exclusion::store_exclusion_aliases, table_tracker::TableUpdate};

/// Maximum size in bytes of the records in one transaction, and thus of a single record. The rest of the transaction is
/// reserved for the capture's state.
const RECORDS_BYTES_MAX: usize = KV_BYTES_MAX - (32 << 10);
/// The number of headers that a record gets for its position, `at` and `txn`, and their maximum size in bytes.
const POSITION_HEADERS: usize = 2;
const POSITION_BYTES_MAX: usize = 80;
/// The maximum size in bytes of an operation, apart from its key and value.
const OP_OVERHEAD_BYTES_MAX: usize = 32;

/// Batches records, and commits each batch atomically with the capture's position.
pub(super) struct CaptureWriter<'a> {
    /// The capture's state after all records pushed so far.
    pub(super) capture: CdcState,
    /// A heartbeat to write with the next transaction.
    pub(super) pending_heartbeat: Option<CdcProgress>,
    /// The last heartbeat and the last health report that were sent.
    last_sent_heartbeat: CdcProgress,
    last_sent_health_report: Option<HealthReport>,
    /// The LSN up to which the replication stream has been read. `sent_to_log_lsn` and `durable_lsn` trail it: up to
    /// those LSNs, records have been sent to the brokers, and committed to the log. The slot may advance to
    /// `durable_lsn`.
    ///
    /// The stored position can be further ahead while the stream replays transactions that are already in the log.
    pub(super) read_lsn: u64,
    sent_to_log_lsn: u64,
    pub(super) durable_lsn: u64,
    /// The capture's tables after all records pushed so far, by OID.
    tables_by_oid: BTreeMap<u32, CdcTable>,
    /// The operations that store the tables that have changed in the buffered transaction, and their size in bytes.
    table_state_ops_by_oid: BTreeMap<u32, Op>,
    table_state_op_bytes: usize,
    lock: &'a Lock,
    producer: Arc<Producer>,
    state_revision: Revision,
    buffered_txn: Transaction,
    /// How often the topic changes in the buffered transaction, and the topic of its last record. Each change starts a
    /// new batch.
    topic_switch_count: usize,
    last_topic: Option<Arc<str>>,
    in_flight_txn: Option<JoinHandle<Result<TransactionResult, AppendError>>>,
}

/// Returns an upper bound for the encoded size of a record, in bytes. A record with a topic may start a batch.
fn max_encoded_bytes(record: &Record) -> usize {
    let parts = record.headers.iter().flat_map(|header| header.value.iter().chain([&header.name]));
    let batch = record.topic.as_ref().map_or(0, |topic| TOPIC_PREFIX_BYTES + HEADER_BYTES + topic.len() + 1);
    32 + batch + parts.chain(&record.key).chain(&record.value).map(|part| 4 + part.len()).sum::<usize>()
}

/// Returns a description of the limit that a record exceeds, if any. The record has no position yet.
pub(super) fn describe_exceeded_limit(record: &Record) -> Option<String> {
    let size = max_encoded_bytes(record) + POSITION_BYTES_MAX;
    let key = record.key.as_ref().map_or(0, bytes::Bytes::len);
    if size > RECORDS_BYTES_MAX {
        Some(format!("it has {size} bytes; the limit for a record is {RECORDS_BYTES_MAX}"))
    } else if key > KEY_BYTES_MAX {
        Some(format!("its key has {key} bytes; the limit is {KEY_BYTES_MAX}"))
    } else {
        (record.headers.len() + POSITION_HEADERS > HEADERS_MAX)
            .then(|| "it has too many unchanged TOASTed columns".to_owned())
    }
}

/// Returns the error for a fenced attempt. It is transient, because the lock decides which process continues: a former
/// holder that resumes after a pause can fence the current one.
pub(super) fn takeover_error() -> CliError {
    CliExitCode::Unreachable.with_message("another process has taken over the capture")
}

impl<'a> CaptureWriter<'a> {
    /// Creates a writer. The caller must read the capture's state only after opening `producer`, which fences all
    /// previous capture processes.
    pub(super) fn new(
        lock: &'a Lock,
        producer: Producer,
        (capture, state_revision): (CdcState, Revision),
        tables_by_oid: BTreeMap<u32, CdcTable>,
    ) -> Self {
        let producer = Arc::new(producer);
        let buffered_txn = lock.transaction();
        Self {
            capture,
            pending_heartbeat: None,
            last_sent_heartbeat: CdcProgress::default(),
            last_sent_health_report: None,
            read_lsn: 0,
            sent_to_log_lsn: 0,
            durable_lsn: 0,
            tables_by_oid,
            table_state_ops_by_oid: BTreeMap::new(),
            table_state_op_bytes: 0,
            lock,
            producer,
            state_revision,
            buffered_txn,
            topic_switch_count: 0,
            last_topic: None,
            in_flight_txn: None,
        }
    }

    pub(super) fn wal_position_mut(&mut self) -> &mut SourceWalPosition {
        self.capture.position.get_or_insert_default()
    }

    pub(super) fn tables_by_oid(&self) -> &BTreeMap<u32, CdcTable> {
        &self.tables_by_oid
    }

    pub(super) fn table_oids(&self) -> Vec<u32> {
        self.tables_by_oid.keys().copied().collect()
    }

    /// Sends the buffered transaction unless `records` and another `bytes` fit into it.
    async fn send_buffered_if_full(&mut self, records: &[Record], bytes: usize) -> Result<(), CliError> {
        let bytes = bytes + records.iter().map(max_encoded_bytes).sum::<usize>();
        if self.buffered_txn.estimated_bytes() + self.table_state_op_bytes + bytes > RECORDS_BYTES_MAX
            || 1 + self.topic_switch_count + records.len() > TRANSACTION_BATCHES_MAX
        {
            self.wait_until_idle().await?;
            self.send_buffered();
        }
        Ok(())
    }

    fn buffer_record(&mut self, record: &Record) -> Result<(), CliError> {
        self.buffered_txn =
            mem::take(&mut self.buffered_txn).append(record).map_err(wrap_action_error("append a change"))?;
        if record.topic != self.last_topic {
            self.topic_switch_count += 1;
            self.last_topic = record.topic.clone();
        }
        Ok(())
    }

    /// Buffers a record that has passed [`describe_exceeded_limit`]. The caller advances the position afterwards.
    pub(super) async fn push(&mut self, record: &Record) -> Result<(), CliError> {
        self.send_buffered_if_full(slice::from_ref(record), 0).await?;
        self.buffer_record(record)
    }

    /// Buffers a table's new state and the records that announce it, for the same transaction. `txn` is their header.
    pub(super) async fn buffer_table_update(
        &mut self,
        update: TableUpdate,
        txn: &'static str,
    ) -> Result<(), CliError> {
        let TableUpdate { table_oid, table, records } = update;
        if records.is_empty() && self.tables_by_oid.get(&table_oid) == table.as_ref() {
            return Ok(());
        }

        let (write, bytes) = CdcTable::write_op_and_size(&self.capture.name, table_oid, table.as_ref());
        let records: Vec<_> = records.into_iter().map(|record| record.with_header("txn", txn)).collect();
        self.send_buffered_if_full(&records, bytes).await?;
        records.iter().try_for_each(|record| self.buffer_record(record))?;
        self.table_state_ops_by_oid.insert(table_oid, write);
        self.table_state_op_bytes += bytes + OP_OVERHEAD_BYTES_MAX;
        if let Some(table) = &table {
            store_exclusion_aliases(
                &mut self.capture,
                self.tables_by_oid.get(&table_oid).map(|it| &*it.schema.name),
                &table.schema,
            );
        }
        match table {
            Some(table) => self.tables_by_oid.insert(table_oid, table),
            None => self.tables_by_oid.remove(&table_oid),
        };
        Ok(())
    }

    /// Buffers a new state of a table that needs no record.
    pub(super) async fn buffer_table_state(&mut self, table: CdcTable) -> Result<(), CliError> {
        self.buffer_table_update(
            TableUpdate { table_oid: table.schema.id, table: Some(table), records: Vec::new() },
            "end",
        )
        .await
    }

    pub(super) fn has_buffered_records(&self) -> bool {
        self.buffered_txn.sequence_count() > 1
    }

    /// Returns whether the writer is still usable: every transaction so far has committed, or is in flight.
    pub(super) fn has_no_failed_txn(&self) -> bool {
        self.state_revision != Revision(u64::MAX)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.in_flight_txn.is_none()
    }

    /// Sends the buffered transaction. No other transaction may be in flight.
    pub(super) fn send_buffered(&mut self) {
        assert!(self.is_idle(), "each transaction needs the revision of the previous one");
        let buffered = mem::replace(&mut self.buffered_txn, self.lock.transaction());
        let buffered =
            mem::take(&mut self.table_state_ops_by_oid).into_values().fold(buffered, Transaction::then);
        self.table_state_op_bytes = 0;
        self.topic_switch_count = 0;
        let buffered = self.take_health_ops().into_iter().fold(buffered, Transaction::then);
        let transaction = self.capture.add_conditional_put(self.state_revision, buffered);
        let producer = Arc::clone(&self.producer);
        self.sent_to_log_lsn = self.read_lsn;
        self.in_flight_txn = Some(tokio::spawn(async move { producer.transact(transaction).await }));
    }

    /// Returns the ops that store the pending heartbeat, and the health report if it has changed.
    fn take_health_ops(&mut self) -> Vec<Op> {
        let keys = self.capture.health_keys();
        let mut ops = Vec::new();
        if let Some(heartbeat) = self.pending_heartbeat.take() {
            ops.extend(heartbeat.heartbeat_put_ops(&keys));
            self.last_sent_heartbeat = heartbeat;
        }

        let report = self.last_sent_heartbeat.health_report(&self.capture);
        if self.last_sent_health_report.as_ref() != Some(&report) {
            ops.push(keys.put_report_op(&report));
            self.last_sent_health_report = Some(report);
        }
        ops
    }

    /// Waits until the in-flight transaction is committed, or forever if there is none. Cancel safe.
    ///
    /// # Errors
    /// After any error the writer is unusable, and the caller must read the capture again.
    pub(super) async fn wait_for_commit(&mut self) -> Result<(), CliError> {
        let Some(in_flight) = &mut self.in_flight_txn else { return pending().await };
        let done = in_flight.await;
        self.in_flight_txn = None;

        // Poison the revision, so that no later transaction commits unless this one is known to have committed.
        self.state_revision = Revision(u64::MAX);
        match done.map_err(wrap_action_error("write to the log"))? {
            Ok(TransactionResult { failed_compare: None, revision, .. }) => {
                self.state_revision = revision;
                self.durable_lsn = self.sent_to_log_lsn;
            }
            Ok(_)
            | Err(
                AppendError::Fenced { .. }
                | AppendError::Failed(NotAppliedError::Rejected(Rejection::Fenced { .. })),
            ) => return Err(takeover_error()),
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    async fn wait_until_idle(&mut self) -> Result<(), CliError> {
        if self.is_idle() { Ok(()) } else { self.wait_for_commit().await }
    }

    /// Sends the buffered transaction, and waits until it is committed.
    pub(super) async fn flush(&mut self) -> Result<(), CliError> {
        self.wait_until_idle().await?;
        self.send_buffered();
        self.wait_for_commit().await
    }

    /// Records that all database transactions that commit before the LSN `end` have been read, and that their records
    /// were passed to [`CaptureWriter::push`].
    pub(super) fn advance_read_lsn(&mut self, end: u64) {
        self.read_lsn = self.read_lsn.max(end);
        let position = self.wal_position_mut();
        position.end = position.end.max(end);
    }
}
