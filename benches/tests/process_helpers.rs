//! Test helpers: running the `sequor-lab` binary, and waiting for conditions.

use std::{
    process::Command,
    time::{Duration, Instant},
};

/// Timeout for any wait in these tests. It must allow for a leader election on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a command for `sequor-lab`, with all `SEQUOR_` environment variables removed.
pub(crate) fn lab_command() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sequor-lab"));
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("SEQUOR_") {
            command.env_remove(name);
        }
    }
    command
}

/// Polls `condition` until it returns a value.
///
/// # Panics
/// Panics on timeout, with `what` in the message.
pub(crate) fn wait_for<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(found) = condition() {
            return found;
        }
        assert!(start.elapsed() < TIMEOUT, "timed out after {TIMEOUT:?} waiting for: {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}
