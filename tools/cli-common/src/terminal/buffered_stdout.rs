//! Buffered stdout, which is written in large chunks and tolerates a closed pipe.
//!
//! Stdout may be a pipe to a slow reader. Writing from the thread that drives the connections would delay their
//! keep-alives, so all output goes through the queue in `output_queue.rs`.
//!
//! Only a write detects a closed pipe. A command that may wait a long time before its next write must also watch the
//! pipe ([`StdoutCloseWatcher`]). Otherwise `sequor tail | head -1` would run until the second record.

use std::{future::pending, io, os::fd::AsFd as _};

use tokio::net::unix::pipe::Sender;

use crate::{
    exit_codes::CliError,
    platform,
    terminal::{
        output_queue::{self, StdStream},
        stderr,
    },
};

/// Number of bytes buffered before a write.
const BUFFER_BYTES: usize = 256 << 10;

/// A buffered writer for stdout.
#[derive(Debug)]
pub struct BufferedStdout {
    pending: Vec<u8>,
}

impl Default for BufferedStdout {
    fn default() -> Self {
        Self::new()
    }
}

impl BufferedStdout {
    /// Creates a writer with an empty buffer.
    pub fn new() -> Self {
        Self { pending: Vec::with_capacity(BUFFER_BYTES) }
    }

    /// Returns the buffer, for appending bytes to it.
    pub fn buffer(&mut self) -> &mut Vec<u8> {
        &mut self.pending
    }

    /// Appends `text` and a newline to the buffer.
    pub fn push_line(&mut self, text: &str) {
        self.pending.extend_from_slice(text.as_bytes());
        self.pending.push(b'\n');
    }

    /// Appends `value` to the buffer as one line of JSON.
    pub fn push_json(&mut self, value: &impl serde::Serialize) {
        serde_json::to_writer(&mut self.pending, value)
            .expect("all map keys are strings, and writing to a Vec cannot fail");
        self.pending.push(b'\n');
    }

    /// Flushes the buffer if it is full.
    pub async fn flush_if_full(&mut self) -> Result<(), CliError> {
        if self.pending.len() < BUFFER_BYTES {
            return Ok(());
        }
        self.flush().await
    }

    /// Writes the buffer, and waits until stdout has accepted it.
    ///
    /// # Errors
    /// Returns [`CliError::BrokenPipe`] if the reader has closed the pipe, and another failure for any other write
    /// error.
    pub async fn flush(&mut self) -> Result<(), CliError> {
        StdStream::Out.push(&self.pending);
        self.pending.clear();
        output_queue::flush_stdout().await
    }
}

/// Detects when the reader of stdout goes away. This works for pipes and terminals.
#[derive(Debug)]
pub struct StdoutCloseWatcher {
    /// A handle to stdout that is only polled, or `None` if stdout cannot be watched. It is never written to, because
    /// it shares the mode of stdout, which may be blocking.
    polled_stdout: Option<Sender>,
}

impl StdoutCloseWatcher {
    /// Starts watching stdout. Must be called within a tokio runtime.
    pub fn start() -> Self {
        let out = io::stdout().as_fd().try_clone_to_owned().and_then(Sender::from_owned_fd_unchecked);
        // A regular file cannot be watched (EPERM), and has no reader. After any other error, a write detects the
        // closed pipe.
        Self { polled_stdout: out.ok() }
    }

    /// Waits until the reader has closed the pipe, and returns the matching failure. Cancel safe.
    pub async fn closed(&self) -> CliError {
        match &self.polled_stdout {
            Some(out) if platform::wait_for_closed_pipe(out).await.is_ok() => CliError::BrokenPipe,
            // There is nothing to watch, or the runtime is shutting down.
            _ => pending().await,
        }
    }
}

/// Prints a status line on stderr, prefixed with the program name: `sequor cron: …`.
pub fn print_notice(program: &str, text: &str) {
    stderr::write_line(&format!("{program}: {text}"));
}

/// Like [`print()`], but ignores a closed pipe. For commands whose exit code matters even if their output is not read.
///
/// # Errors
/// Fails on any write error except a broken pipe.
pub fn print_best_effort(text: &str) -> Result<(), CliError> {
    match print(text) {
        Err(CliError::BrokenPipe) => Ok(()),
        printed => printed,
    }
}

/// Queues `text` for stdout without waiting for the reader; the program waits when it exits. Meant for a few lines; use
/// a [`BufferedStdout`] for bulk data.
///
/// # Errors
/// Returns the error of an earlier write, as [`BufferedStdout::flush`] does.
pub fn print(text: &str) -> Result<(), CliError> {
    output_queue::check_stdout_write_error()?;
    StdStream::Out.push(text.as_bytes());
    Ok(())
}
