//! The writer thread. It writes all queued chunks as one block with one sync (group commit), and starts the next block
//! when that sync returns.

use std::{io, sync::mpsc, thread};

use bytes::Bytes;
use sequor_cli_common::exit_codes::{CliError, wrap_action_error};
use sequor_wal::LogSettings;
use tokio::sync::watch;

use super::preallocated_segments::SegmentAllocator;

/// A handle to the writer thread.
#[derive(Debug)]
pub(crate) struct LogWriter {
    chunk_tx: mpsc::Sender<Bytes>,
    durable_bytes_rx: watch::Receiver<u64>,
}

impl LogWriter {
    /// Queues a chunk for writing. Chunks are written in order.
    pub(crate) fn queue_chunk(&self, chunk: Bytes) {
        // If the writer thread has exited, it has logged the error, and waiters see that the `durable_bytes_rx` channel
        // is closed.
        let _ended = self.chunk_tx.send(chunk);
    }

    /// Returns a watch of the number of durable bytes. It closes when the thread exits.
    pub(crate) fn watch_durable_bytes(&self) -> watch::Receiver<u64> {
        self.durable_bytes_rx.clone()
    }
}

/// Starts the writer thread. It exits when the handle is dropped, or on the first error.
///
/// # Errors
/// Fails if the thread cannot be spawned.
pub(crate) fn spawn_writer(mut segments: SegmentAllocator) -> Result<LogWriter, CliError> {
    let (chunk_tx, waiting) = mpsc::channel();
    let (durable_tx, durable_bytes_rx) = watch::channel(0);
    let write = move || {
        let mut total = 0;
        while let Some(block) = collect_queued_chunks(&waiting) {
            total += block.iter().map(|chunk| chunk.len() as u64).sum::<u64>();
            if let Err(error) = segments.write_and_sync_block(block) {
                return eprintln!("nulllog: {error}");
            }
            if durable_tx.send(total).is_err() {
                return;
            }
        }
    };
    let started: io::Result<_> = thread::Builder::new().name("null-syncer".into()).spawn(write);
    started.map_err(wrap_action_error("start a thread"))?;
    Ok(LogWriter { chunk_tx, durable_bytes_rx })
}

/// Collects the queued chunks, at least one and up to sequor's maximum block size. Returns `None` when the channel is
/// closed.
fn collect_queued_chunks(waiting: &mpsc::Receiver<Bytes>) -> Option<Vec<Bytes>> {
    let bytes_max = LogSettings::default().block_bytes_max;
    let mut block = vec![waiting.recv().ok()?];
    let mut bytes = block[0].len();
    while bytes < bytes_max
        && let Ok(chunk) = waiting.try_recv()
    {
        bytes += chunk.len();
        block.push(chunk);
    }
    Some(block)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn stored_chunks_become_durable() {
        let dir = tempfile::tempdir().unwrap();
        let writer = spawn_writer(SegmentAllocator::open(dir.path(), 1 << 20).unwrap()).unwrap();
        let mut bytes = writer.watch_durable_bytes();
        for _ in 0..100 {
            writer.queue_chunk(Bytes::from_static(&[7; 100]));
        }
        bytes.wait_for(|bytes| *bytes == 10_000).await.unwrap();
        drop(writer);
        bytes.wait_for(|_| false).await.unwrap_err();
    }
}
