//! The output of a quickstart: each event as it happens, and finally whether every check passed.

use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    terminal::{buffered_stdout, humanize::format_count_with_noun},
};

/// Width of the left column in characters.
const TOPIC_WIDTH: usize = 16;

/// The results of the checks so far.
#[derive(Debug, Default)]
pub(crate) struct QuickstartReport {
    passed_check_count: usize,
    failed_checks: Vec<String>,
}

impl QuickstartReport {
    /// Prints one event.
    pub(crate) fn print_event(&self, topic: &str, text: &str) -> Result<(), CliError> {
        buffered_stdout::print_best_effort(&format!("  {topic:TOPIC_WIDTH$}  {text}\n"))
    }

    /// Prints and records the result of a check.
    pub(crate) fn record_check(&mut self, holds: bool, claim: &str) -> Result<(), CliError> {
        let mark = if holds { "yes" } else { "NO" };
        buffered_stdout::print_best_effort(&format!("  {:TOPIC_WIDTH$}  {mark:>3}: {claim}\n", ""))?;
        if holds {
            self.passed_check_count += 1;
        } else {
            self.failed_checks.push(claim.to_owned());
        }
        Ok(())
    }

    /// Returns the number of checks if all of them passed.
    ///
    /// # Errors
    /// Fails with the list of failed checks if any check failed.
    pub(crate) fn ensure_all_passed(self) -> Result<usize, CliError> {
        if self.failed_checks.is_empty() {
            return Ok(self.passed_check_count);
        }

        let all =
            format_count_with_noun((self.passed_check_count + self.failed_checks.len()) as u64, "check");
        let failed = self.failed_checks;
        Err(CliExitCode::Error.with_message(format!(
            "{} of {all} failed: {}",
            failed.len(),
            failed.join("; ")
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_failed_check_fails_the_report() {
        assert_eq!(
            QuickstartReport { passed_check_count: 3, failed_checks: vec![] }.ensure_all_passed().unwrap(),
            3
        );
        let failed = QuickstartReport { passed_check_count: 3, failed_checks: vec!["order".into()] }
            .ensure_all_passed()
            .unwrap_err();
        assert_eq!(failed.to_string(), "1 of 4 checks failed: order");
    }
}
