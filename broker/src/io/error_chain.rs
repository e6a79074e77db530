//! Formats an error and its sources as one line. A JSON log shows only an error's own message, but the sources often
//! say what the operator can fix.

use std::error::Error;

/// Returns an error's message, followed by the messages of its sources.
pub(super) fn format_error_chain(error: &dyn Error) -> String {
    let causes = std::iter::successors(error.source(), |cause| (*cause).source());
    causes.fold(error.to_string(), |all, cause| format!("{all}: {cause}"))
}
