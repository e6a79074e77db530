//! Injected bugs, which the simulator must find. docs/testing.md lists them.
//!
//! Injected bugs exist only in builds with `--cfg sequor_bugs`, which `tools/scripts/with-bugs` sets and no Cargo
//! feature does. In such a build, the environment variable `SEQUOR_BUG` selects the active bug.

/// Returns whether the named bug is active, which it never is in a normal build.
#[cfg(not(sequor_bugs))]
#[must_use]
pub(crate) const fn is_injected(_name: &str) -> bool {
    false
}

/// Returns whether `SEQUOR_BUG` selects the named bug.
#[cfg(sequor_bugs)]
#[must_use]
pub(crate) fn is_injected(name: &str) -> bool {
    static INJECTED_BUG: std::sync::LazyLock<Option<String>> =
        std::sync::LazyLock::new(|| std::env::var("SEQUOR_BUG").ok());
    INJECTED_BUG.as_deref() == Some(name)
}
