//! Measures elapsed time, including time during which the machine was suspended.

use std::time::Duration;

use tokio::time::Instant;

use crate::{config::Config, platform::time_since_boot};

/// A stopwatch that also counts time during which the machine is suspended. [`Instant`] stops during a suspend, but the
/// clocks of other machines keep running.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stopwatch {
    started_at: Instant,
    /// The start time on the boot-time clock, which keeps running during a system suspend. `None` in simulated time.
    started_since_boot: Option<Duration>,
}

impl Stopwatch {
    pub(crate) fn start(config: &Config) -> Self {
        let is_real = !config.uses_virtual_time();
        Self { started_at: Instant::now(), started_since_boot: is_real.then(time_since_boot) }
    }

    pub(crate) fn elapsed(&self) -> Duration {
        let by_boot =
            self.started_since_boot.map_or(Duration::ZERO, |begin| time_since_boot().saturating_sub(begin));
        self.started_at.elapsed().max(by_boot)
    }

    /// Returns how much of the elapsed time the machine was suspended.
    pub(crate) fn time_suspended(&self) -> Duration {
        self.elapsed().saturating_sub(self.started_at.elapsed())
    }
}
