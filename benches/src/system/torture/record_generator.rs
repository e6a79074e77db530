//! The records that the writers append. The producer name and the sequence number determine the content, so a retry
//! always sends the same record.

use sequor_client::protocol::batch::BatchBuilder;
use sequor_sim::consistency_check::RecordDigest;

/// Maximum length in bytes of the padding after the producer name and the sequence number.
const PADDING_MAX: usize = 24;
const PADDING: [u8; PADDING_MAX] = [b'.'; PADDING_MAX];

/// Builds the batch of `count` records that starts at sequence number `first`, and returns it with its digest.
pub(super) fn generate_batch(producer: &str, first: u64, count: u32) -> (BatchBuilder, RecordDigest) {
    let mut builder = BatchBuilder::new();
    let mut digest = RecordDigest::default();
    for sequence in first..first + u64::from(count) {
        let value = generate_value(producer, sequence);
        builder.push_value(None, &value, 0).expect("thousands of such records fit a batch");
        digest = digest + RecordDigest::of_record(producer, sequence, None, Some(&value));
    }
    (builder, digest)
}

fn generate_value(producer: &str, sequence: u64) -> Vec<u8> {
    let mut value = format!("{producer}/{sequence}/").into_bytes();
    // Vary the record length, so that batch and block sizes vary too.
    let padding = sequence.wrapping_mul(2_654_435_761) >> 7;
    value.extend_from_slice(&PADDING[..(padding % (PADDING_MAX as u64 + 1)) as usize]);
    value
}
