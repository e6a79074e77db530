//! Retries a transaction until its outcome is known or the brokers reject it permanently.

use std::time::Duration;

use sequor_client::{
    Kv, KvError, Transaction, WriteOutcome,
    protocol::{Rejection as BrokerRejection, TxnResponse},
};
use tokio::time::{Instant, sleep};

use crate::server::error_response::{HttpError, broker_rejection, error_chain};

/// How long a write is retried when its outcome is unknown or its session has been lost.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);
/// Backoff between attempts.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

/// Executes a transaction, possibly sending it several times. The transaction must be idempotent, or have a compare
/// that fails once it has been applied.
///
/// # Errors
/// Fails if nothing was written, or if the outcome is still unknown after `RETRY_TIMEOUT`.
pub(crate) async fn execute(kv: &Kv, transaction: Transaction) -> Result<TxnResponse, HttpError> {
    let started = Instant::now();
    // The error of an earlier attempt whose outcome is unknown. That attempt may have committed, even if a later one
    // fails.
    let mut in_doubt = None;
    loop {
        let error = match kv.transact(transaction.clone()).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        if is_permanent(&error) || started.elapsed() >= RETRY_TIMEOUT {
            return Err(HttpError::from_write_error(in_doubt.unwrap_or(error)));
        }
        tracing::debug!("retrying a transaction: {}", error_chain(&error));
        if error.outcome() != WriteOutcome::NotDone {
            in_doubt = Some(error);
        }
        sleep(RETRY_BACKOFF).await;
    }
}

/// Returns whether the brokers rejected the transaction itself and not just this attempt, so that a retry cannot
/// succeed.
fn is_permanent(error: &KvError) -> bool {
    broker_rejection(error).is_some_and(|rejected| {
        matches!(
            rejected,
            BrokerRejection::TooLarge { .. }
                | BrokerRejection::DuplicateKey { .. }
                | BrokerRejection::FencingTokenRequired { .. }
                | BrokerRejection::Malformed { .. }
                | BrokerRejection::NoSuchLease { .. }
                | BrokerRejection::Unsupported { .. }
                | BrokerRejection::TimelineMismatch { .. }
                | BrokerRejection::PermissionDenied { .. }
                | BrokerRejection::StorageQuotaExceeded { .. }
                | BrokerRejection::CannotImpersonateAdmin { .. }
        )
    })
}

#[cfg(test)]
mod tests {
    use sequor_broker::testing::simulate;
    use sequor_client::{Client, Config, Op};

    use super::*;

    #[test]
    fn a_failed_retry_does_not_hide_that_an_earlier_attempt_may_be_committed() {
        simulate(1, 1, |cluster| async move {
            let config = Config { request_timeout: RETRY_TIMEOUT / 4, ..cluster.client_config() };
            let kv = Client::connect(&config).await.unwrap().kv();
            assert_eq!(kv.get("k").await.unwrap(), None);
            let leader = cluster.leader().await.unwrap();
            cluster.drop_replies(leader, true).unwrap();
            let error = execute(&kv, Transaction::new().then(Op::put("k", "v"))).await.unwrap_err();
            cluster.drop_replies(leader, false).unwrap();
            assert!(cluster.client().await.unwrap().kv().get("k").await.unwrap().is_some());
            assert!(
                format!("{error:?}").contains("the outcome is unknown, because the cluster"),
                "{error:?}"
            );
        });
    }
}
