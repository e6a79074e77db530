//! Interprets the failure of a check command, for `sequor once` and for steps.

/// Returns `Ok` if a check that has exited with a nonzero `code` has answered "not done", and otherwise why it has
/// failed. Many programs also exit with 1 when they fail, but they then write to stderr.
pub(super) fn require_not_done(code: u8, last_stderr_line: &str) -> Result<(), String> {
    match (code, last_stderr_line) {
        (1, "") => Ok(()),
        (1, line) => {
            Err(format!("it wrote to stderr, so its exit code 1 does not count as not done: {line}"))
        }
        _ => Err(format!("it exited with {code}; expected 0 (done) or 1 (not done)")),
    }
}
