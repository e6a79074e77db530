//! The queues in front of stdout and stderr, and the threads that drain them.
//!
//! A write to stdout or stderr blocks while the reader is slow. A thread that renews leases or runs a broker must never
//! block, or unread output could let a lock expire while its command keeps running. So only the threads of this module
//! write to these streams.
//!
//! | | stdout | stderr |
//! |---|---|---|
//! | the queue is full | the writer blocks | lines are dropped, and a line reports how many |
//! | the program exits | it waits for the reader | it waits while the reader makes progress, up to a limit |
//! | a signal stops it | it waits briefly, and its exit code shows if output was lost | it waits briefly |
//!
//! The output of a supervised command counts as log output, and is dropped like the lines of stderr.
//!
//! If both streams refer to the same file, pipe or terminal, they share a queue, which preserves their order.

use std::{
    collections::VecDeque,
    io,
    os::fd::{AsFd as _, BorrowedFd},
    pin::pin,
    sync::{
        Arc, Condvar, LazyLock, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    fs::fstat,
    io::{Errno, ioctl_fionread, write},
    process::Signal,
};
use tokio::{sync::Notify, time::timeout};

use crate::{
    exit_codes::{CliError, wrap_action_error},
    terminal::humanize::format_ungrouped_count,
};

/// Maximum number of bytes queued for stderr.
const ERR_BYTES_MAX: usize = 1 << 20;
/// Maximum number of bytes queued for stdout: enough for the lines of a very long job.
const OUT_BYTES_MAX: usize = 64 << 20;
/// Reading a child command's output pauses while this many bytes are queued (backpressure).
const FORWARDED_BYTES_MAX: usize = 64 << 10;
/// Maximum size in bytes of an atomic write to a pipe (`PIPE_BUF`).
const ATOMIC_WRITE_BYTES: usize = 4096;
/// Interval between checks of a stalled reader.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long to wait for a reader to drain the queue.
#[derive(Clone, Copy, Debug)]
struct DrainTimeout {
    /// Maximum time without progress.
    idle: Duration,
    /// Maximum total time.
    total: Duration,
}

const DEFAULT_DRAIN_TIMEOUT: DrainTimeout =
    DrainTimeout { idle: Duration::from_secs(5), total: Duration::from_secs(60) };
const SIGNAL_DRAIN_TIMEOUT: DrainTimeout =
    DrainTimeout { idle: Duration::from_secs(1), total: Duration::from_secs(3) };

/// The number of the last termination signal received, or 0.
pub(crate) static SIGNAL: LazyLock<Arc<AtomicUsize>> = LazyLock::new(Arc::default);
/// Whether this process logs JSON. If so, the notice about dropped output is JSON too.
pub(crate) static IS_LOG_JSON: AtomicBool = AtomicBool::new(false);

static STDERR_WRITER: LazyLock<QueuedWriter> = LazyLock::new(QueuedWriter::new);
static STDOUT_WRITER: LazyLock<Option<QueuedWriter>> = LazyLock::new(|| {
    let file = |fd: BorrowedFd<'_>| fstat(fd).ok().map(|file| (file.st_dev, file.st_ino));
    (StdStream::Out.with_fd(file) != StdStream::Err.with_fd(file)).then(QueuedWriter::new)
});

/// Stdout or stderr of this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StdStream {
    /// Standard output.
    Out,
    /// Standard error.
    Err,
}

#[derive(Debug)]
enum OutputChunk {
    Bytes(StdStream, Vec<u8>),
    /// Marks the position at which output was dropped.
    Gap {
        lines: usize,
        bytes: usize,
    },
}

#[derive(Debug)]
struct QueuedWriter {
    queue: Mutex<OutputQueue>,
    /// Notifies waiters that a chunk was queued or written: `thread_wakeup` wakes threads, and `task_wakeup` wakes
    /// async tasks.
    thread_wakeup: Condvar,
    task_wakeup: Notify,
    /// Whether the writer thread could be spawned.
    has_writer_thread: OnceLock<bool>,
}

/// Invariant: for each stream, `queued_bytes_by_stream` is the size of its `chunks` plus the chunk that is being
/// written.
#[derive(Debug)]
struct OutputQueue {
    chunks: VecDeque<OutputChunk>,
    /// Queued bytes, indexed by stream.
    queued_bytes_by_stream: [usize; 2],
    is_writing: bool,
    /// When the reader last consumed output, or the queue was last empty.
    last_progress_at: Instant,
    /// Number of unread bytes in the pipe at the last check.
    unread_pipe_bytes: u64,
    /// The first error from writing to stdout that has not been reported yet.
    write_error: Option<Errno>,
    /// Whether the last byte written to stderr was a newline.
    stderr_ends_with_newline: bool,
}

impl StdStream {
    fn writer(self) -> &'static QueuedWriter {
        match self {
            Self::Out => STDOUT_WRITER.as_ref().unwrap_or(&STDERR_WRITER),
            Self::Err => &STDERR_WRITER,
        }
    }

    fn with_fd<T>(self, work: impl FnOnce(BorrowedFd<'_>) -> T) -> T {
        match self {
            Self::Out => work(io::stdout().as_fd()),
            Self::Err => work(io::stderr().as_fd()),
        }
    }

    fn max_queued_bytes(self) -> usize {
        match self {
            Self::Out => OUT_BYTES_MAX,
            Self::Err => ERR_BYTES_MAX,
        }
    }

    /// Queues bytes for this stream. If the queue is full, a push to stdout blocks, and a push to stderr drops the
    /// bytes.
    pub fn push(self, bytes: &[u8]) {
        let writer = self.writer();
        let mut queue = writer.lock();
        while self == Self::Out && queue.queued_bytes_by_stream[self as usize] >= OUT_BYTES_MAX {
            queue = writer.wait_for_change(queue);
        }
        queue.push_or_drop(self, bytes, self.max_queued_bytes());
        writer.wake_writer_thread(queue);
    }

    /// Queues the program's final message, even if the queue is full.
    pub(crate) fn push_final_message(self, bytes: &[u8]) {
        let writer = self.writer();
        let mut queue = writer.lock();
        queue.push_or_drop(self, bytes, 2 * self.max_queued_bytes());
        writer.wake_writer_thread(queue);
    }

    /// Queues output that a child command wrote to `pipe`. If the reader of this stream is slow, waits, which slows the
    /// command down (backpressure) and loses nothing. If the reader has stalled, stops waiting and may drop output,
    /// because a blocked command would hold its lock forever.
    pub async fn forward_child_output(self, bytes: &[u8], pipe: BorrowedFd<'_>) {
        let has_capacity = |queue: &mut OutputQueue| {
            let queued_bytes = queue.queued_bytes_by_stream[self as usize];
            queued_bytes < FORWARDED_BYTES_MAX
                // If the command has closed its pipe, accept more: at most one pipe buffer remains, and the caller is
                // waiting for the last line.
                || queued_bytes < ERR_BYTES_MAX / 2 && is_closed(pipe)
                || queue.reader_idle_time(self) >= DEFAULT_DRAIN_TIMEOUT.idle
        };

        let writer = self.writer();
        writer.wait_until(has_capacity).await;
        let mut queue = writer.lock();
        queue.push_or_drop(self, bytes, ERR_BYTES_MAX);
        writer.wake_writer_thread(queue);
    }
}

impl QueuedWriter {
    fn new() -> Self {
        Self {
            queue: Mutex::new(OutputQueue::new()),
            thread_wakeup: Condvar::new(),
            task_wakeup: Notify::new(),
            has_writer_thread: OnceLock::new(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, OutputQueue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until the queue changes or the poll interval elapses.
    fn wait_for_change<'a>(&self, queue: MutexGuard<'a, OutputQueue>) -> MutexGuard<'a, OutputQueue> {
        self.thread_wakeup.wait_timeout(queue, POLL_INTERVAL).unwrap_or_else(PoisonError::into_inner).0
    }

    async fn wait_until(&self, mut condition: impl FnMut(&mut OutputQueue) -> bool) {
        loop {
            let mut emptied = pin!(self.task_wakeup.notified());
            emptied.as_mut().enable();
            if condition(&mut self.lock()) {
                return;
            }
            let _timed_out = timeout(POLL_INTERVAL, emptied).await;
        }
    }

    fn wake_writer_thread(&'static self, queue: MutexGuard<'_, OutputQueue>) {
        drop(queue);
        let start = || thread::Builder::new().name("sequor-output".to_owned()).spawn(|| self.run()).is_ok();
        if *self.has_writer_thread.get_or_init(start) {
            self.thread_wakeup.notify_all();
        } else {
            // Without a writer thread, write synchronously, so that the program can still report why it exits.
            while self.write_next_chunk() {}
        }
    }

    fn run(&self) {
        loop {
            drop(self.thread_wakeup.wait_while(self.lock(), |queue| queue.chunks.is_empty()));
            self.write_next_chunk();
        }
    }

    /// Writes the oldest chunk. Returns false if the queue is empty.
    fn write_next_chunk(&self) -> bool {
        let mut queue = self.lock();
        let Some(chunk) = queue.chunks.pop_front() else { return false };
        let is_line_ended = queue.stderr_ends_with_newline;
        queue.is_writing = true;
        drop(queue);

        let (stream, queued_bytes, bytes) = match chunk {
            OutputChunk::Bytes(stream, bytes) => (stream, bytes.len(), bytes),
            OutputChunk::Gap { lines, bytes } if !std::ptr::eq(self, StdStream::Err.writer()) => {
                StdStream::Err
                    .push((dropped_output_notice(lines, bytes, "standard output") + "\n").as_bytes());
                (StdStream::Out, 0, Vec::new())
            }
            OutputChunk::Gap { lines, bytes } => {
                let line = if is_line_ended { "" } else { "\n" };
                let dropped = dropped_output_notice(lines, bytes, "standard error");
                (StdStream::Err, 0, format!("{line}{dropped}\n").into_bytes())
            }
        };

        let written = stream.with_fd(|fd| self.write(stream, fd, &bytes));
        let mut queue = self.lock();
        queue.queued_bytes_by_stream[stream as usize] -= queued_bytes;
        queue.is_writing = false;
        match stream {
            StdStream::Out => queue.write_error = queue.write_error.or(written.err()),
            // A write error on stderr cannot be reported anywhere.
            StdStream::Err => queue.stderr_ends_with_newline = bytes.ends_with(b"\n"),
        }

        drop(queue);
        self.thread_wakeup.notify_all();
        self.task_wakeup.notify_waiters();
        true
    }

    fn write(&self, stream: StdStream, fd: BorrowedFd<'_>, mut bytes: &[u8]) -> Result<(), Errno> {
        // Small writes reveal that a slow reader is still making progress.
        let max_write = if stream == StdStream::Err { ATOMIC_WRITE_BYTES } else { usize::MAX };
        while !bytes.is_empty() {
            match write(fd, &bytes[..bytes.len().min(max_write)]) {
                Ok(0) => return Err(Errno::IO),
                Ok(count) => {
                    bytes = &bytes[count..];
                    self.lock().last_progress_at = Instant::now();
                }
                Err(Errno::INTR) => {}
                // Another program has made the pipe non-blocking.
                Err(Errno::AGAIN) => _ = poll(&mut [PollFd::new(&fd, PollFlags::OUT)], None),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl OutputQueue {
    fn new() -> Self {
        let chunks = VecDeque::new();
        let last_progress_at = Instant::now();
        Self {
            chunks,
            queued_bytes_by_stream: [0; 2],
            is_writing: false,
            last_progress_at,
            unread_pipe_bytes: 0,
            write_error: None,
            stderr_ends_with_newline: true,
        }
    }

    fn is_empty(&self) -> bool {
        self.chunks.is_empty() && !self.is_writing
    }

    /// Queues bytes, or counts them as dropped if `max_bytes` bytes are already queued.
    fn push_or_drop(&mut self, stream: StdStream, new: &[u8], max_bytes: usize) {
        if new.is_empty() {
            return;
        }

        if self.is_empty() {
            self.last_progress_at = Instant::now();
        }

        if self.queued_bytes_by_stream[stream as usize] >= max_bytes {
            let ends = new.iter().filter(|byte| **byte == b'\n').count();
            match self.chunks.back_mut() {
                Some(OutputChunk::Gap { lines, bytes }) => {
                    *lines += ends;
                    *bytes += new.len();
                }
                _ => self.chunks.push_back(OutputChunk::Gap { lines: ends, bytes: new.len() }),
            }
            return;
        }

        self.queued_bytes_by_stream[stream as usize] += new.len();
        match self.chunks.back_mut() {
            Some(OutputChunk::Bytes(last, bytes))
                if *last == stream && bytes.len() + new.len() <= ATOMIC_WRITE_BYTES =>
            {
                bytes.extend_from_slice(new);
            }
            _ => self.chunks.push_back(OutputChunk::Bytes(stream, new.to_vec())),
        }
    }

    /// Returns how long the reader has made no progress. A pipe accepts writes again only after a whole page is read,
    /// so this also checks how many bytes the pipe holds.
    fn reader_idle_time(&mut self, stream: StdStream) -> Duration {
        let unread = stream.with_fd(|fd| ioctl_fionread(fd)).unwrap_or(0);
        if std::mem::replace(&mut self.unread_pipe_bytes, unread) > unread {
            self.last_progress_at = Instant::now();
        }
        self.last_progress_at.elapsed()
    }

    /// Returns whether a termination signal has arrived, and the short drain timeout has expired.
    fn is_timed_out_after_signal(&mut self, stream: StdStream) -> bool {
        static SINCE: OnceLock<Instant> = OnceLock::new();
        SIGNAL.load(Ordering::Relaxed) != 0
            && self.is_drain_timed_out(stream, SIGNAL_DRAIN_TIMEOUT, *SINCE.get_or_init(Instant::now))
    }

    fn is_drain_timed_out(&mut self, stream: StdStream, timeout: DrainTimeout, since: Instant) -> bool {
        self.reader_idle_time(stream) >= timeout.idle || since.elapsed() >= timeout.total
    }

    fn take_error(&mut self) -> Result<(), CliError> {
        self.write_error.take().map_or(Ok(()), |error| Err(stdout_write_error(error.into())))
    }
}

/// Converts an error from writing to stdout into a failure.
pub fn stdout_write_error(error: io::Error) -> CliError {
    match error.kind() {
        io::ErrorKind::BrokenPipe => CliError::BrokenPipe,
        _ => wrap_action_error("write to standard output")(error),
    }
}

/// Returns the line that replaces dropped output.
fn dropped_output_notice(lines: usize, bytes: usize, output: &str) -> String {
    let line_count = format_ungrouped_count(lines as u64, "line");
    let size = format_ungrouped_count(bytes as u64, "byte");
    let message = format!("dropped {line_count} ({size}) here: {output} was not read in time");
    if IS_LOG_JSON.load(Ordering::Relaxed) {
        let timestamp = jiff::Timestamp::now().to_string();
        let line = serde_json::json!({
            "timestamp": timestamp, "level": "WARN", "message": message, "lines": lines, "bytes": bytes,
        });
        line.to_string()
    } else {
        format!("sequor: {message}")
    }
}

/// Returns whether all writers have closed this pipe.
fn is_closed(pipe: BorrowedFd<'_>) -> bool {
    let mut fds = [PollFd::new(&pipe, PollFlags::empty())];
    poll(&mut fds, Some(&Timespec::default())).is_ok() && fds[0].revents().contains(PollFlags::HUP)
}

/// Checks whether an earlier write to stdout failed.
///
/// # Errors
/// Returns the write error. Each error is returned only once.
pub fn check_stdout_write_error() -> Result<(), CliError> {
    StdStream::Out.writer().lock().take_error()
}

/// Waits until everything queued for stdout has been written.
///
/// # Errors
/// Fails in the same cases as [`check_stdout_write_error`].
pub async fn flush_stdout() -> Result<(), CliError> {
    StdStream::Out
        .writer()
        .wait_until(|queue| queue.queued_bytes_by_stream[StdStream::Out as usize] == 0)
        .await;
    check_stdout_write_error()
}

/// Like [`flush_stdout`], but blocks the thread. Call it at the end of a command.
///
/// # Errors
/// Fails like [`flush_stdout`]. Also fails with a signal's exit code if that signal arrives during the wait.
pub fn flush_stdout_blocking() -> Result<(), CliError> {
    let writer = StdStream::Out.writer();
    let mut queue = writer.lock();
    while queue.queued_bytes_by_stream[StdStream::Out as usize] > 0 {
        if queue.is_timed_out_after_signal(StdStream::Out) {
            return Err(CliError::Code(128 + u8::try_from(SIGNAL.load(Ordering::Relaxed)).unwrap_or(0)));
        }
        queue = writer.wait_for_change(queue);
    }
    queue.take_error()
}

/// Waits for stderr to drain for as long as its reader makes progress, up to a limit.
pub(crate) fn flush_stderr_blocking() {
    wait_for_stderr_drain(DEFAULT_DRAIN_TIMEOUT);
}

/// Waits briefly for stderr to drain, because the process may be about to die.
pub(crate) fn flush_stderr_briefly() {
    wait_for_stderr_drain(DrainTimeout { idle: 5 * POLL_INTERVAL, total: 5 * POLL_INTERVAL });
}

fn wait_for_stderr_drain(timeout: DrainTimeout) {
    let writer = StdStream::Err.writer();
    let since = Instant::now();
    let mut queue = writer.lock();
    while !(queue.is_empty()
        || queue.is_timed_out_after_signal(StdStream::Err)
        || queue.is_drain_timed_out(StdStream::Err, timeout, since))
    {
        queue = writer.wait_for_change(queue);
    }
}

/// Shortens the time for which the program waits for its output to be read when it exits, as after SIGTERM.
pub fn shorten_drain_timeout() {
    SIGNAL.store(Signal::TERM.as_raw().unsigned_abs() as usize, Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_output_is_counted_at_its_position() {
        let mut queue = OutputQueue::new();
        for line in ["one\n", "two\n", "three\n", "four\nfive\n"] {
            queue.push_or_drop(StdStream::Err, line.as_bytes(), 8);
        }
        queue.push_or_drop(StdStream::Out, b"data\n", 8);
        queue.push_or_drop(StdStream::Err, b"last\n", 16);

        let rendered = queue.chunks.iter().map(|chunk| match chunk {
            OutputChunk::Bytes(stream, bytes) => format!("{stream:?} {}", bytes.escape_ascii()),
            OutputChunk::Gap { lines, bytes } => format!("{lines} lines, {bytes} bytes"),
        });
        let expected = [r"Err one\ntwo\n", "3 lines, 16 bytes", r"Out data\n", r"Err last\n"];
        assert_eq!(rendered.collect::<Vec<_>>(), expected);
        assert_eq!(queue.queued_bytes_by_stream, [5, 13]);
    }
}
