//! The summary of a stream's producers: their states in keys of their own, so that nobody has to read all chunks.

use sequor_client::{Keys, Step, Transaction, protocol::Token};

use super::{BlockId, Change, Known};
use crate::{streams::{storage::producer::Block, Streams}, server::refusal::Refusal};

/// Chunks behind the last summary. Count.
const CHUNKS_MAX: usize = 64;
/// The same in bytes, without the last of them.
const CHUNKS_BYTES_MAX: usize = 1 << 20;
/// What one transaction sums up. Bytes.
const SUMMARY_BYTES_MAX: usize = 512 << 10;
/// Producers that are remembered beyond those that are not summed up. Count.
const PRODUCERS_MAX: usize = 4096;

/// What a key of a summary has.
enum Summed {
    Producer(String),
    Block(BlockId),
}

impl Known {
    /// Writes the states of the producers into their keys, if there are many chunks behind the last time.
    ///
    /// # Errors
    /// If the cluster does not answer.
    pub(crate) async fn sum_up(&mut self, streams: &Streams, tokens: &[Token]) -> Result<(), Refusal> {
        if self.chunks.0 < CHUNKS_MAX && self.chunks.1 < CHUNKS_BYTES_MAX {
            return Ok(());
        }
        while !self.changed.is_empty() || !self.blocks.is_empty() {
            let (transaction, summed) = self.next_summary();
            if !self.write_summary(streams, transaction, tokens).await? {
                // The next write finds out what has changed.
                return Ok(());
            }
            for one in summed {
                match one {
                    Summed::Producer(producer) => _ = self.changed.remove(&producer),
                    Summed::Block(id) => _ = self.blocks.remove(&id),
                }
            }
        }
        (self.summed_up, self.chunks) = (self.end, (0, 0));
        if self.producers.len() > PRODUCERS_MAX {
            self.producers.clear();
        }
        Ok(())
    }

    /// As much as fits into a transaction.
    fn next_summary(&self) -> (Transaction, Vec<Summed>) {
        let blocks =
            self.blocks.iter().map(|(id, block)| (Summed::Block(id.clone()), self.of_block(id, block)));
        let producers = self.changed.iter().map(|(producer, change)| {
            (Summed::Producer(producer.clone()), self.of_producer(producer, *change))
        });
        let (mut summed, mut bytes) = (Vec::new(), 0);
        let mut transaction = self.unchanged().into_iter().fold(Transaction::new(), Transaction::when);
        for (one, (steps, size)) in blocks.chain(producers) {
            transaction = steps.into_iter().fold(transaction, Transaction::then);
            summed.push(one);
            bytes += size;
            if bytes > SUMMARY_BYTES_MAX {
                break;
            }
        }
        if self.found.place.is_log() {
            // The last chunk tells where the summary ends. Those before it have no data.
            transaction = transaction.then(Step::delete(self.found.place.before(self.end)));
        }
        (transaction, summed)
    }

    /// Steps, and about how large they are.
    fn of_block(&self, (producer, epoch, block): &BlockId, digests: &Block) -> (Vec<Step>, usize) {
        let now = self.producers.get(producer).and_then(Option::as_ref);
        if now.is_none_or(|now| now.epoch != *epoch) {
            // A newer epoch needs none of them.
            return (Vec::new(), 0);
        }
        let value = postcard::to_stdvec(digests).expect("digests have a postcard form");
        let size = value.len() + producer.len();
        (vec![Step::put(self.found.place.numbers(producer, *epoch, *block), value)], size)
    }

    fn of_producer(&self, producer: &str, change: Change) -> (Vec<Step>, usize) {
        let Some(Some(state)) = self.producers.get(producer) else { return (Vec::new(), 0) };
        let place = &self.found.place;
        let value = postcard::to_stdvec(state).expect("a producer has a postcard form");
        let size = value.len() + producer.len();
        let mut steps = vec![Step::put(place.producer(producer), value)];
        if change.has_new_epoch {
            let end = place.numbers(producer, state.epoch, 0);
            steps.push(Step::delete(Keys::between(place.numbers(producer, 0, 0), end)));
        }
        (steps, size)
    }

    /// Whether it was written: nobody else has written to the stream since.
    async fn write_summary(
        &mut self,
        streams: &Streams,
        transaction: Transaction,
        tokens: &[Token],
    ) -> Result<bool, Refusal> {
        if !self.found.place.is_log() {
            return Ok(streams.transact(transaction).await?.unmet.is_none());
        }
        // In the name of the producer, because it may be the one that is guarded.
        let Some((epoch, mut author)) = self.author.take() else { return Ok(false) };
        let done = author.write(&streams.shared.client, transaction, tokens.to_vec()).await;
        let Some(done) = done.map_err(Refusal::uncalled)? else { return Ok(false) };
        self.author = Some((epoch, author));
        Ok(done.unmet.is_none())
    }
}
