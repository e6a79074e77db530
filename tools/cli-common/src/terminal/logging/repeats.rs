//! Warnings that come again and again: the log has the first one at once, and then a line a minute with their number.
//!
//! Two warnings are the same if they have the same text and the same fields. The port of an address does not count,
//! because each new client has another one.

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

/// The part of the program that tells the numbers.
pub(super) const TARGET: &str = module_path!();
/// How long the same warning is only counted.
const QUIET: Duration = Duration::from_secs(60);
/// Pause between two looks whether a number is due.
const LOOK: Duration = Duration::from_secs(1);
/// How many different warnings are counted. Of further ones only the text counts.
const WARNINGS_MAX: usize = 1000;

/// Log targets that are an exception to the deduplication of warnings.
#[derive(Clone, Copy, Debug, Default)]
pub struct SpecialTargets {
    /// These warn only when a state changes, so the newest line must always be logged.
    pub never_deduplicated: &'static [&'static str],
    /// These log at the level `info` as often as a remote host connects, so that level is deduplicated, too.
    pub deduplicated_at_info: &'static [&'static str],
}

static SPECIAL_TARGETS: OnceLock<SpecialTargets> = OnceLock::new();

impl SpecialTargets {
    /// Applies these exceptions to the log of this process. Only the first call has an effect.
    pub fn install(self) {
        SPECIAL_TARGETS.get_or_init(|| self);
    }
}

static SEEN: Mutex<Seen> = Mutex::new(Seen(BTreeMap::new()));

/// Keeps repeated warnings out of the log.
#[derive(Debug)]
pub(super) struct Repeats;

impl<S: Subscriber> Layer<S> for Repeats {
    fn event_enabled(&self, event: &Event<'_>, context: Context<'_, S>) -> bool {
        let (level, target) = (*event.metadata().level(), event.metadata().target());
        let special = SPECIAL_TARGETS.get().copied().unwrap_or_default();
        let is_counted = level == Level::WARN || level == Level::INFO && special.deduplicated_at_info.contains(&target);
        if !is_counted || target == TARGET || special.never_deduplicated.contains(&target) {
            return true;
        }
        static TELLER: Once = Once::new();
        // Without the thread, the numbers are told when the program ends.
        TELLER
            .call_once(|| drop(thread::Builder::new().name("sequor-repeats".to_owned()).spawn(keep_telling)));
        // Each broker of `sequor dev` has a span.
        let span = context.current_span().id().map(tracing::Id::into_u64);
        let mut warning = Warning { span, ..Warning::default() };
        event.record(&mut warning);
        seen().is_new(warning, Instant::now())
    }
}

fn seen() -> MutexGuard<'static, Seen> {
    SEEN.lock().unwrap_or_else(PoisonError::into_inner)
}

fn keep_telling() {
    loop {
        thread::sleep(LOOK);
        tell(Instant::now());
    }
}

/// Tells all numbers now, because the program ends.
pub(crate) fn tell_the_rest() {
    tell(Instant::now() + QUIET);
}

fn tell(now: Instant) {
    let due = seen().due(now);
    for (Warning { message, fields, .. }, times) in due {
        tracing::warn!(times, "again in the last minute: {message}{fields}");
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Warning {
    span: Option<u64>,
    message: String,
    fields: String,
}

impl Visit for Warning {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let value = format!("{value:?}");
        let _in_memory = match (field.name(), value.parse::<SocketAddr>()) {
            ("message", _) => self.message.write_str(&value),
            (name, Ok(address)) => write!(self.fields, " {name}={}", address.ip()),
            (name, Err(_)) => write!(self.fields, " {name}={value}"),
        };
    }
}

/// For each warning: when the log last told of it, and how often it has come since.
#[derive(Debug, Default)]
struct Seen(BTreeMap<Warning, (Instant, u64)>);

impl Seen {
    /// Whether the log is to have this warning. If not, it is counted.
    fn is_new(&mut self, mut warning: Warning, now: Instant) -> bool {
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

    /// The warnings whose minute is over, with their numbers. Those that have not come again are forgotten.
    fn due(&mut self, now: Instant) -> Vec<(Warning, u64)> {
        let mut due = Vec::new();
        self.0.retain(|warning, (told, times)| {
            if now < *told + QUIET {
                return true;
            }
            *told = now;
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
    fn a_warning_is_told_at_once_and_then_once_a_minute_with_its_number() {
        let warning = |message: &str| Warning { message: message.to_owned(), ..Warning::default() };
        let (mut seen, start) = (Seen::default(), Instant::now());
        let new = ["a", "a", "b", "a"].map(|message| seen.is_new(warning(message), start));
        assert_eq!(new, [true, false, true, false]);
        assert_eq!(seen.due(start + QUIET / 2), []);
        assert_eq!(seen.due(start + QUIET), [(warning("a"), 2)]);
        assert!(!seen.is_new(warning("a"), start + QUIET), "it still comes");
        assert_eq!(seen.due(start + 2 * QUIET), [(warning("a"), 1)]);
        assert_eq!(seen.due(start + 3 * QUIET), []);
        assert!(seen.is_new(warning("a"), start + 3 * QUIET), "it had stopped");
    }
}
