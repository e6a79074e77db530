//! The output of a child process as text.

use std::process::{Command, Output};

/// Runs a command, asserts that it succeeds, and returns its stdout.
pub fn run_and_assert_success(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", combined_output(&output));
    String::from_utf8(output.stdout).unwrap()
}

/// Returns stdout, followed by stderr.
pub fn combined_output(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}
