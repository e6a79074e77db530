//! Standard output: collected in memory, written in large pieces, and silent when its reader is gone.
//!
//! Stdout may be a pipe into a slow reader. A write from the thread that drives the connections would delay their
//! keep-alives. So all of it passes the queue of `outlet.rs`.
//!
//! Only a write notices that the reader is gone. A command that may wait long before its next write must also ask the
//! system ([`Reader`]). Otherwise `sequor tail | head -1` would run until the second record.

use std::{future::pending, io, os::fd::AsFd as _};

use tokio::{io::Interest, net::unix::pipe::Sender};

use crate::{
    exit::Failure,
    terminal::{
        outlet::{self, Stream},
        stderr,
    },
};

/// What is collected before it is written. Bytes.
const PIECE_BYTES: usize = 256 << 10;

/// Standard output.
#[derive(Debug)]
pub struct Output {
    pending: Vec<u8>,
}

impl Default for Output {
    fn default() -> Self {
        Self::new()
    }
}

impl Output {
    /// With nothing collected.
    pub fn new() -> Self {
        Self { pending: Vec::with_capacity(PIECE_BYTES) }
    }

    /// What is collected, to add bytes to.
    pub fn buffer(&mut self) -> &mut Vec<u8> {
        &mut self.pending
    }

    /// Adds a line.
    pub fn line(&mut self, text: &str) {
        self.pending.extend_from_slice(text.as_bytes());
        self.pending.push(b'\n');
    }

    /// Adds `value` as one line of JSON.
    pub fn push_json(&mut self, value: &impl serde::Serialize) {
        serde_json::to_writer(&mut self.pending, value)
            .expect("what is printed has string keys and goes to memory");
        self.pending.push(b'\n');
    }

    /// Writes what is collected, if it is enough to be worth it.
    pub async fn settle(&mut self) -> Result<(), Failure> {
        if self.pending.len() < PIECE_BYTES {
            return Ok(());
        }
        self.flush().await
    }

    /// Writes all that is collected.
    ///
    /// # Errors
    /// [`Failure::ReaderGone`] when the other end of a pipe was closed.
    pub async fn flush(&mut self) -> Result<(), Failure> {
        Stream::Out.push(&self.pending);
        self.pending.clear();
        outlet::written().await
    }
}

/// Who reads what we write, as far as the system tells: of a pipe and of a terminal, it does.
#[derive(Debug)]
pub struct Reader {
    /// None where there is nothing to watch. Never written to: it shares the mode of stdout, which may block.
    out: Option<Sender>,
}

impl Reader {
    /// The reader of stdout. To be called in a runtime.
    pub fn of_stdout() -> Self {
        let out = io::stdout().as_fd().try_clone_to_owned().and_then(Sender::from_owned_fd_unchecked);
        // A file cannot be watched (EPERM), and has no reader that could go. Where it fails otherwise, a write tells.
        Self { out: out.ok() }
    }

    /// Waits until nobody reads any more: the other end of the pipe is closed. Cancel safe.
    pub async fn gone(&self) -> Failure {
        match &self.out {
            Some(out) if out.ready(Interest::ERROR).await.is_ok() => Failure::ReaderGone,
            // Nothing to watch; or the runtime is shutting down.
            _ => pending().await,
        }
    }
}

/// Says something on stderr, for people who wait: `sequor cron: it waits`.
pub fn say(program: &str, text: &str) {
    stderr::line(&format!("{program}: {text}"));
}

/// As [`print`], and goes on when the reader has gone: for a command whose verdict counts also when nobody reads along.
///
/// # Errors
/// If stdout takes nothing for another reason.
pub fn tell(text: &str) -> Result<(), Failure> {
    match print(text) {
        Err(Failure::ReaderGone) => Ok(()),
        printed => printed,
    }
}

/// Hands `text` to stdout, and does not wait for the reader: the end of the program does. For a few lines; data go
/// through an [`Output`].
///
/// # Errors
/// As [`Output::flush`], of what was printed before.
pub fn print(text: &str) -> Result<(), Failure> {
    outlet::refused()?;
    Stream::Out.push(text.as_bytes());
    Ok(())
}
