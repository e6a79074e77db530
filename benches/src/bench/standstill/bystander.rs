//! Somebody who writes one key again and again, and notes how long that takes.
//!
//! A mean over requests would hide a standstill, because one request waits through all of it. So a wait also counts for
//! those who would have come later and waited for its end: one every ten milliseconds.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use hdrhistogram::Histogram;
use tokio::{
    sync::oneshot,
    task::JoinHandle,
    time::{Instant, sleep, timeout_at},
};

use sequor_client::{Client, Config};

use super::{
    super::meter::{histogram, micros},
    work::apart,
};
use sequor_cli_common::exit::Failure;

/// One writer in this time would have come to a standstill. Microseconds.
const EVERY_US: u64 = 10_000;
/// Pause after a write that failed. It is then tried again, and its time goes on.
const RETRY: Duration = Duration::from_millis(10);
/// How long the last write may take when the work beside it is over.
const GRACE: Duration = Duration::from_secs(30);

/// See the file's header.
pub(super) struct Bystander {
    notes: Arc<Notes>,
    writing: JoinHandle<Result<(), Failure>>,
}

struct Notes {
    is_over: AtomicBool,
    waits: Mutex<Histogram<u64>>,
}

impl Bystander {
    /// Begins to write, in a thread of its own, and returns after the first write.
    pub(super) async fn begin(config: &Config, limit: Duration) -> Result<Self, Failure> {
        let notes = Arc::new(Notes { is_over: AtomicBool::new(false), waits: Mutex::new(histogram()) });
        let (ready, begun) = oneshot::channel();
        let (config, own) = (config.clone(), Arc::clone(&notes));
        let until = Instant::now() + limit + GRACE;
        let work = move || async move { write(&config, until, &own, ready).await };
        let writing = tokio::spawn(apart(limit + 2 * GRACE, work));
        // If it ends before its first write, `end` says why.
        let _failed = begun.await;
        Ok(Self { notes, writing })
    }

    /// Ends with the current write. How long the writes took, in microseconds.
    pub(super) async fn end(self) -> Result<Histogram<u64>, Failure> {
        self.notes.is_over.store(true, Ordering::Relaxed);
        self.writing.await.expect("it does not panic")?;
        let waits = self.notes.waits.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(waits.clone())
    }
}

async fn write(
    config: &Config,
    until: Instant,
    notes: &Notes,
    ready: oneshot::Sender<()>,
) -> Result<(), Failure> {
    let client = Client::connect(config).await?;
    let kv = client.kv();
    kv.put("bystander", "0").await?;
    let _nobody = ready.send(());
    while !notes.is_over.load(Ordering::Relaxed) && Instant::now() < until {
        let begun = Instant::now();
        let written = async {
            while kv.put("bystander", "1").await.is_err() {
                sleep(RETRY).await;
            }
        };
        // One that is not written by the end has taken at least so long.
        let _late = timeout_at(until, written).await;
        let mut waits = notes.waits.lock().unwrap_or_else(PoisonError::into_inner);
        waits.record_correct(micros(begun.elapsed()), EVERY_US).expect("the histogram holds longer waits");
    }
    Ok(())
}
