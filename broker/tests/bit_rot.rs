//! Repeated bit flips on the disk of one broker: in its log, its checkpoints or its vote, while it is running or
//! stopped. Each time, the broker must detect the corruption and repair it in time, without an operator and without
//! data loss.
//!
//! | variable | default | |
//! |---|---|---|
//! | `SEQUOR_TEST_ROUNDS` | 6 | number of rounds; each flips 1 to 64 bits |
//! | `SEQUOR_TEST_SEED` | 1 | the seed that selects the bits |

use std::{
    fs::File,
    io::Read as _,
    path::PathBuf,
    time::{Duration, Instant},
};

use rand_chacha::{
    ChaCha8Rng,
    rand_core::{Rng, SeedableRng},
};
use sequor_broker::testing::Cluster;
use sequor_client::protocol::BrokerId;
use sequor_wal::{Entry, RawLogItem, disk::read_only::ReadOnlyDisk};
use tokio::time::timeout;

use crate::corruption_repair::{
    append_records, assert_records, data_dir, error_chain, files_with_prefix, find_corruption,
    flip_bits_in_file, start, wait_until_repaired,
};

/// Timeout for a repair, counted from the corruption or the restart.
const REPAIRED_WITHIN: Duration = Duration::from_secs(60);
/// Maximum number of bits that flip in one round.
const BITS_MAX: u64 = 64;
/// Number of records that are written before the first round.
const RECORDS: u64 = 20;

fn env_or(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

/// The name prefixes of the files to corrupt.
const FILE_PREFIXES: [&str; 3] = ["segment-", "checkpoint-", "vote"];

/// Flips bits in non-zero bytes, because zeros may be unused space that is never read. Skips files that a running
/// broker has deleted meanwhile, or has not written yet.
fn flip_bits(files: &[PathBuf], bits: u64, random: &mut ChaCha8Rng) {
    let open = |file: &PathBuf| File::options().read(true).write(true).open(file).ok();
    let files: Vec<_> = files.iter().filter_map(open).collect();
    let content = |mut file: &File| {
        let mut content = Vec::new();
        file.read_to_end(&mut content).unwrap();
        content
    };

    let contents: Vec<_> = files.iter().map(content).collect();
    let mut left = bits;
    while left > 0 {
        let file = usize::try_from(random.next_u64()).unwrap() % files.len();
        if contents[file].is_empty() {
            continue;
        }
        let byte = usize::try_from(random.next_u64()).unwrap() % contents[file].len();
        if contents[file][byte] != 0 {
            flip_bits_in_file(&files[file], byte, 1 << (random.next_u64() % 8));
            left -= 1;
        }
    }
}

async fn run_corruption_round(cluster: &Cluster, number: u64, random: &mut ChaCha8Rng) -> Duration {
    let is_running = number % 2 == 1;
    let prefix = FILE_PREFIXES[usize::try_from(number / 2 % 3).unwrap()];
    let brokers = cluster.brokers();
    let id: BrokerId = brokers[usize::try_from(random.next_u64() % 3).unwrap()];
    if !is_running {
        cluster.terminate(id).await.unwrap();
    }

    let mut files = files_with_prefix(cluster, id, prefix);
    if prefix == "segment-" {
        // Skip the two preallocated segments and the active one. A corrupt last block cannot be distinguished from a
        // torn write.
        files.truncate(files.len().saturating_sub(3).max(1));
    }

    let bits = 1 + random.next_u64() % BITS_MAX;
    flip_bits(&files, bits, random);
    let is_corrupt = !find_corruption(cluster, id).is_empty();
    let start = Instant::now();
    if !is_running {
        assert!(is_corrupt, "round {number}: {bits} flipped bits in {files:?} are undetectable");
        cluster.restart(id).await.unwrap();
    }

    let description = format!("round {number}: {bits} bits of broker {id}, running: {is_running}");
    let repaired = async {
        tokio::select! {
            () = wait_until_repaired(cluster, id) => {}
            failure = cluster.wait_for_failure() => panic!("{description}: {}", error_chain(&failure)),
        }
    };
    let repaired = timeout(REPAIRED_WITHIN, repaired).await;
    repaired.unwrap_or_else(|_| {
        panic!("{description}: {:?}, {:?}", cluster.status(id), find_corruption(cluster, id))
    });
    cluster.ready().await.unwrap();
    let took = start.elapsed();
    assert!(took < REPAIRED_WITHIN, "round {number}: {took:?}");

    let state = if is_running { "running" } else { "stopped" };
    println!("round {number}: broker {id}, {state}, {bits} bits in {prefix}*: repaired after {took:?}");
    took
}

/// Returns the visible entries in the log of a stopped broker.
fn read_log_entries(cluster: &Cluster, broker: BrokerId) -> Vec<Entry> {
    let disk = ReadOnlyDisk::open(data_dir(cluster, broker)).unwrap();
    let inspection = sequor_wal::inspect(&disk).unwrap();
    let entries = inspection.iter_blocks_and_entries(0).filter_map(|item| match item.unwrap() {
        RawLogItem::Entry(walked) if !walked.is_hidden_by_truncation => Some(walked.entry),
        _ => None,
    });
    entries.collect()
}

/// Corrupts random segments of the same broker in every round, including those that it has just repaired.
#[test]
fn repeatedly_corrupted_broker_keeps_its_log() {
    let rounds = env_or("SEQUOR_TEST_ROUNDS", 4);
    let seed = env_or("SEQUOR_TEST_SEED", 1);
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let cluster = start().await;
        append_records(&cluster, 0, RECORDS).await;
        let [one, two, three] = cluster.brokers()[..] else { panic!("three brokers") };
        let mut repairs = 0;
        for _ in 0..rounds {
            cluster.kill(two).await.unwrap();
            flip_bits(&files_with_prefix(&cluster, two, "segment-"), 3, &mut random);
            repairs += u64::from(!find_corruption(&cluster, two).is_empty());
            cluster.restart(two).await.unwrap();
            cluster.ready().await.unwrap();
        }
        assert!(repairs > rounds / 2, "only {repairs} of {rounds} rounds caused corruption");

        // Startup does not read old segments, so only the scrub finds their corruption.
        timeout(REPAIRED_WITHIN, wait_until_repaired(&cluster, two)).await.unwrap();
        cluster.ready().await.unwrap();
        let end = cluster.status(two).unwrap().applied;
        for id in [one, two, three] {
            cluster.terminate(id).await.unwrap();
        }

        let [first, second, third] = [one, two, three].map(|id| read_log_entries(&cluster, id));
        let common = first.len().min(second.len()).min(third.len());
        assert!(common as u64 >= end, "{common} entries of {end} are left");
        assert!(first[..common] == second[..common] && second[..common] == third[..common]);
        println!("{repairs} repairs in {rounds} rounds, {common} entries, equal on all brokers");
    });
}

#[test]
fn flipped_bits_are_detected_and_repaired() {
    let rounds = env_or("SEQUOR_TEST_ROUNDS", 6);
    let seed = env_or("SEQUOR_TEST_SEED", 1);
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let cluster = start().await;
        append_records(&cluster, 0, RECORDS).await;
        let mut end = RECORDS;
        let mut slowest = Duration::ZERO;
        for number in 0..rounds {
            slowest = slowest.max(run_corruption_round(&cluster, number, &mut random).await);
            append_records(&cluster, end, end + 2).await;
            end += 2;
        }

        assert_records(&cluster, 0, end).await;
        println!("{rounds} rounds, {end} records, none lost; the slowest repair took {slowest:?}");
        for id in cluster.brokers() {
            cluster.terminate(id).await.unwrap();
            assert_eq!(find_corruption(&cluster, id), [], "broker {id}");
        }
    });
}
