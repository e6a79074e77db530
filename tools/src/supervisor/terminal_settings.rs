//! Saves and restores the terminal settings. An editor or a pager changes them, and cannot restore them if it is
//! killed. A shell restores them only for its direct children.

use std::fs::File;

use rustix::termios::{OptionalActions, Termios, tcgetattr, tcsetattr};

use crate::platform::descendant_processes::is_in_foreground;

#[derive(Debug)]
pub(super) struct TerminalSettings(File, Termios);

impl TerminalSettings {
    /// Saves the current terminal settings. Returns `None` unless this process is in the foreground of a terminal.
    pub(super) fn read() -> Option<Self> {
        let terminal = File::open("/dev/tty").ok().filter(|_| is_in_foreground())?;
        tcgetattr(&terminal).ok().map(|settings| Self(terminal, settings))
    }

    pub(super) fn restore(self) {
        // Restoring the terminal settings from the background would stop the process with SIGTTOU.
        if is_in_foreground() {
            let _is_gone = tcsetattr(&self.0, OptionalActions::Now, &self.1);
        }
    }
}
