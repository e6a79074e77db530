//! Appends a list of records exactly once, however often the program runs.
//!
//! A record's sequence number is its index in the list, so the producer's next sequence number is the number of records
//! already written. A rerun skips those records, and compares them with the producer's newest batches.

use std::ops::Range;

use thiserror::Error;

use crate::{
    client::Client,
    error::{AppendError, CallError, OpenProducerError},
    protocol::{ProducerInfo, Sequence, batch::Record},
    records::resume_verifier::ResumeVerifier,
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
#[non_exhaustive]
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
    /// The given records differ from those that the producer has written. Nothing was written.
    #[error(
        "nothing was written: the given records at the indexes {indexes:?} differ from those that producer {name} has \
         written: pass the same records in the same order, with new ones at the end"
    )]
    Changed {
        /// The producer name.
        name: String,
        /// The indexes of the records of which at least one differs.
        indexes: Range<u64>,
    },
    /// The producer has aborted sequence numbers, so the records at those indexes can never be written in their order.
    /// Nothing was written.
    #[error(
        "nothing was written: producer {name} has aborted the sequence numbers {indexes:?}, or has used them for \
         transactions, so the records at those indexes can never be written: use a producer name that \
         only `append_once` writes to"
    )]
    Aborted {
        /// The producer name.
        name: String,
        /// The indexes of the records that can never be written.
        indexes: Range<u64>,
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
    /// let orders = ["order 1", "order 2"].map(|text| Record::new(text).with_topic("orders"));
    /// let done = client.append_once("orders/2026-12", orders).await?;
    /// println!("{} were already written, {} are new", done.already, done.new);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Returns once all records are durable on a quorum.
    ///
    /// A rerun compares the given records with the producer's newest batches (at least one, at most 16), even if they
    /// were trimmed. It does not detect a change to an older record, or to a timestamp.
    ///
    /// # Errors
    ///
    /// - [`AppendOnceError::Lookup`] or [`AppendOnceError::Open`] if looking up or opening the producer is rejected or
    ///   times out.
    /// - [`AppendOnceError::TooFewRecords`] if the producer already has more records than were given.
    /// - [`AppendOnceError::Changed`] if the given records differ from the producer's newest batches.
    /// - [`AppendOnceError::Aborted`] if another writer with this name has aborted sequence numbers, or has
    ///   ended with a transaction.
    /// - [`AppendOnceError::Append`] if a record exceeds a limit, or an append fails. If two programs append under the
    ///   same name concurrently, one is fenced ([`AppendError::Fenced`]).
    pub async fn append_once(
        &self,
        name: impl Into<String>,
        records: impl IntoIterator<Item = Record>,
    ) -> Result<AppendOnceResult, AppendOnceError> {
        let name = name.into();
        let mut records = records.into_iter();
        // Compare before opening the producer, so that a rerun with the wrong records fences no running writer.
        let known = self.producers().get(name.clone()).await?.filter(|known| !known.retired);
        if let Some(known) = &known {
            verify_and_skip_written(known, Sequence(0), &mut records)?;
        }

        let producer = self.producer(name).keep_sequence().open().await?;
        // Another program may have written more records since the lookup.
        verify_and_skip_written(
            producer.initial_state(),
            known.map_or(Sequence(0), |known| known.next),
            &mut records,
        )?;

        let mut new = 0;
        for record in records {
            if let Err(consequence) = producer.send(record).await {
                // The flush returns the failure that has ended the producer.
                return Err(producer.flush().await.err().unwrap_or(consequence).into());
            }
            new += 1;
        }

        producer.flush().await?;
        Ok(AppendOnceResult { already: producer.initial_state().next.0, new })
    }
}

/// Advances `records`, whose next index is `from`, past the records that the producer has written, and verifies them.
fn verify_and_skip_written(
    producer: &ProducerInfo,
    from: Sequence,
    records: &mut impl Iterator<Item = Record>,
) -> Result<(), AppendOnceError> {
    let name = || producer.name.clone();
    let written = producer.next.0;
    let mut verifier = ResumeVerifier::new(producer, from).map_err(|aborted| AppendOnceError::Aborted {
        name: name(),
        indexes: aborted.start.0..aborted.end.0,
    })?;
    for given in from.0..written {
        let record =
            records.next().ok_or_else(|| AppendOnceError::TooFewRecords { name: name(), written, given })?;
        if let Err(mismatch) = verifier.push_and_verify(record) {
            return Err(AppendOnceError::Changed {
                name: name(),
                indexes: mismatch.batch.first.0..given + 1,
            });
        }
    }

    Ok(())
}
