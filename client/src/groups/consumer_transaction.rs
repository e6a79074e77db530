//! The results of a consumer that are too large for one commit request.

use std::sync::Arc;

use crate::{
    ConsumerError, OpenTransaction,
    groups::{
        membership::MemberTerm,
        provenance_headers::{GroupNames, with_provenance},
    },
    protocol::{Offset, batch::Record},
};

/// Up to 256 MiB of results that are committed atomically with their input records. Created by
/// [`Consumer::begin`](crate::Consumer::begin).
///
/// ```no_run
/// use sequor_client::{Consumer, ConsumerError, Record};
///
/// # async fn example(mut orders: Consumer) -> Result<(), ConsumerError> {
/// let order = orders.recv().await?;
/// let mut tickets = orders.begin(&order).await?;
/// for number in 0..1_000_000 {
///     tickets.append(Record::new(format!("ticket {number}")).with_topic("tickets")).await?;
/// }
/// orders.commit_transaction(tickets).await
/// # }
/// ```
///
/// It is an [`OpenTransaction`] that only the consumer can commit. Dropping it aborts it, and leaves the input records
/// uncommitted.
#[derive(Debug)]
#[must_use = "dropping a transaction aborts it"]
pub struct ConsumerTransaction {
    pub(super) results: OpenTransaction,
    /// The offsets of the input records.
    pub(super) processed: Vec<Offset>,
    pub(super) provenance: GroupNames,
    pub(super) term: Arc<MemberTerm>,
}

impl ConsumerTransaction {
    /// Adds a result. The results are grouped by topic, and keep their order within each topic.
    ///
    /// # Errors
    ///
    /// Returns [`ConsumerError::Superseded`] if this member is no longer active, and [`ConsumerError::Write`] with the
    /// other errors of [`OpenTransaction::append`]. The transaction cannot be committed after either.
    pub async fn append(&mut self, result: Record) -> Result<(), ConsumerError> {
        let appended = self.results.append(with_provenance(result, &self.provenance)).await;
        appended.map_err(|error| self.term.record_error(ConsumerError::from_write(error)))
    }
}
