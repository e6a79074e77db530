//! The terminal of `sequor top`: keys come in one by one, and only the cells that have changed go out.
//!
//! The backends of ratatui write to stdout themselves, and so would wait for a terminal that hangs. This one goes
//! through the queue of `outlet.rs`, as all output does.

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
use signal_hook::low_level::emulate_default_handler;
use tokio::io::{AsyncReadExt as _, Stdin};

use sequor_cli_common::{exit::{Failure, cannot}, interruption::Listener, terminal::{output::{self, Output}, table::wants_colour}};

/// Goes to the second screen, hides the cursor, and lets no line run over.
const ENTER: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l";
/// Takes that back.
const LEAVE: &str = "\x1b[0m\x1b[?7h\x1b[?25h\x1b[?1049l";
/// Columns and lines of a terminal that tells none.
const SIZE: (u16, u16) = (80, 24);
/// What is drawn of a larger one. Columns, and lines.
const SIDE_MAX: u16 = 500;

/// What a key means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Key {
    Up,
    Down,
    NextTable,
    Closer,
    Back,
    Sort,
    Repaint,
    Suspend,
    Leave,
}

/// What comes from the terminal.
#[derive(Clone, Copy, Debug)]
pub(super) enum Input {
    Key(Key),
    Resized,
}

/// The terminal at stdin and stdout. It is as before when this is dropped.
#[derive(Debug)]
pub(super) struct Terminal {
    modes: Termios,
    stdin: Stdin,
    keys: VecDeque<Key>,
    signals: Listener,
    output: Output,
    shown: Buffer,
    in_colour: bool,
}

impl Terminal {
    pub(super) fn enter() -> Result<Self, Failure> {
        let signals = Listener::new(&[Signal::WINCH, Signal::CONT, Signal::TSTP, Signal::QUIT])?;
        let modes = tcgetattr(io::stdin()).map_err(cannot("ask the terminal for its modes"))?;
        let (stdin, keys, output) = (tokio::io::stdin(), VecDeque::new(), Output::new());
        let (shown, in_colour) = (Buffer::default(), wants_colour());
        let mut terminal = Self { modes, stdin, keys, signals, output, shown, in_colour };
        terminal.take().map_err(cannot("take the terminal's keys"))?;
        Ok(terminal)
    }

    /// Sets the terminal up, whatever a shell has done with it. The next screen is drawn whole.
    fn take(&mut self) -> io::Result<()> {
        let mut raw = self.modes.clone();
        raw.make_raw();
        self.output.buffer().extend_from_slice(ENTER.as_bytes());
        self.shown = Buffer::default();
        Ok(tcsetattr(io::stdin(), OptionalActions::Now, &raw)?)
    }

    /// Gives the terminal back, and stands still until `fg`.
    pub(super) async fn suspend(&mut self) -> Result<(), Failure> {
        self.output.buffer().extend_from_slice(LEAVE.as_bytes());
        self.output.flush().await?;
        tcsetattr(io::stdin(), OptionalActions::Now, &self.modes)
            .map_err(cannot("give the terminal back"))?;
        emulate_default_handler(Signal::TSTP.as_raw()).map_err(cannot("stop"))?;
        self.take().map_err(cannot("take the terminal's keys"))
    }

    /// An empty screen of the size that the terminal has now.
    pub(super) fn blank(&self) -> Buffer {
        let size = tcgetwinsize(io::stdout()).ok().map(|size| (size.ws_col, size.ws_row));
        let (width, height) = size.filter(|(width, height)| *width > 0 && *height > 0).unwrap_or(SIZE);
        Buffer::empty(Rect::new(0, 0, width.min(SIDE_MAX), height.min(SIDE_MAX)))
    }

    /// Makes the terminal look like this screen.
    pub(super) async fn show(&mut self, screen: Buffer) -> Result<(), Failure> {
        let mut text = String::new();
        if self.shown.area != screen.area {
            text += "\x1b[0m\x1b[2J";
            self.shown = Buffer::empty(screen.area);
        }
        let (mut cursor, mut pen) = (None, None);
        for (x, y, cell) in self.shown.diff_iter(&screen) {
            // Terminals differ on the width of some signs. So the cursor is placed anew after each but ASCII.
            if cursor != Some((x, y)) {
                let _in_memory = write!(text, "\x1b[{};{}H", y + 1, x + 1);
            }
            if pen.replace((cell.fg, cell.modifier)) != Some((cell.fg, cell.modifier)) {
                text += &command(cell, self.in_colour);
            }
            text += cell.symbol();
            cursor = cell.symbol().is_ascii().then_some((x + 1, y));
        }
        self.shown = screen;
        self.output.buffer().extend_from_slice(text.as_bytes());
        self.output.flush().await
    }

    /// Waits for the next key, or for another size. Cancel safe.
    pub(super) async fn input(&mut self) -> io::Result<Input> {
        loop {
            match self.keys.pop_front() {
                Some(Key::Repaint) => return self.take().map(|()| Input::Resized),
                Some(key) => return Ok(Input::Key(key)),
                None => {}
            }
            let mut bytes = [0; 256];
            tokio::select! {
                received = self.signals.next() => match received.signal {
                    Signal::CONT => self.keys.push_back(Key::Repaint),
                    Signal::TSTP => self.keys.push_back(Key::Suspend),
                    Signal::QUIT => self.keys.push_back(Key::Leave),
                    _ => return Ok(Input::Resized),
                },
                read = self.stdin.read(&mut bytes) => match read? {
                    0 => return Ok(Input::Key(Key::Leave)),
                    read => self.keys.extend(keys(&bytes[..read])),
                },
            }
        }
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _gone = output::print(LEAVE);
        let _gone = tcsetattr(io::stdin(), OptionalActions::Now, &self.modes);
    }
}

/// What tells the terminal how a cell looks.
fn command(cell: &Cell, in_colour: bool) -> String {
    let parts = [
        (cell.modifier.contains(Modifier::BOLD), ";1"),
        (cell.modifier.contains(Modifier::DIM), ";2"),
        (cell.modifier.contains(Modifier::REVERSED), ";7"),
        (in_colour && cell.fg == Color::Red, ";31"),
        (in_colour && cell.fg == Color::Green, ";32"),
    ];
    format!("\x1b[0{}m", parts.iter().filter(|(is_so, _)| *is_so).map(|(_, part)| *part).collect::<String>())
}

/// The keys in what a terminal has sent at once.
fn keys(mut bytes: &[u8]) -> Vec<Key> {
    let mut keys = Vec::new();
    while let [first, rest @ ..] = bytes {
        bytes = rest;
        keys.extend(match (first, rest) {
            // A sequence ends with a letter or the like.
            (0x1b, [b'[' | b'O', sequence @ ..]) => {
                let end = sequence.iter().position(|byte| *byte >= b'@');
                bytes = end.map_or(&[], |end| &sequence[end + 1..]);
                match end.map(|end| sequence[end]) {
                    Some(b'A') => Some(Key::Up),
                    Some(b'B') => Some(Key::Down),
                    _ => None,
                }
            }
            (0x1b, _) => Some(Key::Back),
            (b'k', _) => Some(Key::Up),
            (b'j', _) => Some(Key::Down),
            (b'\t', _) => Some(Key::NextTable),
            (b'\r' | b'\n', _) => Some(Key::Closer),
            (b's', _) => Some(Key::Sort),
            // Ctrl-L, and Ctrl-Z.
            (12, _) => Some(Key::Repaint),
            (26, _) => Some(Key::Suspend),
            // With Ctrl-C, Ctrl-D and Ctrl-\.
            (b'q' | 3 | 4 | 28, _) => Some(Key::Leave),
            _ => None,
        });
    }
    keys
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_come_together_are_told_apart() {
        assert_eq!(keys(b"j\x1b[B\x1bOA\rq"), [Key::Down, Key::Down, Key::Up, Key::Closer, Key::Leave]);
        assert_eq!(keys(b"\x1b[1;5qs\x1b"), [Key::Sort, Key::Back], "the end of a sequence is no key");
        assert_eq!(keys(b"x\x1b[1"), []);
    }
}
