//! Removes what transactional producers have left behind. `sweeper.rs` decides when.

use std::collections::BTreeSet;

use futures_util::future::try_join_all;
use sequor_client::{Kv, KvError, RangeQuery, Rejection, TransactionInfo};

use super::{state::StoredState, transactional_id::TransactionalId};
use crate::kafka::{stored::TRANSACTION_STATE, sweeper::skip_if_rejected};

/// Idle time in milliseconds after which an id is deleted, like Kafka's `transactional.id.expiration.ms`.
const ID_EXPIRY_MS: i64 = 7 * 24 * 3_600_000;
/// Number of ids or transactions that are deleted concurrently.
const CONCURRENT_DELETIONS: usize = 64;

pub(super) async fn has_transactional_ids(kv: &Kv) -> Result<bool, KvError> {
    let first = RangeQuery::new(TRANSACTION_STATE.all_keys()).keys_only().limit(1);
    Ok(!kv.range(first).await?.page.items.is_empty())
}

/// Fences the producers whose transactions have timed out, as Kafka does. The brokers have discarded the records, but
/// keep each transaction in their table until its owner aborts it.
pub(in crate::kafka) async fn abort_timed_out(kv: &Kv) -> Result<(), KvError> {
    if !has_transactional_ids(kv).await? {
        return Ok(());
    }
    let transactions = kv.client().transactions().list().await?;
    let timed_out: Vec<_> = transactions.into_iter().filter(|it| it.age_ms >= it.timeout_ms).collect();
    for chunk in timed_out.chunks(CONCURRENT_DELETIONS) {
        let aborts: Vec<_> = chunk.iter().map(|transaction| abort(kv, transaction)).collect();
        try_join_all(aborts).await?;
    }
    Ok(())
}

async fn abort(kv: &Kv, transaction: &TransactionInfo) -> Result<(), KvError> {
    let Some(id) = TransactionalId::from_owner(&transaction.owner) else { return Ok(()) };
    let Some(stored) = StoredState::load_if_decodable(kv, &id).await? else { return Ok(()) };
    let reason = transaction
        .failure
        .map_or_else(|| "it has timed out".to_owned(), |it| Rejection::from(it).to_string());
    let fenced = stored.try_fence(kv, id.same_transaction_compare(Some(transaction)), &reason).await;
    skip_if_rejected(id.as_str(), fenced).map(drop)
}

async fn delete(kv: &Kv, stored: &StoredState) -> Result<(), KvError> {
    skip_if_rejected(stored.id.as_str(), stored.clone().delete_if_unchanged(kv).await).map(drop)
}

/// Deletes the idle ids that have no open transaction.
pub(in crate::kafka) async fn delete_idle_ids(kv: &Kv, now_ms: i64) -> Result<(), KvError> {
    let mut idle = StoredState::load_all(kv).await?;
    let transactions = kv.client().transactions().list().await?;
    let open: BTreeSet<_> = transactions.into_iter().map(|transaction| transaction.owner).collect();
    idle.retain(|it| it.state.updated_ms <= now_ms - ID_EXPIRY_MS && !open.contains(&it.id.owner()));

    for chunk in idle.chunks(CONCURRENT_DELETIONS) {
        let deletions: Vec<_> = chunk.iter().map(|stored| delete(kv, stored)).collect();
        try_join_all(deletions).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use sequor_broker::testing::Cluster;
    use sequor_client::{AclRule, Client, Op, Revision, StagedAction, Transaction};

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

        kv.put(TransactionalId::new("undecodable").unwrap().state_key(), "x").await.unwrap();
        abort_timed_out(kv).await.unwrap();
        delete_idle_ids(kv, client.wall_clock_ms()).await.unwrap();
        let outcomes = StoredState::load_all(kv).await.unwrap().into_iter().map(|it| it.state.last_outcome);
        assert_eq!(Vec::from_iter(outcomes), [Some(Outcome::Fenced), None, None]);
        assert_eq!(client.transactions().list().await.unwrap().len(), 1);

        delete_idle_ids(kv, client.wall_clock_ms() + ID_EXPIRY_MS).await.unwrap();
        let names = StoredState::load_all(kv).await.unwrap().into_iter().map(|it| it.id.kafka_name());
        assert_eq!(Vec::from_iter(names), ["open"]);
    }

    #[tokio::test]
    async fn a_rejected_id_does_not_end_the_sweep() {
        let cluster = Cluster::start(1).await.unwrap();
        let client = Client::connect(&cluster.client_config()).await.unwrap();
        let kv = &client.kv();
        // The gateway may not delete the pending offsets of the first two ids.
        for (name, is_open, is_denied) in [("a", true, true), ("b", false, true), ("c", true, false)] {
            let id = TransactionalId::new(name).unwrap();
            let action = if is_open { StagedAction::Open { timeout_ms: 1 } } else { StagedAction::Abort };
            let writes = Transaction::new().then(Op::Staged(id.owner(), action));
            let state = if is_denied { TransactionState::sample() } else { TransactionState::default() };
            assert!(StoredState { id, state, revision: Revision(0) }.try_store(kv, writes).await.unwrap());
        }
        while client.transactions().list().await.unwrap().iter().any(|it| it.failure.is_none()) {}
        let rules = ["read state", "transaction kafka/*"].map(|rule| rule.parse::<AclRule>().unwrap());
        client.acls().grant("gateway", &rules).await.unwrap();
        let gateway = Client::connect(&cluster.client_config().impersonating("gateway")).await.unwrap();

        abort_timed_out(&gateway.kv()).await.unwrap();
        delete_idle_ids(&gateway.kv(), i64::MAX).await.unwrap();
        let names = StoredState::load_all(kv).await.unwrap().into_iter().map(|it| it.id.kafka_name());
        assert_eq!(Vec::from_iter(names), ["a", "b"]);
    }
}
