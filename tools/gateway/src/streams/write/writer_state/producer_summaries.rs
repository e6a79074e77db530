//! Summaries of a stream's producer states. Each state is stored under its own key, so that a writer can load it
//! without reading all chunks.

use sequor_client::{KeyRange, Op, Transaction};

use super::{BlockId, ProducerChange, WriterState};
use crate::{
    server::error_response::HttpError,
    streams::{StreamStore, storage::producer_state::DigestBlock},
};

/// Number of chunks after which a new summary is written.
const CHUNKS_MAX: usize = 64;
/// Total size in bytes of the chunks since the last summary, at which a new summary is written.
const CHUNKS_BYTES_MAX: usize = 1 << 20;
/// Approximate maximum size in bytes of one summary transaction.
const SUMMARY_BYTES_MAX: usize = 512 << 10;
/// Maximum number of producers that stay cached after a summary is written.
const PRODUCERS_MAX: usize = 4096;

/// The content of one key that a summary of the producer states writes.
enum SummaryItem {
    Producer(String),
    Block(BlockId),
}

impl WriterState {
    /// Writes the producer states to their keys, if enough chunks have accumulated since the last summary.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    pub(crate) async fn summarize(&mut self, streams: &StreamStore) -> Result<(), HttpError> {
        if self.chunks_since_summary.0 < CHUNKS_MAX && self.chunks_since_summary.1 < CHUNKS_BYTES_MAX {
            return Ok(());
        }
        while !self.dirty_producers.is_empty() || !self.unwritten_digest_blocks.is_empty() {
            let (transaction, items) = self.next_summary();
            if streams.transact(transaction).await?.failed_compare.is_some() {
                // Another gateway wrote to the stream concurrently. The next write refreshes the cached state.
                return Ok(());
            }
            for item in items {
                match item {
                    SummaryItem::Producer(producer) => _ = self.dirty_producers.remove(&producer),
                    SummaryItem::Block(id) => _ = self.unwritten_digest_blocks.remove(&id),
                }
            }
        }
        (self.summarized_until, self.chunks_since_summary) = (self.end_position, (0, 0));
        if self.producers.len() > PRODUCERS_MAX {
            self.producers.clear();
        }
        Ok(())
    }

    /// Builds a transaction with as many pending summary items as fit.
    fn next_summary(&self) -> (Transaction, Vec<SummaryItem>) {
        let blocks = self
            .unwritten_digest_blocks
            .iter()
            .map(|(id, block)| (SummaryItem::Block(id.clone()), self.block_ops(id, block)));
        let producers = self.dirty_producers.iter().map(|(producer, change)| {
            (SummaryItem::Producer(producer.clone()), self.producer_ops(producer, *change))
        });
        let (mut items, mut bytes) = (Vec::new(), 0);
        let mut transaction =
            self.unchanged_compares().into_iter().fold(Transaction::new(), Transaction::when);
        for (item, (ops, size)) in blocks.chain(producers) {
            transaction = ops.into_iter().fold(transaction, Transaction::then);
            items.push(item);
            bytes += size;
            if bytes > SUMMARY_BYTES_MAX {
                break;
            }
        }
        (transaction, items)
    }

    /// Returns the ops that store a block of digests, and their approximate size in bytes.
    fn block_ops(&self, (producer, epoch, block): &BlockId, digests: &DigestBlock) -> (Vec<Op>, usize) {
        let current = self.producers.get(producer).and_then(Option::as_ref);
        if current.is_none_or(|current| current.epoch != *epoch) {
            // A newer epoch does not need these digests.
            return (Vec::new(), 0);
        }
        let value = postcard::to_stdvec(digests).expect("digests are serializable");
        let size = value.len() + producer.len();
        (vec![Op::put(self.stream.keys.digest_block(producer, *epoch, *block), value)], size)
    }

    fn producer_ops(&self, producer: &str, change: ProducerChange) -> (Vec<Op>, usize) {
        let Some(Some(state)) = self.producers.get(producer) else { return (Vec::new(), 0) };
        let keys = &self.stream.keys;
        let value = postcard::to_stdvec(state).expect("a producer state is serializable");
        let size = value.len() + producer.len();
        let mut ops = vec![Op::put(keys.producer(producer), value)];
        if change.has_new_epoch {
            let end = keys.digest_block(producer, state.epoch, 0);
            ops.push(Op::delete(KeyRange::between(keys.digest_block(producer, 0, 0), end)));
        }
        (ops, size)
    }
}
