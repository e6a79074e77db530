//! `ListTransactionsRequest` returns a page of the staged transactions.

use sequor_protocol::{
    ListTransactionsRequest, ListTransactionsResponse, Rejection, TransactionInfo, TransactionOwner,
    encoding::encoded_size, limits::REPORTED_TOPICS_MAX,
};

use super::{ReadContext, ReadOp};
use crate::{pagination::take_page, staging::table::StagedTransaction};

impl ReadOp for ListTransactionsRequest {
    fn execute(&self, view: ReadContext<'_>) -> Result<ListTransactionsResponse, Rejection> {
        // A lookup needs fewer permissions than a list, so it must not reveal other owners.
        let all = view.state.staging.iter_from(&self.from);
        let all = all.take_while(|transaction| self.limit != 1 || transaction.owner == self.from);
        let (transactions, next) = take_page(all.map(|it| describe(it, view)), self.limit, encoded_size);
        Ok(ListTransactionsResponse { transactions, next: next.map(|next| next.owner) })
    }
}

fn describe(transaction: &StagedTransaction, view: ReadContext<'_>) -> TransactionInfo {
    let state = view.state;
    let StagedTransaction { id, failure, timeout_ms, record_count: records, bytes, .. } = *transaction;
    let producer_name = match transaction.owner {
        TransactionOwner::Producer(id) => state.producers.name(id).map(str::to_owned),
        TransactionOwner::Key(_) => None,
    };
    let topics = state.staging.parts_of(id).filter_map(|part| state.topics.name_of(part.source.topic?));
    let mut topics: Vec<_> = topics.take(REPORTED_TOPICS_MAX).map(str::to_owned).collect();
    topics.sort_unstable();
    topics.dedup();

    let age_ms = view.log_time_ms.saturating_sub(transaction.began_at_ms);
    let owner = transaction.owner.clone();
    TransactionInfo { id, owner, producer_name, failure, age_ms, timeout_ms, records, bytes, topics }
}
