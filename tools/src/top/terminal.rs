//! The terminal backend of `sequor top`: reads individual keys, and writes only the cells that changed.
//!
//! The backends of ratatui write to stdout directly, and would block on a stalled terminal. This backend uses the queue
//! in `output_queue.rs`, like all other output.

use std::{collections::VecDeque, fmt::Write as _, io};

use ratatui_core::{
    buffer::{Buffer, Cell},
    layout::Rect,
    style::{Color, Modifier},
};
use rustix::{
    process::Signal,
    termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr},
};
use sequor_cli_common::{
    exit_codes::{CliError, wrap_action_error},
    signals::SignalListener,
    terminal::{
        buffered_stdout::{self, BufferedStdout},
        table::wants_colour,
    },
};
use signal_hook::low_level::emulate_default_handler;
use tokio::io::{AsyncReadExt as _, Stdin};

/// Switches to the alternate screen, hides the cursor, and disables line wrapping.
const ENTER_SCREEN: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l";
/// Reverts `ENTER_SCREEN`.
const LEAVE_SCREEN: &str = "\x1b[0m\x1b[?7h\x1b[?25h\x1b[?1049l";
/// Columns and rows of a terminal that does not report its size.
const DEFAULT_SIZE: (u16, u16) = (80, 24);
/// Maximum number of columns, and of rows, that are drawn.
const DIMENSION_MAX: u16 = 500;

/// The action that a key press stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyAction {
    Up,
    Down,
    NextTable,
    ToggleDetails,
    Back,
    Sort,
    ToggleHelp,
    Repaint,
    Suspend,
    Quit,
}

/// An event from the terminal.
#[derive(Clone, Copy, Debug)]
pub(super) enum TerminalEvent {
    Key(KeyAction),
    Resized,
}

/// The terminal on stdin and stdout, in raw mode. Dropping it restores the original settings.
#[derive(Debug)]
pub(super) struct Terminal {
    original_termios: Termios,
    stdin: Stdin,
    pending_keys: VecDeque<KeyAction>,
    signals: SignalListener,
    output: BufferedStdout,
    previous_frame: Buffer,
    use_colour: bool,
}

impl Terminal {
    pub(super) fn enter_full_screen() -> Result<Self, CliError> {
        let signals = SignalListener::new(&[Signal::WINCH, Signal::CONT, Signal::TSTP, Signal::QUIT])?;
        let modes = tcgetattr(io::stdin()).map_err(wrap_action_error("read the terminal settings"))?;
        let stdin = tokio::io::stdin();
        let pending_keys = VecDeque::new();
        let output = BufferedStdout::new();
        let previous_frame = Buffer::default();
        let in_colour = wants_colour();
        let mut terminal = Self {
            original_termios: modes,
            stdin,
            pending_keys,
            signals,
            output,
            previous_frame,
            use_colour: in_colour,
        };
        terminal.enter_raw_mode().map_err(wrap_action_error("switch the terminal to raw mode"))?;
        Ok(terminal)
    }

    /// Enters raw mode and the alternate screen, whatever state a shell left behind. The next frame is drawn in full.
    fn enter_raw_mode(&mut self) -> io::Result<()> {
        let mut raw = self.original_termios.clone();
        raw.make_raw();
        self.output.buffer().extend_from_slice(ENTER_SCREEN.as_bytes());
        self.previous_frame = Buffer::default();
        Ok(tcsetattr(io::stdin(), OptionalActions::Now, &raw)?)
    }

    /// Restores the terminal, and suspends the process until `fg`.
    pub(super) async fn suspend(&mut self) -> Result<(), CliError> {
        self.output.buffer().extend_from_slice(LEAVE_SCREEN.as_bytes());
        self.output.flush().await?;
        tcsetattr(io::stdin(), OptionalActions::Now, &self.original_termios)
            .map_err(wrap_action_error("restore the terminal settings"))?;
        emulate_default_handler(Signal::TSTP.as_raw()).map_err(wrap_action_error("suspend the process"))?;
        self.enter_raw_mode().map_err(wrap_action_error("switch the terminal to raw mode"))
    }

    /// Returns an empty frame with the terminal's current size.
    pub(super) fn blank_frame(&self) -> Buffer {
        let size = tcgetwinsize(io::stdout()).ok().map(|size| (size.ws_col, size.ws_row));
        let (width, height) =
            size.filter(|(width, height)| *width > 0 && *height > 0).unwrap_or(DEFAULT_SIZE);
        Buffer::empty(Rect::new(0, 0, width.min(DIMENSION_MAX), height.min(DIMENSION_MAX)))
    }

    /// Draws a frame, writing only the cells that differ from the previous one.
    pub(super) async fn draw_frame(&mut self, screen: Buffer) -> Result<(), CliError> {
        let mut text = String::new();
        if self.previous_frame.area != screen.area {
            text += "\x1b[0m\x1b[2J";
            self.previous_frame = Buffer::empty(screen.area);
        }

        let mut cursor = None;
        let mut current_style = None;
        for (x, y, cell) in self.previous_frame.diff_iter(&screen) {
            // Terminals disagree on the width of some characters, so reposition the cursor after each non-ASCII one.
            if cursor != Some((x, y)) {
                let _infallible = write!(text, "\x1b[{};{}H", y + 1, x + 1);
            }
            if current_style.replace((cell.fg, cell.modifier)) != Some((cell.fg, cell.modifier)) {
                text += &sgr_sequence(cell, self.use_colour);
            }
            text += cell.symbol();
            cursor = cell.symbol().is_ascii().then_some((x + 1, y));
        }

        self.previous_frame = screen;
        self.output.buffer().extend_from_slice(text.as_bytes());
        self.output.flush().await
    }

    /// Waits for the next key press or resize. Cancel safe.
    pub(super) async fn next_event(&mut self) -> io::Result<TerminalEvent> {
        loop {
            match self.pending_keys.pop_front() {
                Some(KeyAction::Repaint) => return self.enter_raw_mode().map(|()| TerminalEvent::Resized),
                Some(key) => return Ok(TerminalEvent::Key(key)),
                None => {}
            }

            let mut bytes = [0; 256];
            tokio::select! {
                received = self.signals.next() => match received.signal {
                    Signal::CONT => self.pending_keys.push_back(KeyAction::Repaint),
                    Signal::TSTP => self.pending_keys.push_back(KeyAction::Suspend),
                    Signal::QUIT => self.pending_keys.push_back(KeyAction::Quit),
                    _ => return Ok(TerminalEvent::Resized),
                },
                read = self.stdin.read(&mut bytes) => match read? {
                    0 => return Ok(TerminalEvent::Key(KeyAction::Quit)),
                    read => self.pending_keys.extend(parse_keys(&bytes[..read])),
                },
            }
        }
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _best_effort = buffered_stdout::print(LEAVE_SCREEN);
        let _best_effort = tcsetattr(io::stdin(), OptionalActions::Now, &self.original_termios);
    }
}

/// Returns the ANSI SGR sequence for the style of a cell.
fn sgr_sequence(cell: &Cell, in_colour: bool) -> String {
    let parts = [
        (cell.modifier.contains(Modifier::BOLD), ";1"),
        (cell.modifier.contains(Modifier::DIM), ";2"),
        (cell.modifier.contains(Modifier::REVERSED), ";7"),
        (in_colour && cell.fg == Color::Red, ";31"),
        (in_colour && cell.fg == Color::Green, ";32"),
    ];
    format!(
        "\x1b[0{}m",
        parts.iter().filter(|(is_set, _)| *is_set).map(|(_, part)| *part).collect::<String>()
    )
}

/// Parses the key presses in one read from the terminal.
fn parse_keys(mut bytes: &[u8]) -> Vec<KeyAction> {
    let mut keys = Vec::new();
    while let [first, rest @ ..] = bytes {
        bytes = rest;
        keys.extend(match (first, rest) {
            // An escape sequence ends with a byte from `@` upward.
            (0x1b, [b'[' | b'O', sequence @ ..]) => {
                let end = sequence.iter().position(|byte| *byte >= b'@');
                bytes = end.map_or(&[], |end| &sequence[end + 1..]);
                match end.map(|end| sequence[end]) {
                    Some(b'A') => Some(KeyAction::Up),
                    Some(b'B') => Some(KeyAction::Down),
                    _ => None,
                }
            }
            (0x1b, _) => Some(KeyAction::Back),
            (b'k', _) => Some(KeyAction::Up),
            (b'j', _) => Some(KeyAction::Down),
            (b'\t', _) => Some(KeyAction::NextTable),
            (b'\r' | b'\n', _) => Some(KeyAction::ToggleDetails),
            (b's', _) => Some(KeyAction::Sort),
            (b'?' | b'h', _) => Some(KeyAction::ToggleHelp),
            // Ctrl-L, and Ctrl-Z.
            (12, _) => Some(KeyAction::Repaint),
            (26, _) => Some(KeyAction::Suspend),
            // `q`, Ctrl-C, Ctrl-D and Ctrl-\.
            (b'q' | 3 | 4 | 28, _) => Some(KeyAction::Quit),
            _ => None,
        });
    }
    keys
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_keys_in_one_read_are_parsed_separately() {
        assert_eq!(
            parse_keys(b"j\x1b[B\x1bOA\rq"),
            [KeyAction::Down, KeyAction::Down, KeyAction::Up, KeyAction::ToggleDetails, KeyAction::Quit]
        );
        assert_eq!(
            parse_keys(b"\x1b[1;5qs\x1b"),
            [KeyAction::Sort, KeyAction::Back],
            "the final byte of an escape sequence is not a key"
        );
        assert_eq!(parse_keys(b"x\x1b[1"), []);
    }
}
