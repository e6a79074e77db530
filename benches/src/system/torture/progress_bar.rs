//! Progress output: a bar on a terminal, otherwise an occasional line.

use std::io::{self, IsTerminal as _, Write as _};

use indicatif::{ProgressBar, ProgressStyle};
use sequor_cli_common::terminal::humanize::format_count_with_noun;

use super::stop_conditions::{RunProgress, StopCondition};

/// Reports the progress of a run on stderr. Holds a progress bar if stderr is a terminal.
#[derive(Debug)]
pub(super) struct ProgressReporter(Option<ProgressBar>);

impl ProgressReporter {
    pub(super) fn new() -> Self {
        if !io::stderr().is_terminal() {
            return Self(None);
        }
        let style = ProgressStyle::with_template("{bar:40} {msg}").expect("the template is valid");
        Self(Some(ProgressBar::new(1000).with_style(style)))
    }

    pub(super) fn set_progress(&self, goal: &StopCondition, progress: &RunProgress) {
        if let Some(bar) = &self.0 {
            bar.set_position(goal.progress_per_mille(progress));
            bar.set_message(describe(progress));
        }
    }

    pub(super) fn print_periodic(&self, progress: &RunProgress) {
        if self.0.is_none() {
            self.set_status(&describe(progress));
        }
    }

    pub(super) fn set_status(&self, message: &str) {
        match &self.0 {
            Some(bar) => bar.set_message(message.to_owned()),
            None => print_line(message),
        }
    }

    pub(super) fn finish(&self) {
        if let Some(bar) = &self.0 {
            bar.finish_and_clear();
        }
    }
}

/// Prints a line to stderr.
pub(super) fn print_line(message: &str) {
    // If stderr is closed, the error cannot be reported anywhere.
    let _ignored = io::stderr().write_all(format!("sequor-lab torture: {message}\n").as_bytes());
}

fn describe(progress: &RunProgress) -> String {
    let RunProgress { elapsed, leader_kills, acked_records } = progress;
    format!(
        "{} s, {}, {}",
        elapsed.as_secs(),
        format_count_with_noun(*leader_kills, "kill"),
        format_count_with_noun(*acked_records, "record")
    )
}
