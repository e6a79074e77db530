//! Randomized exponential backoff for compare-and-set loops.
//!
//! If all clients that lost a compare-and-set retry immediately, only one wins each round, and the number of requests
//! grows quadratically with the number of clients. Each client therefore sleeps for a random time, whose upper bound
//! doubles after each conflict.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::{client::Client, error::CallError};

/// The initial upper bound for the random backoff delay. It doubles with each conflict, up to `DELAY_MAX`.
const DELAY_INITIAL: Duration = Duration::from_millis(4);
const DELAY_MAX: Duration = Duration::from_secs(2);

/// Randomized exponential backoff for one compare-and-set loop. Gives up after the client's request timeout.
/// For a single key, [`Kv::modify`](crate::Kv::modify) contains the whole loop.
///
/// ```no_run
/// use sequor_client::{CasBackoff, CasResult};
///
/// # async fn example(client: sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let kv = client.kv();
/// let mut backoff = CasBackoff::new(&client);
/// loop {
///     let old = kv.get("guests").await?.and_then(|guests| guests.value);
///     let new = [old.as_deref().unwrap_or_default(), b"one more\n"].concat();
///     match kv.cas("guests", old, new).await? {
///         CasResult::Written { .. } => break,
///         CasResult::Conflict { .. } => backoff.sleep_after_conflict().await?,
///     }
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct CasBackoff {
    client: Client,
    delay_bound: Duration,
    /// When to stop retrying. `None` until the first conflict.
    deadline: Option<Instant>,
}

impl CasBackoff {
    /// Creates a backoff for a loop that has had no conflict yet.
    #[must_use]
    pub fn new(client: &Client) -> Self {
        Self { client: client.clone(), delay_bound: DELAY_INITIAL, deadline: None }
    }

    /// Sleeps after a conflict, for at most 2 s. Read the keys again afterwards: the value that the failed compare
    /// returned is stale by then.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::Contended`] if the request timeout has elapsed since the first call.
    pub async fn sleep_after_conflict(&mut self) -> Result<(), CallError> {
        let config = self.client.config();
        let now = Instant::now();
        let left = self.deadline.get_or_insert(now + config.request_timeout).saturating_duration_since(now);
        if left.is_zero() {
            return Err(CallError::Contended);
        }

        let pause = self.delay_bound * u32::from(config.random_seed() as u8) / u32::from(u8::MAX);
        self.delay_bound = DELAY_MAX.min(2 * self.delay_bound);
        sleep(pause.min(left)).await;
        Ok(())
    }
}
