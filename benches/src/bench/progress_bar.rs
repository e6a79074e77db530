//! Progress output: a bar on a terminal, otherwise one line per measurement.

use std::{
    io::{self, IsTerminal as _, Write as _},
    time::{Duration, Instant},
};

use indicatif::{ProgressBar, ProgressStyle};
use tokio::time::sleep;

/// Number of progress bar increments per measurement.
const STEPS: u64 = 50;
/// Minimum interval between redraws of the progress bar. Redrawing adds to the client's measured CPU time.
const REDRAW_INTERVAL: Duration = Duration::from_millis(250);

/// Reports the progress of a sweep on stderr.
#[derive(Debug)]
pub(super) struct SweepProgress {
    bar: Option<ProgressBar>,
    total_measurements: usize,
    finished_measurements: usize,
}

impl SweepProgress {
    /// Creates a progress reporter for `total_measurements` measurements.
    pub(super) fn new(total_measurements: usize) -> Self {
        let bar = io::stderr().is_terminal().then(|| {
            let style = ProgressStyle::with_template("{bar:30} {msg}").expect("the template is valid");
            ProgressBar::new(total_measurements as u64 * STEPS).with_style(style)
        });
        Self { bar, total_measurements, finished_measurements: 0 }
    }

    /// Shows `message` as the current activity.
    pub(super) fn show_activity(&self, message: &str) {
        if let Some(bar) = &self.bar {
            bar.set_position(self.finished_measurements as u64 * STEPS);
            bar.set_message(format!(
                "{} of {}: {message}",
                (self.finished_measurements + 1).min(self.total_measurements),
                self.total_measurements
            ));
        }
    }

    /// Advances the progress bar during a measurement. The future never completes.
    pub(super) async fn animate(&self, start: Instant, length: Duration) -> std::convert::Infallible {
        loop {
            sleep(REDRAW_INTERVAL.max(length / 50)).await;
            if let Some(bar) = &self.bar {
                let share = start.elapsed().as_secs_f64() / length.as_secs_f64();
                bar.set_position(
                    self.finished_measurements as u64 * STEPS + (share.min(1.0) * STEPS as f64) as u64,
                );
            }
        }
    }

    /// Marks a measurement as done, and prints its result if there is no bar.
    pub(super) fn finish_measurement(&mut self, message: &str) {
        self.finished_measurements += 1;
        if self.bar.is_none() {
            print_line(&format!("{} of {}: {message}", self.finished_measurements, self.total_measurements));
        }
    }

    /// Prints a message that stays visible above the bar.
    pub(super) fn print(&self, message: &str) {
        match &self.bar {
            Some(bar) => bar.suspend(|| print_line(message)),
            None => print_line(message),
        }
    }

    pub(super) fn finish(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

/// Prints a line to stderr. Use it only when no bar is shown.
pub(super) fn print_line(message: &str) {
    // If stderr is closed, the error cannot be reported anywhere.
    let _ignored = io::stderr().write_all(format!("sequor-lab bench: {message}\n").as_bytes());
}
