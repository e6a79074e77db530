//! Reports the keys that a list or another command had to leave out, because they cannot be decoded.

use std::collections::BTreeSet;

use sequor_client::stored::DecodeError;

use crate::terminal::{buffered_stdout::print_notice, sanitize::sanitize};

/// Maximum number of keys that are named.
const NAMED_KEYS_MAX: usize = 10;

/// Returns a message for each of the first few keys, and one with the number of the others.
pub fn describe<'a>(errors: impl IntoIterator<Item = &'a DecodeError>) -> Vec<String> {
    let all: BTreeSet<_> = errors.into_iter().map(ToString::to_string).collect();
    let others = all.len().saturating_sub(NAMED_KEYS_MAX);
    let rest = (others > 0).then(|| format!("cannot decode {others} more"));
    all.into_iter().take(NAMED_KEYS_MAX).chain(rest).collect()
}

/// Prints a warning on stderr for each key. `consequence` says what it means for the command.
pub fn warn<'a>(consequence: &str, errors: impl IntoIterator<Item = &'a DecodeError>) {
    for message in describe(errors) {
        print_notice("sequor", &sanitize(&format!("warning: {consequence}: {message}")));
    }
}

/// Prints a warning on stderr for each key that is missing in a list.
pub fn warn_incomplete<'a>(errors: impl IntoIterator<Item = &'a DecodeError>) {
    warn("the output is incomplete", errors);
}
