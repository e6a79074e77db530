//! Finds corruption in a data directory, and repairs it with entries from another replica.

pub(crate) mod inspection;
pub(crate) mod walk;
pub(crate) mod scrub;
pub(crate) mod repair;
pub(crate) mod copies;
pub(crate) mod held;
