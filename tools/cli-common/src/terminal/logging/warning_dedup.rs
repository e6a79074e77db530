//! Deduplicates repeated warnings: the first one is logged immediately, and then one line per minute with the count.
//!
//! Two warnings are equal if they have the same message and the same fields. The port of an address is ignored, because
//! each new client has a different one.

use std::{
    collections::BTreeMap,
    fmt::{self, Write as _},
    net::SocketAddr,
    sync::{Mutex, MutexGuard, Once, OnceLock, PoisonError},
    thread,
    time::{Duration, Instant},
};

use tracing::{
    Event, Level, Subscriber,
    field::{Field, Visit},
};
use tracing_subscriber::{Layer, layer::Context};

/// The log target of the summary lines.
pub(super) const TARGET: &str = module_path!();
/// How long repeats of a warning are suppressed and counted before a summary is logged.
const SUPPRESS_INTERVAL: Duration = Duration::from_secs(60);
/// Interval between checks for summaries that are due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of distinct warnings that are tracked. Beyond this limit, warnings are compared by their message
/// only, ignoring their fields.
const WARNINGS_MAX: usize = 1000;

/// Log targets that are an exception to the deduplication of warnings.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogDedupOverrides {
    /// Targets that are never deduplicated. They warn only when a state changes, so their newest line must always be
    /// logged.
    pub exempt_targets: &'static [&'static str],
    /// Targets whose `info` lines are deduplicated too, because they log one each time a remote host connects.
    pub deduplicated_info_targets: &'static [&'static str],
}

static DEDUP_OVERRIDES: OnceLock<LogDedupOverrides> = OnceLock::new();

impl LogDedupOverrides {
    /// Applies these exceptions to the log of this process. Only the first call has an effect.
    pub fn install(self) {
        DEDUP_OVERRIDES.get_or_init(|| self);
    }
}

static TRACKER: Mutex<RepeatTracker> = Mutex::new(RepeatTracker(BTreeMap::new()));

/// A tracing layer that suppresses repeated warnings.
#[derive(Debug)]
pub(super) struct DedupLayer;

impl<S: Subscriber> Layer<S> for DedupLayer {
    fn event_enabled(&self, event: &Event<'_>, context: Context<'_, S>) -> bool {
        let level = *event.metadata().level();
        let target = event.metadata().target();
        let special = DEDUP_OVERRIDES.get().copied().unwrap_or_default();
        let is_counted = level == Level::WARN
            || level == Level::INFO && special.deduplicated_info_targets.contains(&target);
        if !is_counted || target == TARGET || special.exempt_targets.contains(&target) {
            return true;
        }
        static SUMMARY_THREAD: Once = Once::new();

        // If the thread cannot be spawned, the counts are logged when the program exits.
        SUMMARY_THREAD.call_once(|| {
            drop(thread::Builder::new().name("sequor-repeats".to_owned()).spawn(run_repeat_count_logger));
        });

        // Each broker of `sequor dev` has its own span.
        let span_id = context.current_span().id().map(tracing::Id::into_u64);
        let mut warning = Warning { span_id, ..Warning::default() };
        event.record(&mut warning);
        lock_repeat_tracker().should_log(warning, Instant::now())
    }
}

fn lock_repeat_tracker() -> MutexGuard<'static, RepeatTracker> {
    TRACKER.lock().unwrap_or_else(PoisonError::into_inner)
}

fn run_repeat_count_logger() {
    loop {
        thread::sleep(POLL_INTERVAL);
        log_due_repeat_counts(Instant::now());
    }
}

/// Logs the pending repeat counts of suppressed warnings. Called when the program exits.
pub(crate) fn flush_repeat_counts() {
    log_due_repeat_counts(Instant::now() + SUPPRESS_INTERVAL);
}

fn log_due_repeat_counts(now: Instant) {
    let due = lock_repeat_tracker().take_due_repeat_counts(now);
    for (Warning { message, fields, .. }, times) in due {
        tracing::warn!(times, "repeated in the last minute: {message}{fields}");
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Warning {
    span_id: Option<u64>,
    message: String,
    fields: String,
}

impl Visit for Warning {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let value = format!("{value:?}");
        let _infallible = match (field.name(), value.parse::<SocketAddr>()) {
            ("message", _) => self.message.write_str(&value),
            (name, Ok(address)) => write!(self.fields, " {name}={}", address.ip()),
            (name, Err(_)) => write!(self.fields, " {name}={value}"),
        };
    }
}

/// For each warning: when it was last logged, and how often it has occurred since.
#[derive(Debug, Default)]
struct RepeatTracker(BTreeMap<Warning, (Instant, u64)>);

impl RepeatTracker {
    /// Returns whether the warning should be logged. If not, counts it as a suppressed repeat.
    fn should_log(&mut self, mut warning: Warning, now: Instant) -> bool {
        if self.0.len() >= WARNINGS_MAX && !self.0.contains_key(&warning) {
            warning.fields.clear();
        }
        if let Some((_, times)) = self.0.get_mut(&warning) {
            *times += 1;
            return false;
        }

        if self.0.len() < 2 * WARNINGS_MAX {
            self.0.insert(warning, (now, 0));
        }
        true
    }

    /// Returns the warnings whose interval has ended, with their counts. Evicts those that did not repeat.
    fn take_due_repeat_counts(&mut self, now: Instant) -> Vec<(Warning, u64)> {
        let mut due = Vec::new();
        self.0.retain(|warning, (logged_at, times)| {
            if now < *logged_at + SUPPRESS_INTERVAL {
                return true;
            }
            *logged_at = now;
            due.extend((*times > 0).then(|| (warning.clone(), *times)));
            std::mem::take(times) > 0
        });
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_is_logged_immediately_then_summarized_once_a_minute() {
        let warning = |message: &str| Warning { message: message.to_owned(), ..Warning::default() };
        let mut seen = RepeatTracker::default();
        let start = Instant::now();
        let new = ["a", "a", "b", "a"].map(|message| seen.should_log(warning(message), start));
        assert_eq!(new, [true, false, true, false]);
        assert_eq!(seen.take_due_repeat_counts(start + SUPPRESS_INTERVAL / 2), []);
        assert_eq!(seen.take_due_repeat_counts(start + SUPPRESS_INTERVAL), [(warning("a"), 2)]);
        assert!(!seen.should_log(warning("a"), start + SUPPRESS_INTERVAL), "the warning is still repeating");
        assert_eq!(seen.take_due_repeat_counts(start + 2 * SUPPRESS_INTERVAL), [(warning("a"), 1)]);
        assert_eq!(seen.take_due_repeat_counts(start + 3 * SUPPRESS_INTERVAL), []);
        assert!(
            seen.should_log(warning("a"), start + 3 * SUPPRESS_INTERVAL),
            "the warning had stopped repeating"
        );
    }
}
