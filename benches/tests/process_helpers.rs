//! Runs the `sequor-lab` binary.

use std::process::Command;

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
