//! A transaction is sent again until its outcome is known, or the brokers refuse it for good.

use std::time::Duration;

use sequor_client::{
    Kv, KvError, Outcome, Transaction,
    protocol::{Refusal as Refused, Transacted},
};
use tokio::time::{Instant, sleep};

use crate::server::refusal::{Refusal, causes, refused};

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
    // The error of an attempt that may be committed. A later attempt that fails does not change that.
    let mut in_doubt = None;
    loop {
        let error = match kv.transact(transaction.clone()).await {
            Ok(done) => return Ok(done),
            Err(error) => error,
        };
        if is_final(&error) || begun.elapsed() >= PATIENCE {
            return Err(Refusal::unwritten(in_doubt.unwrap_or(error)));
        }
        tracing::debug!("a transaction is sent again: {}", causes(&error));
        if error.outcome() != Outcome::NotDone {
            in_doubt = Some(error);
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

#[cfg(test)]
mod tests {
    use sequor_broker::testing::simulate;
    use sequor_client::{Client, Config, Step};

    use super::*;

    #[test]
    fn a_failed_retry_does_not_hide_that_an_earlier_attempt_may_be_committed() {
        simulate(1, 1, |cluster| async move {
            let config = Config { deadline: PATIENCE / 4, ..cluster.client_config() };
            let kv = Client::connect(&config).await.unwrap().kv();
            assert_eq!(kv.get("k").await.unwrap(), None);
            let leader = cluster.leader().await.unwrap();
            cluster.drop_replies(leader, true).unwrap();
            let error = carry_out(&kv, Transaction::new().then(Step::put("k", "v"))).await.unwrap_err();
            cluster.drop_replies(leader, false).unwrap();
            assert!(cluster.client().await.unwrap().kv().get("k").await.unwrap().is_some());
            assert!(format!("{error:?}").contains("it is not known whether this was stored"), "{error:?}");
        });
    }
}
