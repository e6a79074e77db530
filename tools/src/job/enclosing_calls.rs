//! Detects a `sequor once` or `sequor run` inside its own command, which would wait forever for its own lock.

use std::env;

use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    terminal::sanitize::sanitize,
};

/// The environment variable with all enclosing calls, one per line.
const ENV_VAR: &str = "SEQUOR_ENCLOSING_CALLS";

/// Fails if this process runs inside `call`, such as `once NAME`.
pub(super) fn reject_nested_call(call: &str) -> Result<(), CliError> {
    if env::var(ENV_VAR).is_ok_and(|all| all.lines().any(|outer| outer == call)) {
        return Err(CliExitCode::Usage
            .with_message(format!("this call is nested inside `{}`, and would deadlock", sanitize(call))));
    }
    Ok(())
}

/// Returns the environment variable that tells a command that it runs inside `call`.
pub(super) fn enclosing_call_env_var(call: &str) -> (&'static str, String) {
    (ENV_VAR, format!("{}{call}\n", env::var(ENV_VAR).unwrap_or_default()))
}
