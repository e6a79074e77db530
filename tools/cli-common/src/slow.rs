//! Progress messages for an operation that takes longer than expected.

use std::{pin::pin, time::Duration};

use tokio::time::{Instant, timeout};

use crate::{program::print_progress, terminal::words::time};

/// After so long, people hear that a database has not answered yet. Each later silence is twice as long.
const SILENCE: Duration = Duration::from_secs(15);

/// Waits for a database, and says from time to time for `what`.
pub async fn patiently<T>(what: &str, work: impl Future<Output = T>) -> T {
    let (mut work, mut silence, begun) = (pin!(work), SILENCE, Instant::now());
    loop {
        if let Ok(done) = timeout(silence, &mut work).await {
            return done;
        }
        print_progress(&format!("has waited {} for {what}", time(Duration::from_secs(begun.elapsed().as_secs()))));
        silence *= 2;
    }
}
