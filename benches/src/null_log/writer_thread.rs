//! The writer thread. It writes all queued chunks as one block with one sync (group commit), and starts the next block
//! when that sync returns.

use std::{io, sync::mpsc, thread};

use bytes::Bytes;
use sequor_cli_common::exit_codes::{CliError, cannot};
use sequor_wal::LogSettings;
use tokio::sync::watch;

use super::preallocated_segments::SegmentAllocator;

/// A handle to the writer thread.
#[derive(Debug)]
pub(crate) struct LogWriter {
    chunks: mpsc::Sender<Bytes>,
    bytes: watch::Receiver<u64>,
}

impl LogWriter {
    /// Queues a chunk for writing. Chunks are written in order.
    pub(crate) fn store(&self, chunk: Bytes) {
        // If the writer thread has exited, it has logged the error, and waiters see that the `bytes` channel is closed.
        let _ended = self.chunks.send(chunk);
    }

    /// Returns a watch of the number of durable bytes. It closes when the thread exits.
    pub(crate) fn durable_bytes(&self) -> watch::Receiver<u64> {
        self.bytes.clone()
    }
}

/// Starts the writer thread. It exits when the handle is dropped, or on the first error.
///
/// # Errors
/// Fails if the thread cannot be spawned.
pub(crate) fn start(mut segments: SegmentAllocator) -> Result<LogWriter, CliError> {
    let (chunks, waiting) = mpsc::channel();
    let (durable_tx, bytes) = watch::channel(0);
    let write = move || {
        let mut total = 0;
        while let Some(block) = gather(&waiting) {
            total += block.iter().map(|chunk| chunk.len() as u64).sum::<u64>();
            if let Err(error) = segments.append(block) {
                return eprintln!("nulllog: {error}");
            }
            if durable_tx.send(total).is_err() {
                return;
            }
        }
    };
    let started: io::Result<_> = thread::Builder::new().name("null-syncer".into()).spawn(write);
    started.map_err(cannot("start a thread"))?;
    Ok(LogWriter { chunks, bytes })
}

/// Collects the queued chunks, at least one and up to sequor's maximum block size. Returns `None` when the channel is
/// closed.
fn gather(waiting: &mpsc::Receiver<Bytes>) -> Option<Vec<Bytes>> {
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
        let writer = start(SegmentAllocator::open(dir.path(), 1 << 20).unwrap()).unwrap();
        let mut bytes = writer.durable_bytes();
        for _ in 0..100 {
            writer.store(Bytes::from_static(&[7; 100]));
        }
        bytes.wait_for(|bytes| *bytes == 10_000).await.unwrap();
        drop(writer);
        bytes.wait_for(|_| false).await.unwrap_err();
    }
}
