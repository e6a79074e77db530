//! Progress messages for an operation that takes longer than expected.

use std::{pin::pin, time::Duration};

use tokio::time::{Instant, timeout};

use crate::{process_lifecycle::print_progress, terminal::humanize::format_elapsed};

/// The delay before the first progress message about a slow database operation. The interval doubles after each
/// message.
const FIRST_NOTICE_DELAY: Duration = Duration::from_secs(15);

/// Awaits a database operation, and periodically prints how long it has waited for `what`.
pub async fn with_wait_notices<T>(what: &str, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    let mut interval = FIRST_NOTICE_DELAY;
    let started = Instant::now();
    loop {
        if let Ok(done) = timeout(interval, &mut work).await {
            return done;
        }
        print_progress(&format!(
            "has waited {} for {what}",
            format_elapsed(Duration::from_secs(started.elapsed().as_secs()))
        ));
        interval *= 2;
    }
}
