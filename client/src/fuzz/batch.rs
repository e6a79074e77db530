//! Fuzzes the parsing of a batch and its records.

use bytes::Bytes;

use crate::protocol::{
    CompressionCodec, Epoch,
    batch::{Batch, BatchBuilder, HEADER_BYTES, Record},
    limits::{BATCH_BYTES_MAX, DECOMPRESSED_BYTES_MAX},
};

const CRC_OFFSET: usize = 4;
const LENGTH_OFFSET: usize = 8;

/// Parses the input as a batch, first unchanged and then with a valid length and checksum.
pub fn batch(data: &[u8]) {
    check_batch(data);
    let mut sealed = data.to_vec();
    fix_length_and_checksum(&mut sealed);
    check_batch(&sealed);
}

/// Overwrites the batch's length and checksum with valid values.
pub fn fix_length_and_checksum(batch: &mut [u8]) {
    if batch.len() < HEADER_BYTES {
        return;
    }

    let length = batch.len() as u32;
    batch[LENGTH_OFFSET..][..4].copy_from_slice(&length.to_le_bytes());
    let mut crc = crc32fast::Hasher::new();
    crc.update(&batch[..CRC_OFFSET]);
    crc.update(&batch[LENGTH_OFFSET..]);
    let crc = crc.finalize();
    batch[CRC_OFFSET..LENGTH_OFFSET].copy_from_slice(&crc.to_le_bytes());
}

fn check_batch(bytes: &[u8]) {
    let bytes = Bytes::copy_from_slice(bytes);
    let batch = match (Batch::parse(bytes.clone()), Batch::parse_trusted(bytes.clone())) {
        (Ok(parsed), Ok(trusted)) => {
            assert_eq!(parsed, trusted);
            parsed
        }
        (Err(rejection), Ok(_) | Err(_)) => {
            assert!(!rejection.to_string().is_empty());
            return;
        }
        (Ok(_), Err(rejection)) => {
            panic!("Batch::trusted rejects a batch that Batch::parse accepts: {rejection}")
        }
    };
    assert_eq!(batch.bytes(), &bytes);
    let again =
        Batch::parse(batch.clone().with_epoch(Epoch(7)).into_bytes()).expect("only the epoch has changed");
    assert_eq!((again.digest(), again.epoch()), (batch.digest(), Epoch(7)));

    match batch.decompressed() {
        Ok(readable) => check_record_encoding(&readable),
        Err(rejection) => {
            assert!(batch.is_compressed(), "an uncompressed batch failed to decompress: {rejection}");
        }
    }

    if batch.is_compressed() {
        assert!(batch.check_records().is_err() && batch.records().all(|record| record.is_err()));
    }
}

/// Checks that the three ways to read records agree, and that the records have a canonical encoding.
fn check_record_encoding(batch: &Batch) {
    assert!(
        !batch.is_compressed() && batch.bytes().len() <= DECOMPRESSED_BYTES_MAX,
        "decompression is bounded"
    );
    let _either = batch.check_timestamps();
    if batch.bytes().len() > BATCH_BYTES_MAX {
        return drop(batch.check_records());
    }

    Batch::parse(batch.bytes().clone()).expect("a decompressed batch is valid");
    let checked = batch.check_records();
    let records: Result<Vec<Record>, _> = batch.records().collect();
    let contents: Result<Vec<&[u8]>, _> = batch.encoded_records().collect();
    assert_eq!(records.as_ref().err(), checked.as_ref().err(), "records() and check_records() agree");
    let _either = batch.verify_digest();
    let Ok(records) = records else { return };
    let contents = contents.expect("the records could be read");
    assert_eq!(
        (records.len(), contents.len()),
        (batch.record_count() as usize, batch.record_count() as usize)
    );
    assert_eq!(contents.concat(), batch.records_bytes());

    let mut builder = BatchBuilder::new();
    for record in records {
        builder.push(&record.with_timestamp(0)).expect("the records came from a single batch");
    }
    let seal = |builder: BatchBuilder| {
        let sealed = builder.seal(batch.producer(), batch.epoch(), batch.first_sequence());
        let sealed = Batch::parse(sealed).expect("a sealed batch is valid");
        sealed
            .verify_digest()
            .or_else(|rejection| if sealed.is_compressed() { Ok(()) } else { Err(rejection) })
            .expect("the digest is valid");
        sealed.decompressed().expect("a freshly compressed batch decompresses")
    };
    for codec in [CompressionCodec::None, CompressionCodec::Lz4, CompressionCodec::Zstd] {
        let again = seal(builder.clone().with_codec(codec));
        assert_eq!(again.records_bytes(), batch.records_bytes(), "equal records have equal bytes");
        assert_eq!(again.verify_digest(), Ok(()));
        assert_eq!(again.end_sequence(), batch.end_sequence());
    }
}
