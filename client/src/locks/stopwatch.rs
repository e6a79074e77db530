//! Time that has passed, also while the machine slept.

use std::time::Duration;

use tokio::time::Instant;

use crate::config::Config;

/// A stopwatch that also counts the time in which the machine is suspended. [`Instant`] stops in that time, but the
/// clocks of other machines run on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stopwatch {
    begin: Instant,
    /// The same by a clock that runs on; none in virtual time.
    begin_by_boot: Option<Duration>,
}

impl Stopwatch {
    pub(crate) fn start(config: &Config) -> Self {
        let is_real = !config.is_virtual();
        Self { begin: Instant::now(), begin_by_boot: is_real.then(since_boot) }
    }

    pub(crate) fn elapsed(&self) -> Duration {
        let by_boot = self.begin_by_boot.map_or(Duration::ZERO, |begin| since_boot().saturating_sub(begin));
        self.begin.elapsed().max(by_boot)
    }

    /// How much of that time the machine has slept.
    pub(crate) fn slept(&self) -> Duration {
        self.elapsed().saturating_sub(self.begin.elapsed())
    }
}

#[cfg(target_os = "linux")]
fn since_boot() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    Duration::try_from(now).unwrap_or_default()
}

/// Other systems use the wall clock. If somebody sets it forward, a lease looks shorter than it is, which is harmless.
#[cfg(not(target_os = "linux"))]
fn since_boot() -> Duration {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default()
}
