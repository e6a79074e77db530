//! The queues before stdout and stderr, and the threads that empty them.
//!
//! A write waits for whoever reads. A thread that renews leases or runs a broker must wait for nobody: else a log that
//! is not read lets a lock end while its command works on. So only the threads of this file write.
//!
//! | | stdout | stderr |
//! |---|---|---|
//! | the queue is full | the writer waits | the lines are dropped, and a line says how many |
//! | the program ends | it waits for the reader | it waits for as long as the reader reads, within a limit |
//! | a signal ends it | it waits a moment, and its exit code says if something is left | it waits a moment |
//!
//! What a command prints is part of the log, and is dropped like the lines of stderr.
//!
//! If both lead to the same file, pipe or terminal, they share a queue, and keep their order.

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
    exit::{Failure, cannot},
    terminal::words::plain_count,
};

/// What may wait for the reader of stderr. Bytes.
const ERR_BYTES_MAX: usize = 1 << 20;
/// What may wait for the reader of stdout: the lines of a very long job. Bytes.
const OUT_BYTES_MAX: usize = 64 << 20;
/// While this much waits, the output of a command is not read. Bytes.
const PASSED_BYTES_MAX: usize = 64 << 10;
/// What a pipe takes in one piece, whoever else writes to it. Bytes.
const WHOLE_BYTES: usize = 4096;
/// Pause between two looks at a reader that does not read.
const LOOK: Duration = Duration::from_millis(20);

/// How long a reader is waited for.
#[derive(Clone, Copy, Debug)]
struct Patience {
    /// While it takes nothing.
    idle: Duration,
    /// In all.
    total: Duration,
}

const USUAL: Patience = Patience { idle: Duration::from_secs(5), total: Duration::from_secs(60) };
const AFTER_A_SIGNAL: Patience = Patience { idle: Duration::from_secs(1), total: Duration::from_secs(3) };

/// The number of the last signal that has asked for an end; 0 before.
pub(crate) static SIGNAL: LazyLock<Arc<AtomicUsize>> = LazyLock::new(Arc::default);
/// Whether the log of this process is JSON. Then so is the line that says what was dropped.
pub(crate) static IS_LOG_JSON: AtomicBool = AtomicBool::new(false);

static OF_STDERR: LazyLock<Outlet> = LazyLock::new(Outlet::new);
static OF_STDOUT: LazyLock<Option<Outlet>> = LazyLock::new(|| {
    let file = |fd: BorrowedFd<'_>| fstat(fd).ok().map(|file| (file.st_dev, file.st_ino));
    (Stream::Out.with_fd(file) != Stream::Err.with_fd(file)).then(Outlet::new)
});

/// One of the two outputs of this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stream {
    /// Standard output.
    Out,
    /// Standard error.
    Err,
}

#[derive(Debug)]
enum Piece {
    Bytes(Stream, Vec<u8>),
    /// What was dropped in this place.
    Gap {
        lines: usize,
        bytes: usize,
    },
}

#[derive(Debug)]
struct Outlet {
    queue: Mutex<Queue>,
    /// A piece has come or gone: for threads, and for tasks.
    changed: Condvar,
    emptied: Notify,
    /// Whether the system has given a thread.
    has_thread: OnceLock<bool>,
}

/// Invariant: `held` is the size of `pieces` and of the piece that is being written, for each stream.
#[derive(Debug)]
struct Queue {
    pieces: VecDeque<Piece>,
    /// Bytes.
    held: [usize; 2],
    is_writing: bool,
    /// When the reader last took something, or had nothing to take.
    moved: Instant,
    /// What the pipe held at the last look. Bytes.
    unread: u64,
    /// Why stdout has refused something, until somebody is told.
    refusal: Option<Errno>,
    /// Whether the last byte of stderr has ended a line.
    is_line_ended: bool,
}

impl Stream {
    fn outlet(self) -> &'static Outlet {
        match self {
            Self::Out => OF_STDOUT.as_ref().unwrap_or(&OF_STDERR),
            Self::Err => &OF_STDERR,
        }
    }

    fn with_fd<T>(self, work: impl FnOnce(BorrowedFd<'_>) -> T) -> T {
        match self {
            Self::Out => work(io::stdout().as_fd()),
            Self::Err => work(io::stderr().as_fd()),
        }
    }

    fn bytes_max(self) -> usize {
        match self {
            Self::Out => OUT_BYTES_MAX,
            Self::Err => ERR_BYTES_MAX,
        }
    }

    /// Queues bytes. See the file's header for a queue that is full.
    pub fn push(self, bytes: &[u8]) {
        let outlet = self.outlet();
        let mut queue = outlet.lock();
        while self == Self::Out && queue.held[self as usize] >= OUT_BYTES_MAX {
            queue = outlet.wait(queue);
        }
        queue.add(self, bytes, self.bytes_max());
        outlet.wake(queue);
    }

    /// Queues why the program ends, also if the queue is full.
    pub(crate) fn push_last(self, bytes: &[u8]) {
        let outlet = self.outlet();
        let mut queue = outlet.lock();
        queue.add(self, bytes, 2 * self.bytes_max());
        outlet.wake(queue);
    }

    /// Queues what a command has written into this pipe, for the log. A slow reader slows the command down, and loses
    /// nothing. A reader that takes nothing does not stop it: that would keep its lock from others.
    pub async fn pass_on(self, bytes: &[u8], pipe: BorrowedFd<'_>) {
        let has_room = |queue: &mut Queue| {
            let held = queue.held[self as usize];
            held < PASSED_BYTES_MAX
                // The rest is no more than the pipe holds, and somebody waits for its last line.
                || held < ERR_BYTES_MAX / 2 && is_closed(pipe)
                || queue.idle(self) >= USUAL.idle
        };
        let outlet = self.outlet();
        outlet.until(has_room).await;
        let mut queue = outlet.lock();
        queue.add(self, bytes, ERR_BYTES_MAX);
        outlet.wake(queue);
    }
}

impl Outlet {
    fn new() -> Self {
        let (changed, emptied, has_thread) = Default::default();
        Self { queue: Mutex::new(Queue::new()), changed, emptied, has_thread }
    }

    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for a change, or until the next look.
    fn wait<'a>(&self, queue: MutexGuard<'a, Queue>) -> MutexGuard<'a, Queue> {
        self.changed.wait_timeout(queue, LOOK).unwrap_or_else(PoisonError::into_inner).0
    }

    async fn until(&self, mut condition: impl FnMut(&mut Queue) -> bool) {
        loop {
            let mut emptied = pin!(self.emptied.notified());
            emptied.as_mut().enable();
            if condition(&mut self.lock()) {
                return;
            }
            let _look = timeout(LOOK, emptied).await;
        }
    }

    fn wake(&'static self, queue: MutexGuard<'_, Queue>) {
        drop(queue);
        let start = || thread::Builder::new().name("sequor-output".to_owned()).spawn(|| self.run()).is_ok();
        if *self.has_thread.get_or_init(start) {
            self.changed.notify_all();
        } else {
            // A program that gets no thread still has to say why it ends.
            while self.write_next() {}
        }
    }

    fn run(&self) {
        loop {
            drop(self.changed.wait_while(self.lock(), |queue| queue.pieces.is_empty()));
            self.write_next();
        }
    }

    /// Writes the oldest piece. False if there is none.
    fn write_next(&self) -> bool {
        let mut queue = self.lock();
        let Some(piece) = queue.pieces.pop_front() else { return false };
        let is_line_ended = queue.is_line_ended;
        queue.is_writing = true;
        drop(queue);
        let (stream, held, bytes) = match piece {
            Piece::Bytes(stream, bytes) => (stream, bytes.len(), bytes),
            Piece::Gap { lines, bytes } if !std::ptr::eq(self, Stream::Err.outlet()) => {
                Stream::Err.push((dropped(lines, bytes, "standard output") + "\n").as_bytes());
                (Stream::Out, 0, Vec::new())
            }
            Piece::Gap { lines, bytes } => {
                let line = if is_line_ended { "" } else { "\n" };
                let dropped = dropped(lines, bytes, "standard error");
                (Stream::Err, 0, format!("{line}{dropped}\n").into_bytes())
            }
        };
        let written = stream.with_fd(|fd| self.write(stream, fd, &bytes));
        let mut queue = self.lock();
        queue.held[stream as usize] -= held;
        queue.is_writing = false;
        match stream {
            Stream::Out => queue.refusal = queue.refusal.or(written.err()),
            // If stderr refuses it, there is nobody to tell.
            Stream::Err => queue.is_line_ended = bytes.ends_with(b"\n"),
        }
        drop(queue);
        self.changed.notify_all();
        self.emptied.notify_waiters();
        true
    }

    fn write(&self, stream: Stream, fd: BorrowedFd<'_>, mut bytes: &[u8]) -> Result<(), Errno> {
        // Small writes show that a slow reader still reads.
        let most = if stream == Stream::Err { WHOLE_BYTES } else { usize::MAX };
        while !bytes.is_empty() {
            match write(fd, &bytes[..bytes.len().min(most)]) {
                Ok(0) => return Err(Errno::IO),
                Ok(count) => {
                    bytes = &bytes[count..];
                    self.lock().moved = Instant::now();
                }
                Err(Errno::INTR) => {}
                // Another program has set the pipe not to block.
                Err(Errno::AGAIN) => _ = poll(&mut [PollFd::new(&fd, PollFlags::OUT)], None),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl Queue {
    fn new() -> Self {
        let (pieces, moved) = (VecDeque::new(), Instant::now());
        Self { pieces, held: [0; 2], is_writing: false, moved, unread: 0, refusal: None, is_line_ended: true }
    }

    fn is_empty(&self) -> bool {
        self.pieces.is_empty() && !self.is_writing
    }

    /// Adds bytes, or counts them if so many are held already.
    fn add(&mut self, stream: Stream, new: &[u8], held_max: usize) {
        if new.is_empty() {
            return;
        }
        if self.is_empty() {
            self.moved = Instant::now();
        }
        if self.held[stream as usize] >= held_max {
            let ends = new.iter().filter(|byte| **byte == b'\n').count();
            match self.pieces.back_mut() {
                Some(Piece::Gap { lines, bytes }) => (*lines, *bytes) = (*lines + ends, *bytes + new.len()),
                _ => self.pieces.push_back(Piece::Gap { lines: ends, bytes: new.len() }),
            }
            return;
        }
        self.held[stream as usize] += new.len();
        match self.pieces.back_mut() {
            Some(Piece::Bytes(last, bytes)) if *last == stream && bytes.len() + new.len() <= WHOLE_BYTES => {
                bytes.extend_from_slice(new);
            }
            _ => self.pieces.push_back(Piece::Bytes(stream, new.to_vec())),
        }
    }

    /// How long the reader has taken nothing. A pipe has room only after a whole page is read, so this also asks the
    /// pipe how much it holds.
    fn idle(&mut self, stream: Stream) -> Duration {
        let unread = stream.with_fd(|fd| ioctl_fionread(fd)).unwrap_or(0);
        if std::mem::replace(&mut self.unread, unread) > unread {
            self.moved = Instant::now();
        }
        self.moved.elapsed()
    }

    /// Whether a signal has asked for an end, and the reader has had its moment.
    fn is_given_up(&mut self, stream: Stream) -> bool {
        static SINCE: OnceLock<Instant> = OnceLock::new();
        SIGNAL.load(Ordering::Relaxed) != 0
            && self.is_over(stream, AFTER_A_SIGNAL, *SINCE.get_or_init(Instant::now))
    }

    fn is_over(&mut self, stream: Stream, patience: Patience, since: Instant) -> bool {
        self.idle(stream) >= patience.idle || since.elapsed() >= patience.total
    }

    fn refused(&mut self) -> Result<(), Failure> {
        self.refusal.take().map_or(Ok(()), |error| Err(failed(error.into())))
    }
}

/// What it means that stdout has refused something.
pub fn failed(error: io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::ReaderGone,
        _ => cannot("write to standard output")(error),
    }
}

/// The line that stands in the place of what was dropped.
fn dropped(lines: usize, bytes: usize, output: &str) -> String {
    let (some, size) = (plain_count(lines as u64, "line"), plain_count(bytes as u64, "byte"));
    let message = format!("dropped {some} ({size}) here: {output} was not read in time");
    match IS_LOG_JSON.load(Ordering::Relaxed) {
        true => {
            let timestamp = jiff::Timestamp::now().to_string();
            let line = serde_json::json!({
                "timestamp": timestamp, "level": "WARN", "message": message, "lines": lines, "bytes": bytes,
            });
            line.to_string()
        }
        false => format!("sequor: {message}"),
    }
}

/// Whether nobody can write to this pipe any more.
fn is_closed(pipe: BorrowedFd<'_>) -> bool {
    let mut asked = [PollFd::new(&pipe, PollFlags::empty())];
    poll(&mut asked, Some(&Timespec::default())).is_ok() && asked[0].revents().contains(PollFlags::HUP)
}

/// Whether stdout has taken what was written so far.
///
/// # Errors
/// Why it has not. Each refusal is told once.
pub fn refused() -> Result<(), Failure> {
    Stream::Out.outlet().lock().refused()
}

/// Waits until stdout has taken all that is queued.
///
/// # Errors
/// As [`refused`].
pub async fn written() -> Result<(), Failure> {
    Stream::Out.outlet().until(|queue| queue.held[Stream::Out as usize] == 0).await;
    refused()
}

/// As [`written`], for a command that has done its work: it blocks the thread.
///
/// # Errors
/// Also the exit code of a signal that has ended the wait.
pub fn finish_stdout() -> Result<(), Failure> {
    let outlet = Stream::Out.outlet();
    let mut queue = outlet.lock();
    while queue.held[Stream::Out as usize] > 0 {
        if queue.is_given_up(Stream::Out) {
            return Err(Failure::Code(128 + u8::try_from(SIGNAL.load(Ordering::Relaxed)).unwrap_or(0)));
        }
        queue = outlet.wait(queue);
    }
    queue.refused()
}

/// Waits for the reader of stderr, as the file's header says.
pub(crate) fn finish_stderr() {
    wait_for_stderr(USUAL);
}

/// Gives the reader of stderr a moment, because the process may be about to die.
pub(crate) fn settle_stderr() {
    wait_for_stderr(Patience { idle: 5 * LOOK, total: 5 * LOOK });
}

fn wait_for_stderr(patience: Patience) {
    let (outlet, since) = (Stream::Err.outlet(), Instant::now());
    let mut queue = outlet.lock();
    while !(queue.is_empty() || queue.is_given_up(Stream::Err) || queue.is_over(Stream::Err, patience, since))
    {
        queue = outlet.wait(queue);
    }
}

/// From now on the end waits for readers as it does after SIGTERM.
pub fn hurry() {
    SIGNAL.store(Signal::TERM.as_raw().unsigned_abs() as usize, Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_finds_no_room_is_counted_in_its_place() {
        let mut queue = Queue::new();
        for line in ["one\n", "two\n", "three\n", "four\nfive\n"] {
            queue.add(Stream::Err, line.as_bytes(), 8);
        }
        queue.add(Stream::Out, b"data\n", 8);
        queue.add(Stream::Err, b"last\n", 16);
        let shown = queue.pieces.iter().map(|piece| match piece {
            Piece::Bytes(stream, bytes) => format!("{stream:?} {}", bytes.escape_ascii()),
            Piece::Gap { lines, bytes } => format!("{lines} lines, {bytes} bytes"),
        });
        let expected = [r"Err one\ntwo\n", "3 lines, 16 bytes", r"Out data\n", r"Err last\n"];
        assert_eq!(shown.collect::<Vec<_>>(), expected);
        assert_eq!(queue.held, [5, 13]);
    }
}
