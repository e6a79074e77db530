//! Standard error: lines for people, the log, progress bars and panics. All of it passes the queue of `outlet.rs`, so
//! nothing here waits for a reader.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    env,
    io::{self, IsTerminal as _},
    mem, panic,
    process::ExitCode,
    sync::{Mutex, PoisonError},
    thread,
};

use indicatif::{ProgressBar, ProgressDrawTarget, TermLike};
use rustix::termios::tcgetwinsize;

use crate::{
    exit::{Exit, Failure},
    terminal::{
        outlet::{self, Stream},
        visible::visible_lines,
    },
};

/// How often a bar is drawn at most. Times a second.
const DRAWN_HZ: u8 = 20;
/// Width of a terminal that does not tell it. Columns.
const COLUMNS: u16 = 80;

/// Writes a line.
pub fn line(text: &str) {
    write(format!("{text}\n"));
}

/// Writes bytes as they are.
pub fn write(bytes: impl AsRef<[u8]>) {
    Stream::Err.push(bytes.as_ref());
}

impl Failure {
    /// Tells the user on stderr, in which nothing of others commands the terminal: one line for the error and one for
    /// each cause, and gives the code to end with.
    pub fn report(self, program: &str) -> ExitCode {
        let (exit, text, causes) = match self {
            Self::ReaderGone => return Exit::Ok.into(),
            Self::Code(code) => return code.into(),
            Self::Told { exit, text, causes } => (exit, text, causes),
        };
        let mut said = format!("{program}: {text}\n");
        causes.iter().for_each(|cause| said += &format!("  because: {cause}\n"));
        Stream::Err.push_last(visible_lines(&said).as_bytes());
        exit.into()
    }
}

/// Whether it is a terminal that knows colours and can move its cursor.
pub(crate) fn is_screen() -> bool {
    io::stderr().is_terminal() && env::var_os("TERM").is_none_or(|term| term != "dumb")
}

/// Stderr for the log, which hands over each line in one piece.
#[derive(Debug)]
pub struct Log;

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        write(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A progress bar of this length on a terminal; elsewhere nothing.
pub fn bar(length: Option<u64>) -> ProgressBar {
    let target = match is_screen() {
        true => ProgressDrawTarget::term_like_with_hz(Box::<Screen>::default(), DRAWN_HZ),
        false => ProgressDrawTarget::hidden(),
    };
    ProgressBar::with_draw_target(length, target)
}

/// Collects one picture of a bar, so that the queue takes it or drops it as a whole.
#[derive(Debug, Default)]
struct Screen(Mutex<String>);

impl Screen {
    /// Moves the cursor in the direction that terminals know by this letter.
    fn step(&self, count: usize, direction: char) -> io::Result<()> {
        if count == 0 { Ok(()) } else { self.write_str(&format!("\u{1b}[{count}{direction}")) }
    }
}

impl TermLike for Screen {
    fn width(&self) -> u16 {
        let size = tcgetwinsize(io::stderr()).ok();
        size.map(|size| size.ws_col).filter(|columns| *columns > 0).unwrap_or(COLUMNS)
    }

    fn move_cursor_up(&self, count: usize) -> io::Result<()> {
        self.step(count, 'A')
    }

    fn move_cursor_down(&self, count: usize) -> io::Result<()> {
        self.step(count, 'B')
    }

    fn move_cursor_right(&self, count: usize) -> io::Result<()> {
        self.step(count, 'C')
    }

    fn move_cursor_left(&self, count: usize) -> io::Result<()> {
        self.step(count, 'D')
    }

    fn write_line(&self, text: &str) -> io::Result<()> {
        self.write_str(&format!("{text}\n"))
    }

    fn write_str(&self, text: &str) -> io::Result<()> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push_str(text);
        Ok(())
    }

    fn clear_line(&self) -> io::Result<()> {
        self.write_str("\r\u{1b}[2K")
    }

    fn flush(&self) -> io::Result<()> {
        write(mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner)));
        Ok(())
    }
}

/// Sends the message of each panic through the queue, too.
pub(crate) fn take_panics() {
    panic::set_hook(Box::new(|panic| {
        let mut text = format!("thread '{}' {panic}\n", thread::current().name().unwrap_or("without a name"));
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            text += &backtrace.to_string();
        }
        Stream::Err.push_last(text.as_bytes());
        // A second panic would end the process without a further step.
        outlet::settle_stderr();
    }));
}
