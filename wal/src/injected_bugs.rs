//! Injected bugs, which verify that the simulator finds real ones. docs/testing.md lists them.
//!
//! Injected bugs exist only in a build with `--cfg sequor_bugs`. No Cargo feature sets this flag;
//! `tools/scripts/with-bugs` does. In such a build, the environment variable `SEQUOR_BUG` selects the active bug.

/// Returns whether the injected bug with this name is active.
#[cfg(not(sequor_bugs))]
#[must_use]
pub const fn is_injected(_name: &str) -> bool {
    false
}

/// Returns whether the injected bug with this name is active.
#[cfg(sequor_bugs)]
#[must_use]
pub fn is_injected(name: &str) -> bool {
    static INJECTED_BUG: std::sync::LazyLock<Option<String>> =
        std::sync::LazyLock::new(|| std::env::var("SEQUOR_BUG").ok());
    INJECTED_BUG.as_deref() == Some(name)
}
