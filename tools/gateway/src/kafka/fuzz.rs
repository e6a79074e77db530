//! The fuzz target `kafka_request`. `tools/fuzz` compiles this file together with `wire/`.

use std::iter::from_fn;

use bytes::{Buf as _, Bytes};
use sequor_client::{
    Offset,
    protocol::{batch::Batch, limits::BATCH_BYTES_MAX},
};

use super::wire::{consumer_protocol, record_batch, record_encoder::RecordEncoder, request};

/// Decodes the input as a request, as a subscription, as an assignment, and as a record batch.
pub(crate) fn check(data: &[u8]) {
    let input = Bytes::copy_from_slice(data);
    let _request = request::decode(input.clone());
    let _embedded =
        (consumer_protocol::decode_subscription(&input), consumer_protocol::decode_assignment(&input));

    // A larger batch could not be produced again without compression.
    let stored = fix_batch_header(data).and_then(to_native_batch);
    if let Some(stored) = stored.filter(|stored| stored.bytes().len() <= BATCH_BYTES_MAX) {
        let mut encoder = RecordEncoder::default();
        encoder.extend(Offset(0), stored.records().into_borrowed().map_while(Result::ok), usize::MAX);
        let fetched =
            split_batches(encoder.finish()).map(|batch| to_native_batch(batch).expect("the batch is valid"));
        let fetched = fetched.flat_map(|batch| Vec::from_iter(batch.records()));
        assert!(fetched.eq(stored.records()), "a consumer gets the records that were produced");
    }
}

/// Corrects the length, the magic byte and the checksum of a batch, at which most inputs would stop.
fn fix_batch_header(data: &[u8]) -> Option<Bytes> {
    let checksum = crc32c::crc32c(data.get(21..)?).to_be_bytes();
    Some(
        [&data[..8], &(data.len() as u32 - 12).to_be_bytes(), &data[12..16], &[2], &checksum, &data[21..]]
            .concat()
            .into(),
    )
}

fn split_batches(mut batches: Bytes) -> impl Iterator<Item = Bytes> {
    from_fn(move || {
        let length = batches.get(8..)?.try_get_u32().ok()?;
        Some(batches.split_to(12 + length as usize))
    })
}

fn to_native_batch(batch: Bytes) -> Option<Batch> {
    let sealed =
        record_batch::decode(batch, "t".into(), record_batch::BatchRules::default(), 0).ok()?.into_bytes();
    Some(Batch::parse(sealed).and_then(|batch| batch.decompressed()).expect("the brokers accept the batch"))
}

#[cfg(test)]
mod tests {
    use std::fs;

    #[test]
    fn the_corpus_passes_with_any_one_byte_changed() {
        let corpus =
            fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../fuzz/corpus/kafka_request")).unwrap();
        let inputs: Vec<_> = corpus.map(|file| fs::read(file.unwrap().path()).unwrap()).collect();
        assert!(
            inputs
                .iter()
                .any(|input| super::fix_batch_header(input).and_then(super::to_native_batch).is_some())
        );

        for input in inputs {
            for (at, change) in (0..input.len()).flat_map(|at| [(at, 0), (at, 1), (at, 0x80)]) {
                let mut changed = input.clone();
                changed[at] ^= change;
                super::check(&changed);
            }
        }
    }
}
