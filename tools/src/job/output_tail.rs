//! Captures the tail of a command's output. All output is still read, so that the command never blocks on a full pipe.

use rustix::io::read;
use tokio::{io::AsyncReadExt as _, process::ChildStdout};

/// The capacity of the largest pipe in bytes. A process that the command left running may write more without end.
const DRAIN_BYTES_MAX: usize = 1 << 20;

/// A buffer that keeps the last bytes of a command's stdout, and counts the bytes that it dropped.
pub(super) struct OutputTail {
    pub(super) bytes: Vec<u8>,
    /// Number of bytes dropped from the start.
    pub(super) dropped_bytes: u64,
    /// Number of bytes to keep. The buffer may hold more until [`OutputTail::keep_last_bytes`] is called.
    max_bytes: usize,
}

impl OutputTail {
    pub(super) fn new(max_bytes: usize) -> Self {
        Self { bytes: Vec::new(), dropped_bytes: 0, max_bytes }
    }

    /// Drops all but the last `max_bytes` bytes.
    pub(super) fn keep_last_bytes(&mut self, max_bytes: usize) {
        let before = self.bytes.len().saturating_sub(max_bytes);
        self.bytes.drain(..before);
        self.dropped_bytes += before as u64;
    }

    /// Reads the next chunk. Returns `None` at EOF. Cancel safe.
    pub(super) async fn read_chunk(&mut self, stdout: &mut ChildStdout) -> Option<&[u8]> {
        if self.bytes.len() > 2 * self.max_bytes {
            self.keep_last_bytes(self.max_bytes);
        }
        self.bytes.reserve(64 << 10);
        let count = stdout.read_buf(&mut self.bytes).await.ok().filter(|count| *count > 0)?;
        Some(&self.bytes[self.bytes.len() - count..])
    }

    /// Reads the output that an exited command left in the pipe. Never waits, so no timeout can truncate a result.
    pub(super) fn drain_pipe(&mut self, stdout: &ChildStdout) -> &[u8] {
        let before = self.bytes.len();
        let mut chunk = [0; 4096];
        while self.bytes.len() - before < DRAIN_BYTES_MAX
            && let Ok(count @ 1..) = read(stdout, &mut chunk[..])
        {
            self.bytes.extend_from_slice(&chunk[..count]);
        }
        &self.bytes[before..]
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::{Write as _, pipe},
        os::fd::OwnedFd,
    };

    use super::*;

    #[tokio::test]
    async fn pipe_is_drained_while_another_process_holds_it_open() -> std::io::Result<()> {
        let (reader, mut writer) = pipe()?;
        let stdout = ChildStdout::from_std(OwnedFd::from(reader).into())?;
        let mut kept = OutputTail::new(1 << 20);
        assert_eq!(kept.drain_pipe(&stdout), b"");
        (0..4).try_for_each(|_| writer.write_all(&[b'x'; 1000]))?;
        assert_eq!(kept.drain_pipe(&stdout), [b'x'; 4000]);
        assert_eq!(kept.bytes.len(), 4000);
        Ok(())
    }
}
