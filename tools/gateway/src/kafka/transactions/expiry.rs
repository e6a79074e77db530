//! Removes what transactional producers have left behind. It is part of the daily sweep (`produce/expiry.rs`).

use futures_util::future::try_join_all;
use sequor_client::{Kv, KvError, RangeQuery};

use super::{state::StoredState, transactional_id::TransactionalId};
use crate::kafka::stored::TRANSACTION_STATE;

/// Idle time in milliseconds after which an id is deleted, like Kafka's `transactional.id.expiration.ms`.
const ID_EXPIRY_MS: i64 = 7 * 24 * 3_600_000;
/// Number of ids that are deleted concurrently.
const CONCURRENT_DELETIONS: usize = 64;

pub(in crate::kafka) async fn has_transactional_ids(kv: &Kv) -> Result<bool, KvError> {
    let first = RangeQuery::new(TRANSACTION_STATE.all_keys()).keys_only().limit(1);
    Ok(!kv.range(first).await?.page.items.is_empty())
}

/// Deletes idle ids, and removes the failed transactions that their producers have not aborted.
pub(in crate::kafka) async fn sweep(kv: &Kv, now_ms: i64) -> Result<(), KvError> {
    let mut idle = StoredState::load_all(kv).await?;
    idle.retain(|stored| now_ms - stored.state.updated_ms >= ID_EXPIRY_MS);

    for transaction in kv.client().transactions().list().await? {
        let Some(id) = TransactionalId::from_owner(&transaction.owner) else { continue };
        if transaction.age_ms < transaction.timeout_ms {
            idle.retain(|stored| stored.id.as_str() != id.as_str());
        } else if let Some(stored) = StoredState::load(kv, &id).await? {
            stored.try_fence(kv, id.same_transaction_compare(Some(&transaction))).await?;
        }
    }

    for chunk in idle.chunks(CONCURRENT_DELETIONS) {
        let deletions: Vec<_> = chunk.iter().map(|stored| stored.clone().delete_if_unchanged(kv)).collect();
        try_join_all(deletions).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use sequor_broker::testing::Cluster;
    use sequor_client::{Client, Op, Revision, StagedAction, Transaction};

    use super::*;
    use crate::kafka::transactions::state::{Outcome, TransactionState};

    #[tokio::test]
    async fn sweep_fences_expired_transactions_and_deletes_idle_ids() {
        let cluster = Cluster::start(1).await.unwrap();
        let client = Client::connect(&cluster.client_config()).await.unwrap();
        let kv = &client.kv();
        for (name, action) in [
            ("expired", StagedAction::Open { timeout_ms: 1 }),
            ("idle", StagedAction::Abort),
            ("open", StagedAction::Open { timeout_ms: 600_000 }),
        ] {
            let id = TransactionalId::new(name).unwrap();
            let writes = Transaction::new().then(Op::Staged(id.owner(), action));
            let mut stored = StoredState { id, state: TransactionState::default(), revision: Revision(0) };
            assert!(stored.try_store(kv, writes).await.unwrap());
        }
        while client.transactions().list().await.unwrap()[0].failure.is_none() {}

        sweep(kv, client.wall_clock_ms()).await.unwrap();
        let outcomes = StoredState::load_all(kv).await.unwrap().into_iter().map(|it| it.state.last_outcome);
        assert_eq!(Vec::from_iter(outcomes), [Some(Outcome::Fenced), None, None]);
        assert_eq!(client.transactions().list().await.unwrap().len(), 1);

        sweep(kv, client.wall_clock_ms() + ID_EXPIRY_MS).await.unwrap();
        let names = StoredState::load_all(kv).await.unwrap().into_iter().map(|it| it.id.kafka_name());
        assert_eq!(Vec::from_iter(names), ["open"]);
    }
}
