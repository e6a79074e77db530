//! A transaction is sent again until its outcome is known, or the brokers refuse it for good.

use std::time::{Duration, Instant};

use sequor_client::{
    Kv, KvError, Transaction,
    protocol::{Refusal as Refused, Transacted},
};
use tokio::time::sleep;

use crate::refusal::{Refusal, causes, refused};

/// How long a write is tried again when nobody knows what became of it, or when the session is lost that it belongs to.
const PATIENCE: Duration = Duration::from_secs(20);
/// Pause before that.
const PAUSE: Duration = Duration::from_millis(20);

/// Carries out a transaction. It may be sent several times. So it has a condition that does not hold any more once it
/// was done, or the second time changes nothing.
///
/// # Errors
/// If nothing was written, or if that is not known.
pub(crate) async fn carry_out(kv: &Kv, transaction: Transaction) -> Result<Transacted, Refusal> {
    let begun = Instant::now();
    loop {
        match kv.transact(transaction.clone()).await {
            Ok(done) => return Ok(done),
            Err(error) if is_final(&error) || begun.elapsed() >= PATIENCE => {
                return Err(Refusal::unwritten(error));
            }
            Err(error) => tracing::debug!("a transaction is sent again: {}", causes(&error)),
        }
        sleep(PAUSE).await;
    }
}

/// Whether the brokers refuse what a transaction asks for, and not only this attempt.
fn is_final(error: &KvError) -> bool {
    refused(error).is_some_and(|refused| {
        matches!(
            refused,
            Refused::TooLarge { .. }
                | Refused::KeyTwice { .. }
                | Refused::Guarded { .. }
                | Refused::Malformed { .. }
                | Refused::NoSuchLease { .. }
                | Refused::Unsupported { .. }
                | Refused::OtherLineage { .. }
                | Refused::NotAllowed { .. }
                | Refused::NoRoom { .. }
                | Refused::Administrator { .. }
        )
    })
}
