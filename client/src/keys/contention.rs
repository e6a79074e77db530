//! Contention: what a client does after it has lost a compare-and-set to another one.
//!
//! If all losers try again at once, one of them wins each round, and the work grows with the square of their number. So
//! each loser pauses for a random time, which doubles with each loss.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::{client::Client, error::CallError};

/// The longest first pause, and the longest of all.
const PAUSE_MIN: Duration = Duration::from_millis(4);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The pauses of one loop around a compare-and-set. The loop ends by the deadline of its client.
///
/// ```no_run
/// use sequor_client::{Contention, Swap};
///
/// # async fn example(client: sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let (kv, mut contention) = (client.kv(), Contention::new(&client));
/// loop {
///     let old = kv.get("guests").await?.and_then(|guests| guests.value);
///     let new = [old.as_deref().unwrap_or_default(), b"one more\n"].concat();
///     match kv.cas("guests", old, new).await? {
///         Swap::Done { .. } => break,
///         Swap::Unmet { .. } => contention.pause().await?,
///     }
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Contention {
    client: Client,
    longest: Duration,
    /// Counted from the first loss.
    deadline: Option<Instant>,
}

impl Contention {
    /// Nothing is lost yet.
    #[must_use]
    pub fn new(client: &Client) -> Self {
        Self { client: client.clone(), longest: PAUSE_MIN, deadline: None }
    }

    /// Pauses after a loss. Read anew afterwards: what the comparison has found is old by then.
    ///
    /// # Errors
    ///
    /// [`CallError::Contended`] if the deadline has passed.
    pub async fn pause(&mut self) -> Result<(), CallError> {
        let (config, now) = (self.client.config(), Instant::now());
        let left = self.deadline.get_or_insert(now + config.deadline).saturating_duration_since(now);
        if left.is_zero() {
            return Err(CallError::Contended);
        }
        let pause = self.longest * u32::from(config.seed() as u8) / u32::from(u8::MAX);
        self.longest = PAUSE_MAX.min(2 * self.longest);
        sleep(pause.min(left)).await;
        Ok(())
    }
}
