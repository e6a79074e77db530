//! Measures single-threaded throughput of checksums and batch building, in bytes per second.

use std::{
    hint::black_box,
    time::{Duration, Instant},
};

use sequor_client::protocol::{Epoch, ProducerId, Sequence, batch::BatchBuilder};

/// Duration of each measurement.
const MEASURE_DURATION: Duration = Duration::from_millis(300);
/// Size of the input in bytes, which exceeds the fast CPU caches.
const BYTES: usize = 1 << 20;
/// Number of records in the benchmark batch, which models a large request of small records.
const RECORDS: usize = 1000;
const RECORD_BYTES: usize = 256;

/// Returns the throughput in bytes per second of `work`, which processes `bytes` bytes per call.
fn measure_bytes_per_s(bytes: usize, mut work: impl FnMut()) -> f64 {
    let start = Instant::now();
    let mut done = 0;
    while start.elapsed() < MEASURE_DURATION {
        work();
        done += bytes;
    }
    done as f64 / start.elapsed().as_secs_f64()
}

/// Measures CRC-32 throughput.
pub(super) fn measure_crc_throughput() -> f64 {
    let bytes = vec![7; BYTES];
    measure_bytes_per_s(BYTES, || _ = black_box(crc32fast::hash(black_box(&bytes))))
}

fn build_batch(value: &[u8]) -> BatchBuilder {
    let mut builder = BatchBuilder::new();
    for _ in 0..RECORDS {
        builder.push_value(None, value, 0).expect("the records fit in one batch");
    }
    builder
}

fn seal_batch(builder: BatchBuilder) {
    black_box(builder.seal(ProducerId(1), Epoch(1), Sequence(0)));
}

/// Measures the throughput of copying, hashing and checksumming a prebuilt batch.
pub(super) fn measure_batch_seal_throughput() -> f64 {
    let builder = build_batch(&[7; RECORD_BYTES]);
    measure_bytes_per_s(RECORDS * RECORD_BYTES, || seal_batch(black_box(&builder).clone()))
}

/// Measures the throughput of building and sealing a batch record by record.
pub(super) fn measure_batch_build_throughput() -> f64 {
    let value = [7; RECORD_BYTES];
    measure_bytes_per_s(RECORDS * RECORD_BYTES, || seal_batch(build_batch(black_box(&value))))
}
