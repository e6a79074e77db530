//! Detects other load on the host, which makes benchmark results both worse and noisier.

use std::{fs, thread};

/// Returns the one-minute load average, or 0 if it is unavailable.
#[must_use]
pub(crate) fn load_average() -> f64 {
    let text = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split(' ').next().and_then(|load| load.parse().ok()).unwrap_or(0.0)
}

/// Returns a warning if the load average is too high for benchmarking. The threshold is the same as in
/// `sequor-lab bench`.
#[must_use]
#[expect(clippy::cast_precision_loss, reason = "processors of one machine")]
pub(crate) fn busy_warning(load_average: f64) -> Option<String> {
    let processors = thread::available_parallelism().map_or(1, usize::from);
    (load_average > processors as f64 / 2.0).then(|| {
        format!("the machine was already busy: load average {load_average:.1} on {processors} processors")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn high_load_average_produces_a_warning() {
        assert!(load_average() >= 0.0);
        assert_eq!(busy_warning(0.0), None);
        assert!(busy_warning(1e6).unwrap().contains("load average 1000000.0 on "));
    }
}
