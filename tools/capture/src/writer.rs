//! Records and the position go into the log in one transaction: both, or neither. That is why each change is there
//! once.
//!
//! One transaction is in flight while the next one gathers. Each holds only if this process still has the lock, and if
//! nobody else has written the capture.

use std::{future::pending, mem, sync::Arc};

use sequor_cli_common::exit::{Exit, Failure, cannot};
use sequor_client::{
    AppendError, Lock, Producer, Record, Transaction,
    protocol::{
        Captured, Revision, Transacted,
        limits::{HEADERS_MAX, KEY_BYTES_MAX, KV_BYTES_MAX},
    },
};
use sequor_jobs::{Capture, Position};
use tokio::task::JoinHandle;

/// Room for the records of one transaction, and so for the largest one. The rest is for the capture itself. Bytes.
const ROOM: usize = KV_BYTES_MAX - (32 << 10);

/// See the file's header.
pub(super) struct Writer<'a> {
    /// As it is after all records that were pushed.
    pub(super) capture: Capture,
    /// The next transaction writes this, too.
    pub(super) note: Option<Captured>,
    /// Three LSNs of this stream: up to where it is read, in flight, and in the log. The slot may go on to the last
    /// one. The position can be further, if the stream repeats something.
    pub(super) read: u64,
    sent: u64,
    pub(super) durable: u64,
    lock: &'a Lock,
    producer: Arc<Producer>,
    revision: Revision,
    gathered: Transaction,
    in_flight: Option<JoinHandle<Result<Transacted, AppendError>>>,
}

/// More than a record takes in a batch. Bytes.
fn size(record: &Record) -> usize {
    let parts = record.headers.iter().flat_map(|header| [&header.name, &header.value]);
    32 + parts.chain(&record.key).chain(&record.value).map(|part| 4 + part.len()).sum::<usize>()
}

/// Why the log cannot take a record, if it cannot.
pub(super) fn too_large(record: &Record) -> Option<String> {
    let (size, key) = (size(record), record.key.as_ref().map_or(0, bytes::Bytes::len));
    if size > ROOM {
        Some(format!("it has {size} bytes, and a record has at most {ROOM}"))
    } else if key > KEY_BYTES_MAX {
        Some(format!("its key has {key} bytes, and that of a record has at most {KEY_BYTES_MAX}"))
    } else {
        (record.headers.len() > HEADERS_MAX).then(|| "too many of its long columns are unchanged".to_owned())
    }
}

impl<'a> Writer<'a> {
    /// The capture has to be read after the producer was opened: from then on, no process before this one can write.
    pub(super) fn new(lock: &'a Lock, producer: Producer, (capture, revision): (Capture, Revision)) -> Self {
        let (producer, gathered) = (Arc::new(producer), lock.transaction());
        Self {
            capture,
            note: None,
            read: 0,
            sent: 0,
            durable: 0,
            lock,
            producer,
            revision,
            gathered,
            in_flight: None,
        }
    }

    pub(super) fn position(&mut self) -> &mut Position {
        self.capture.position.get_or_insert_default()
    }

    /// Adds a record that is not [`too_large`]. The caller moves the position afterwards.
    pub(super) async fn push(&mut self, record: &Record) -> Result<(), Failure> {
        if self.gathered.bytes() + size(record) > ROOM {
            self.settle().await?;
            self.begin();
        }
        self.gathered = mem::take(&mut self.gathered).append(record).map_err(cannot("append a change"))?;
        Ok(())
    }

    pub(super) fn has_records(&self) -> bool {
        self.gathered.numbers() > 1
    }

    /// Whether the outcome of each transaction so far is that it holds, or still open.
    pub(super) fn is_sound(&self) -> bool {
        self.revision != Revision(u64::MAX)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_none()
    }

    /// Sends what has gathered. Nothing else may be in flight.
    pub(super) fn begin(&mut self) {
        assert!(self.is_idle(), "each transaction needs the revision of the one before");
        let gathered = mem::replace(&mut self.gathered, self.lock.transaction());
        let transaction = self.capture.write(self.revision, self.note.take(), gathered);
        let producer = Arc::clone(&self.producer);
        self.sent = self.read;
        self.in_flight = Some(tokio::spawn(async move { producer.transact(transaction).await }));
    }

    /// Waits until the transaction in flight is in the log; for ever if there is none. Cancel safe.
    ///
    /// # Errors
    /// Whatever the reason, the writer is of no more use: read the capture again.
    pub(super) async fn written(&mut self) -> Result<(), Failure> {
        let Some(in_flight) = &mut self.in_flight else { return pending().await };
        let done = in_flight.await;
        self.in_flight = None;
        // Until it is known that the transaction holds, no later one may.
        self.revision = Revision(u64::MAX);
        match done.map_err(cannot("write to the log"))? {
            Ok(Transacted { unmet: None, revision, .. }) => {
                (self.revision, self.durable) = (revision, self.sent);
            }
            Ok(_) | Err(AppendError::Fenced { .. }) => {
                return Err(Exit::Unreachable.because("another process has taken the capture over"));
            }
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    async fn settle(&mut self) -> Result<(), Failure> {
        if self.is_idle() { Ok(()) } else { self.written().await }
    }

    /// Writes all that has gathered, and waits for it.
    pub(super) async fn flush(&mut self) -> Result<(), Failure> {
        self.settle().await?;
        self.begin();
        self.written().await
    }

    /// The stream has had all transactions that commit before this LSN, and their records are pushed.
    pub(super) fn reach(&mut self, end: u64) {
        self.read = self.read.max(end);
        let position = self.position();
        position.end = position.end.max(end);
    }
}
