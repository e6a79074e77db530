//! The monotonic time that the driver passes to the core.

use std::time::Duration;

/// A monotonic instant, in microseconds since an origin that the driver chooses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MonotonicInstant(pub u64);

impl MonotonicInstant {
    /// An instant that is later than all others. It means that no timer is set.
    pub const NEVER: Self = Self(u64::MAX);

    /// Returns the instant `by` after this one.
    #[must_use]
    pub fn after(self, by: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(by.as_micros()).unwrap_or(u64::MAX)))
    }

    /// Returns the duration until `later`, or zero if that is in the past.
    #[must_use]
    pub fn until(self, later: Self) -> Duration {
        Duration::from_micros(later.0.saturating_sub(self.0))
    }
}
