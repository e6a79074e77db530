//! Stderr: messages, logs, progress bars and panics. Everything goes through the queue in `output_queue.rs`, so nothing
//! here blocks on a reader.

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
    exit_codes::{CliError, CliExitCode},
    terminal::{
        output_queue::{self, StdStream},
        sanitize::sanitize_lines,
    },
};

/// Maximum number of times per second that a progress bar is redrawn.
const REDRAW_HZ: u8 = 20;
/// Width in columns of a terminal that does not report its size.
const DEFAULT_COLUMNS: u16 = 80;

/// Writes a line to stderr.
pub fn write_line(text: &str) {
    write(format!("{text}\n"));
}

/// Writes bytes to stderr unchanged.
pub fn write(bytes: impl AsRef<[u8]>) {
    StdStream::Err.push(bytes.as_ref());
}

impl CliError {
    /// Prints the failure on stderr with control characters escaped: one line for the error, and one for each cause.
    /// Returns the exit code.
    pub fn print_to_stderr(self, program: &str) -> ExitCode {
        let (exit, text, causes) = match self {
            Self::BrokenPipe => return CliExitCode::Ok.into(),
            Self::Code(code) => return code.into(),
            Self::Message { exit, text, causes, .. } => (exit, text, causes),
        };
        let mut message = format!("{program}: {text}\n");
        causes.iter().for_each(|cause| message += &format!("  because: {cause}\n"));
        StdStream::Err.push_final_message(sanitize_lines(&message).as_bytes());
        exit.into()
    }
}

/// Returns whether stderr is a terminal that supports colors and cursor movement.
pub(crate) fn is_ansi_terminal() -> bool {
    io::stderr().is_terminal() && env::var_os("TERM").is_none_or(|term| term != "dumb")
}

/// The writer for log lines, each of which arrives in a single write.
#[derive(Debug)]
pub struct LogWriter;

impl io::Write for LogWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        write(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns a progress bar of this length, which is hidden unless stderr is a terminal.
pub fn terminal_progress_bar(length: Option<u64>) -> ProgressBar {
    let target = if is_ansi_terminal() {
        ProgressDrawTarget::term_like_with_hz(Box::<FrameBuffer>::default(), REDRAW_HZ)
    } else {
        ProgressDrawTarget::hidden()
    };
    ProgressBar::with_draw_target(length, target)
}

/// Buffers one frame of a progress bar, so that the queue accepts or drops it as a whole.
#[derive(Debug, Default)]
struct FrameBuffer(Mutex<String>);

impl FrameBuffer {
    /// Moves the cursor. `direction` is the final letter of the ANSI escape sequence.
    fn move_cursor(&self, count: usize, direction: char) -> io::Result<()> {
        if count == 0 { Ok(()) } else { self.write_str(&format!("\u{1b}[{count}{direction}")) }
    }
}

impl TermLike for FrameBuffer {
    fn width(&self) -> u16 {
        let size = tcgetwinsize(io::stderr()).ok();
        size.map(|size| size.ws_col).filter(|columns| *columns > 0).unwrap_or(DEFAULT_COLUMNS)
    }

    fn move_cursor_up(&self, count: usize) -> io::Result<()> {
        self.move_cursor(count, 'A')
    }

    fn move_cursor_down(&self, count: usize) -> io::Result<()> {
        self.move_cursor(count, 'B')
    }

    fn move_cursor_right(&self, count: usize) -> io::Result<()> {
        self.move_cursor(count, 'C')
    }

    fn move_cursor_left(&self, count: usize) -> io::Result<()> {
        self.move_cursor(count, 'D')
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

/// Installs a panic hook that sends panic messages through the output queue.
pub(crate) fn install_panic_hook() {
    panic::set_hook(Box::new(|panic| {
        let mut text = format!("thread '{}' {panic}\n", thread::current().name().unwrap_or("<unnamed>"));
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            text += &backtrace.to_string();
        }
        StdStream::Err.push_final_message(text.as_bytes());
        // Flush now: a second panic would abort the process immediately.
        output_queue::flush_stderr_briefly();
    }));
}
