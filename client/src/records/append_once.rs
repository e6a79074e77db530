//! Appends a list of records exactly once, however often the program runs.
//!
//! A record's sequence number is its index in the list, so the producer's next sequence number is the number of records
//! already written. The last written record is sent again, so that the brokers can reject a list that differs there.

use thiserror::Error;

use crate::{
    client::Client,
    error::{AppendError, CallError, OpenProducerError},
    protocol::{Sequence, batch::Record},
};

/// The result of [`Client::append_once`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendOnceResult {
    /// Number of records that were already written.
    pub already: u64,
    /// Number of records that this call wrote.
    pub new: u64,
}

/// An error from [`Client::append_once`]. It is always safe to retry with the same records.
#[derive(Clone, Debug, Error)]
pub enum AppendOnceError {
    /// The producer could not be looked up.
    #[error("cannot look up which records the producer has already written")]
    Lookup(#[from] CallError),
    /// The producer could not be opened.
    #[error(transparent)]
    Open(#[from] OpenProducerError),
    /// The producer has more records than were given, so the list differs from the original one. Nothing was written.
    #[error(
        "nothing was written: producer {name} already has {written} records, but only {given} were given: pass all \
         records, with new ones at the end. Under a new producer name, all given records would be written"
    )]
    TooFewRecords {
        /// The producer name.
        name: String,
        /// Number of records that the producer has written.
        written: u64,
        /// Number of records that were given.
        given: u64,
    },
    /// A record was not written, or its outcome is unknown. All records before it are written.
    #[error(transparent)]
    Append(#[from] AppendError),
}

impl Client {
    /// Appends records under a producer name exactly once, even after a crash, a lost response or a rerun of the
    /// program. Pass the same records in the same order each time; new records may be added at the end.
    ///
    /// ```no_run
    /// # async fn example(client: sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use sequor_client::Record;
    ///
    /// let done = client.append_once("orders/2026-12", ["order 1", "order 2"].map(Record::new)).await?;
    /// println!("{} were already written, {} are new", done.already, done.new);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Returns once all records are durable on a quorum.
    ///
    /// # Errors
    ///
    /// - [`AppendOnceError::Lookup`] or [`AppendOnceError::Open`] if looking up or opening the producer is rejected or
    ///   times out.
    /// - [`AppendOnceError::TooFewRecords`] if the producer already has more records than were given.
    /// - [`AppendOnceError::Append`] if an append fails. The brokers reject it with
    ///   [`SequenceReused`](crate::protocol::Rejection::SequenceReused) if the last written record differs from the
    ///   given one. If two programs append under the same name concurrently, one is fenced ([`AppendError::Fenced`]).
    pub async fn append_once(
        &self,
        name: impl Into<String>,
        records: impl IntoIterator<Item = Record>,
    ) -> Result<AppendOnceResult, AppendOnceError> {
        let name = name.into();
        let known = self.lookup(name.clone()).await?.map_or(0, |producer| producer.next.0);
        let from = known.saturating_sub(1);
        let mut records = records.into_iter();
        let skipped = records.by_ref().take(usize::try_from(from).unwrap_or(usize::MAX)).count() as u64;
        let mut next = records.next();
        if known > 0 && next.is_none() {
            return Err(AppendOnceError::TooFewRecords { name, written: known, given: skipped });
        }
        let producer = self.producer(name).keep_sequence().from_sequence(Sequence(from)).open().await?;
        // Another program may have written more records since the lookup.
        let (already, mut given) = (producer.initial_state().next.0, from);
        while let Some(record) = next {
            let written = producer.send(record).await?;
            if given == from {
                // Wait for the brokers to compare the resent record with the stored one before sending the remaining
                // records.
                match written.await {
                    // If the log was trimmed, the record can no longer be compared.
                    Ok(_) | Err(AppendError::AlreadyCommitted { .. }) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            (next, given) = (records.next(), given + 1);
        }
        producer.flush().await?;
        Ok(AppendOnceResult { already, new: given.saturating_sub(already) })
    }
}
