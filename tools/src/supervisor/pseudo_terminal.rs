//! A pseudo-terminal for a command whose stdout is both captured and shown on a terminal. With a pipe, most programs
//! would buffer their output, and lose it if they are killed.

use std::{io, os::fd::OwnedFd};

use rustix::{
    fs::{Mode, OFlags, open},
    pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt},
    termios::{OptionalActions, OutputModes, tcgetattr, tcgetwinsize, tcsetattr, tcsetwinsize},
};

use crate::platform;

/// Opens a pseudo-terminal with the size of this process's stdout. Returns the end to read, and the command's end.
pub(crate) fn open_pseudo_terminal() -> io::Result<(OwnedFd, OwnedFd)> {
    let reader = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | platform::OPENPT_CLOEXEC)?;
    grantpt(&reader)?;
    unlockpt(&reader)?;
    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
    let writer = open(ptsname(&reader, Vec::new())?, flags, Mode::empty())?;

    // Capture the bytes that the command wrote. The real terminal adds the carriage returns.
    let mut settings = tcgetattr(&writer)?;
    settings.output_modes.remove(OutputModes::OPOST);
    tcsetattr(&writer, OptionalActions::Now, &settings)?;
    tcsetwinsize(&writer, tcgetwinsize(io::stdout())?)?;
    Ok((reader, writer))
}
