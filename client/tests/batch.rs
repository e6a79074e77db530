//! Tests of the batch format: round trips, limits, compression and corruption.

use bytes::Bytes;
use proptest::{collection::vec, option, prelude::*};
use sequor_client::protocol::{
    CompressionCodec, Epoch, InvalidRequestPart, ProducerId, ProtocolFeature, Rejection, Sequence,
    batch::{Batch, BatchBuilder, BatchPushError, HEADER_BYTES, Header, Record, RecordRef},
    limits::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX},
};

fn arbitrary_bytes() -> impl Strategy<Value = Bytes> {
    vec(any::<u8>(), 0..200).prop_map(Bytes::from)
}

fn arbitrary_record() -> impl Strategy<Value = Record> {
    let header = (arbitrary_bytes(), proptest::option::of(arbitrary_bytes()))
        .prop_map(|(name, value)| Header { name, value });
    (
        -1_000_000i64..1_000_000,
        option::of(arbitrary_bytes()),
        vec(header, 0..3),
        option::of(arbitrary_bytes()),
    )
        .prop_map(|(timestamp, key, headers, value)| Record {
            timestamp,
            key,
            headers,
            value,
            topic: None,
        })
}

fn seal_records(records: &[Record]) -> Bytes {
    let mut builder = BatchBuilder::new();
    for record in records {
        builder.push(record).expect("a few small records fit");
    }
    let announced = builder.uncompressed_bytes();
    let bytes = builder.seal(ProducerId(7), Epoch(3), Sequence(41));
    assert_eq!(bytes.len(), announced);
    bytes
}

fn read_records(batch: &Batch) -> Vec<Record> {
    batch.records().map(Result::unwrap).collect()
}

fn to_owned_record(record: RecordRef<'_>) -> Record {
    let header = |(name, value): (_, Option<_>)| Header { name: copy(name), value: value.map(copy) };
    Record {
        timestamp: record.timestamp,
        key: record.key.map(copy),
        headers: record.headers().map(header).collect(),
        value: record.value.map(copy),
        topic: None,
    }
}

fn copy(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(bytes)
}

proptest! {
    #[test]
    fn records_round_trip(records in vec(arbitrary_record(), 1..20)) {
        let batch = Batch::parse(seal_records(&records)).unwrap();
        prop_assert_eq!(read_records(&batch), records.clone());
        let borrowed: Vec<_> = batch.records().into_borrowed().map(|record| to_owned_record(record.unwrap())).collect();
        prop_assert_eq!(&borrowed, &records);
        prop_assert_eq!(batch.record_count() as usize, records.len());
        prop_assert_eq!((batch.producer(), batch.epoch()), (ProducerId(7), Epoch(3)));
        prop_assert_eq!(batch.end_sequence(), Sequence(41 + records.len() as u64));
        prop_assert_eq!(batch.check_records(), Ok(()));
        prop_assert_eq!(batch.verify_digest(), Ok(()));
    }

    #[test]
    fn any_flipped_bit_is_detected(records in vec(arbitrary_record(), 1..5), at: prop::sample::Index, bit in 0..8) {
        let mut bytes = seal_records(&records).to_vec();
        let at = at.index(bytes.len());
        bytes[at] ^= 1u8 << bit;
        prop_assert!(Batch::parse(bytes.into()).is_err());
    }

    #[test]
    fn truncated_batch_is_rejected(records in vec(arbitrary_record(), 1..5), len: prop::sample::Index) {
        let bytes = seal_records(&records);
        prop_assert!(Batch::parse(bytes.slice(..len.index(bytes.len()))).is_err());
    }

    #[test]
    fn random_bytes_do_not_panic_the_parser(noise in vec(any::<u8>(), 0..300)) {
        prop_assert!(Batch::parse(noise.into()).is_err());
    }

    /// Recomputes the checksum, so that the corruption reaches the record parser.
    #[test]
    fn corrupt_records_do_not_panic_the_parser(
        records in vec(arbitrary_record(), 1..5),
        at: prop::sample::Index,
        byte: u8,
    ) {
        let mut bytes = seal_records(&records).to_vec();
        let at = HEADER_BYTES + at.index(bytes.len() - HEADER_BYTES);
        let is_corrupt = bytes[at] != byte;
        bytes[at] = byte;
        // Fix the checksum and nothing else.
        let crc = { let mut h = crc32fast::Hasher::new(); h.update(&bytes[..4]); h.update(&bytes[8..]); h.finalize() };
        bytes[4..8].copy_from_slice(&crc.to_le_bytes());
        let batch = Batch::parse(bytes.into()).unwrap();
        let read: Result<Vec<_>, _> = batch.records().collect();
        prop_assert_eq!(read.is_ok(), batch.check_records().is_ok());
        if is_corrupt && read.as_ref().is_ok_and(|read| *read == records) {
            prop_assert!(false, "corruption went undetected");
        }
    }
}

#[test]
fn restamp_changes_only_epoch_and_checksum() {
    let old = Batch::parse(seal_records(&[Record::new("a").with_timestamp(5), Record::new("b")])).unwrap();
    let new = old.clone().with_epoch(Epoch(9));
    assert_eq!(Batch::parse(new.bytes().clone()), Ok(new.clone()));
    assert_eq!(new.epoch(), Epoch(9));
    assert_eq!(new.digest(), old.digest());
    let differs: Vec<usize> =
        (0..old.bytes().len()).filter(|at| old.bytes()[*at] != new.bytes()[*at]).collect();
    assert!(differs.iter().all(|at| (4..8).contains(at) || (24..32).contains(at)), "{differs:?}");
}

#[test]
fn digest_excludes_timestamps() {
    let early =
        Batch::parse(seal_records(&[Record::new("a").with_timestamp(5), Record::new("b").with_timestamp(6)]));
    let late = Batch::parse(seal_records(&[
        Record::new("a").with_timestamp(70),
        Record::new("b").with_timestamp(70),
    ]));
    assert_eq!(early.unwrap().digest(), late.unwrap().digest());
}

#[test]
fn an_absent_key_is_not_an_empty_key() {
    let records = [Record::new("a"), Record::new("a").with_key(""), Record::tombstone("k")];
    let batch = Batch::parse(seal_records(&records)).unwrap();
    assert_eq!(read_records(&batch), records);
}

#[test]
fn records_borrow_from_the_batch_without_copying() {
    let batch = Batch::parse(seal_records(&[Record::new("some value")])).unwrap();
    let within = batch.bytes().as_ptr_range();
    let value = batch.records().next().unwrap().unwrap().value.unwrap();
    assert!(within.contains(&value.as_ptr()));
}

#[test]
fn push_to_a_full_batch_fails_and_leaves_it_unchanged() {
    let mut builder = BatchBuilder::with_limits(2, BATCH_BYTES_MAX);
    builder.push(&Record::new("a")).unwrap();
    builder.push(&Record::new("b")).unwrap();
    assert_eq!(builder.push(&Record::new("c")), Err(BatchPushError::Full));
    assert_eq!(builder.record_count(), 2);

    let mut builder = BatchBuilder::with_limits(BATCH_RECORDS_MAX, 100);
    builder.push_value(None, &[0; 20], 0).unwrap();
    assert_eq!(builder.push_value(None, &[0; 20], 0), Err(BatchPushError::Full));
    assert_eq!(builder.push_value(None, &[0; 10], 0), Ok(()));
    assert!(builder.uncompressed_bytes() <= 100);
}

#[test]
fn timestamps_of_any_span_share_a_batch() {
    const DAY: i64 = 86_400_000;
    for (timestamps, bytes_each) in
        [([7, 7], 0), ([DAY, 25 * DAY], 4), ([30 * DAY, DAY], 8), ([i64::MIN, 1], 8)]
    {
        let records = timestamps.map(|timestamp| Record::new("a").with_timestamp(timestamp));
        let batch = Batch::parse(seal_records(&records)).unwrap();
        assert_eq!(batch.records().collect::<Result<Vec<_>, _>>().unwrap(), records);
        assert_eq!(batch.bytes().len(), HEADER_BYTES + batch.records_bytes().len() + 2 * bytes_each);
    }
}

#[test]
fn default_timestamp_applies_only_to_records_without_one() {
    const NOW: i64 = 1_800_000_000_000;
    for (given, expected) in
        [([0, 0], [NOW, NOW]), ([0, 5], [NOW, 5]), ([NOW - 1, 0], [NOW - 1, NOW]), ([5, 5], [5, 5])]
    {
        let mut builder = BatchBuilder::new();
        given.into_iter().for_each(|timestamp| builder.push_value(None, b"a", timestamp).unwrap());
        builder.set_default_timestamp(NOW);
        let batch = Batch::parse(builder.seal(ProducerId(1), Epoch(1), Sequence(0))).unwrap();
        assert!(batch.records().map(|record| record.unwrap().timestamp).eq(expected), "{given:?}");
    }
}

#[test]
fn record_is_limited_only_by_its_size() {
    let record = Record::new("").with_key(vec![0; 500_000]).with_header(vec![b'n'; 100_000], "");
    let record = (0..100_000).fold(record, |record, _| record.with_header("a", "")).with_timestamp(1);
    let mut builder = BatchBuilder::new();
    builder.push(&record).unwrap();

    let batch = Batch::parse(builder.seal(ProducerId(1), Epoch(1), Sequence(0))).unwrap();
    assert!(batch.records().eq([Ok(record)]));
}

#[test]
fn oversized_record_is_rejected_with_the_offending_field() {
    let mut builder = BatchBuilder::new();
    let key = Record::new("").with_key(vec![0; BATCH_BYTES_MAX + 1]);
    assert!(matches!(
        builder.push(&key),
        Err(BatchPushError::Record(Rejection::TooLarge { what: InvalidRequestPart::Key, .. }))
    ));

    let value = Record::new(vec![0; BATCH_BYTES_MAX]);
    assert!(matches!(
        builder.push(&value),
        Err(BatchPushError::Record(Rejection::TooLarge { what: InvalidRequestPart::Batch, .. }))
    ));
    assert!(builder.is_empty());
}

#[test]
fn unknown_format_features_are_rejected_as_unsupported() {
    let valid = seal_records(&[Record::new("a")]);
    for (at, value, what) in [
        (0, 2, ProtocolFeature::BatchFormat(2)),
        (1, 8, ProtocolFeature::Flags(8)),
        (2, 3, ProtocolFeature::Codec(3)),
        (3, 2, ProtocolFeature::DigestHash(2)),
    ] {
        let mut bytes = valid.to_vec();
        bytes[at] = value;
        assert_eq!(Batch::parse(bytes.into()), Err(Rejection::Unsupported { what }));
    }
}

fn seal_values(values: &[String], timestamps: bool, codec: CompressionCodec) -> Bytes {
    let mut builder = BatchBuilder::new().with_codec(codec);
    for (value, at) in values.iter().zip(0..) {
        builder
            .push_value(Some(b"key"), value.as_bytes(), if timestamps { at } else { 7 })
            .expect("a few small records fit");
    }
    builder.seal(ProducerId(3), Epoch(2), Sequence(5))
}

proptest! {
    #[test]
    fn compression_preserves_records_and_digest(
        values in vec("[a-c]{0,60}", 1..40),
        timestamps: bool,
        codec in prop_oneof![Just(CompressionCodec::Lz4), Just(CompressionCodec::Zstd)],
    ) {
        let plain = Batch::parse(seal_values(&values, timestamps, CompressionCodec::None)).unwrap();
        let compressed = Batch::parse(seal_values(&values, timestamps, codec)).unwrap();
        prop_assert!(compressed.bytes().len() <= plain.bytes().len());
        prop_assert_eq!(compressed.digest(), plain.digest());
        prop_assert_eq!(compressed.record_count(), plain.record_count());
        let decompressed = compressed.decompressed().unwrap();
        prop_assert_eq!(decompressed.bytes(), plain.bytes(), "byte-identical to the uncompressed batch");
        prop_assert_eq!(decompressed.verify_digest(), Ok(()));
        prop_assert_eq!(decompressed.check_records(), Ok(()));
    }

    #[test]
    fn corrupt_compressed_batch_is_always_detected(
        at in 64..200_usize,
        bit in 0..8_u8,
    ) {
        let values: Vec<_> = (0..200).map(|at| format!("value {at}")).collect();
        let compressed = Batch::parse(seal_values(&values, false, CompressionCodec::Lz4)).unwrap();
        let mut bytes = compressed.bytes().to_vec();
        bytes[at] ^= 1 << bit;
        // Even if the checksum is skipped, the digest covers the producer's original records.
        let changed = Batch::parse_trusted(bytes.into()).and_then(|batch| batch.decompressed());
        let found = changed.and_then(|batch| batch.check_records().and_then(|()| batch.verify_digest()));
        prop_assert!(found.is_err());
    }
}

#[test]
fn compressed_batch_is_unreadable_until_decompressed() {
    let values: Vec<_> = (0..200).map(|at| format!("value {at}")).collect();
    let compressed = Batch::parse(seal_values(&values, false, CompressionCodec::Lz4)).unwrap();
    assert!(compressed.is_compressed());
    let rejection = Rejection::Unsupported { what: ProtocolFeature::Codec(1) };
    assert_eq!(compressed.check_records(), Err(rejection.clone()));
    assert_eq!(compressed.verify_digest(), Err(rejection.clone()));
    assert_eq!(compressed.records().collect::<Vec<_>>(), [Err(rejection.clone())]);
    assert_eq!(compressed.encoded_records().collect::<Vec<_>>(), [Err(rejection)]);
}

#[test]
fn incompressible_batch_is_stored_uncompressed() {
    let noise: Vec<String> = vec!["q8Z".into()];
    assert_eq!(
        seal_values(&noise, false, CompressionCodec::Lz4),
        seal_values(&noise, false, CompressionCodec::None)
    );
}

#[test]
fn oversized_decompressed_length_is_rejected_before_allocating() {
    let values: Vec<_> = (0..200).map(|at| format!("value {at}")).collect();
    let mut bytes = seal_values(&values, false, CompressionCodec::Lz4).to_vec();
    bytes[64..68].copy_from_slice(&u32::MAX.to_le_bytes());
    let rejection = Batch::parse_trusted(bytes.into()).unwrap_err();
    assert!(
        matches!(rejection, Rejection::TooLarge { what: InvalidRequestPart::Records, .. }),
        "{rejection:?}"
    );
}

#[test]
fn first_record_can_be_removed_from_a_full_batch_whose_other_timestamps_are_far_apart() {
    const TWELVE_DAYS_MS: i64 = 12 * 86_400_000;
    for codec in [CompressionCodec::None, CompressionCodec::Lz4, CompressionCodec::Zstd] {
        let mut builder = BatchBuilder::new().with_codec(codec).with_topic(Some("audit".into()));
        builder.push_value(None, b"a secret", 0).unwrap();
        for timestamp in [TWELVE_DAYS_MS, -TWELVE_DAYS_MS].into_iter().cycle().take(BATCH_RECORDS_MAX - 1) {
            builder.push_value(None, b"8 bytes.", timestamp).unwrap();
        }

        let batch = Batch::parse(builder.seal(ProducerId(1), Epoch(1), Sequence(5))).unwrap();
        let rest = Batch::parse(batch.without_first_records(1).unwrap()).unwrap();
        assert_eq!((rest.first_sequence(), rest.is_compressed()), (Sequence(6), batch.is_compressed()));
        let rest = rest.decompressed().unwrap();
        assert_eq!(rest.verify_digest(), Ok(()));
        assert!(rest.records().eq(batch.decompressed().unwrap().records().skip(1)));
        assert_eq!(batch.without_first_records(batch.record_count()), None);
    }
}
