//! Records that are written once, however often a program runs.
//!
//! The number of a record is its place among those that the program gives. So the next number of the name says how
//! many of them are there. The last one of those is sent again: the brokers compare it, and refuse another one.

use thiserror::Error;

use crate::{
    client::Client,
    error::{AppendError, CallError, OpenError},
    protocol::{Sequence, batch::Record},
};

/// What became of the records: [`Client::append_once`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendedOnce {
    /// How many were there already.
    pub already: u64,
    /// How many are new.
    pub new: u64,
}

/// Why not all records are written. To call it again with the same records is always safe.
#[derive(Clone, Debug, Error)]
pub enum AppendOnceError {
    /// It could not be found out what is there.
    #[error("it is not known which records are there already")]
    Lookup(#[from] CallError),
    /// The name could not be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The name has more records than were given, so these are not the ones that it began with. Nothing was written.
    #[error(
        "{name} has {written} records already, and only {given} were given: give all of them, and new ones \
         at the end. Under a new name, all that are given would be written"
    )]
    Fewer {
        /// The name.
        name: String,
        /// How many records it has.
        written: u64,
        /// How many were given.
        given: u64,
    },
    /// A record was not written, or it is not known whether it was. Those before it are.
    #[error(transparent)]
    Append(#[from] AppendError),
}

impl Client {
    /// Writes records under a name, each of them once: after a crash, after a lost answer, and whenever somebody runs
    /// the program again. Give the same records each time, in the same order; there can be more of them at the end.
    ///
    /// ```no_run
    /// # async fn example(client: sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use sequor_client::Record;
    ///
    /// let done = client.append_once("orders/2026-12", ["order 1", "order 2"].map(Record::new)).await?;
    /// println!("{} were there already, {} are new", done.already, done.new);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// It returns when all of them are on stable storage at a majority. If another program does the same at the same
    /// time, one of the two gets [`AppendError::Fenced`].
    ///
    /// # Errors
    ///
    /// [`AppendOnceError`]. If the last record that is there is another one, the brokers refuse it with
    /// [`SequenceReused`](crate::protocol::Refusal::SequenceReused).
    pub async fn append_once(
        &self,
        name: impl Into<String>,
        records: impl IntoIterator<Item = Record>,
    ) -> Result<AppendedOnce, AppendOnceError> {
        let name = name.into();
        let known = self.lookup(name.clone()).await?.map_or(0, |producer| producer.next.0);
        let from = known.saturating_sub(1);
        let mut records = records.into_iter();
        let skipped = records.by_ref().take(usize::try_from(from).unwrap_or(usize::MAX)).count() as u64;
        let mut next = records.next();
        if known > 0 && next.is_none() {
            return Err(AppendOnceError::Fewer { name, written: known, given: skipped });
        }
        let producer = self.producer(name).keep_numbers().from_sequence(Sequence(from)).open().await?;
        // Another program may have written some since.
        let (already, mut given) = (producer.opened().next.0, from);
        while let Some(record) = next {
            let written = producer.send(record).await?;
            if given == from {
                // The others follow only if this is the one that is there.
                match written.await {
                    // The log is trimmed, and the record cannot be compared any more.
                    Ok(_) | Err(AppendError::AlreadyCommitted { .. }) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            (next, given) = (records.next(), given + 1);
        }
        producer.flush().await?;
        Ok(AppendedOnce { already, new: given.saturating_sub(already) })
    }
}
