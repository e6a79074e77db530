//! Invalid input gets a clear error and leaks no resources. There is one table of cases for each input that a broker
//! validates. The command line and the configuration files are tested in `tools/tests/bad_input.rs`.
//!
//! After every test case, a well-behaved client appends one record and reads it back at the very next offset. That
//! proves that the broker still serves, has lost nothing, and has not stored the invalid input. The connection limit is
//! low, so that a slot leaked by a rejected client makes a later case fail.
//!
//! Broker clocks that jump back are tested in `tests/wall_clock.rs`, because no test may set the system clock. Client
//! clocks are among the cases here.

mod certificates;
mod data_dir;
mod datagram_flood;
mod health_probe;
mod invalid_frames;
mod invalid_peer_messages;
mod requests;
mod stalled_handshakes;

use std::fs;

use sequor_broker::{config::PartialConfig, testing::Cluster};

/// Maximum number of client connections. It is lower than the number of cases in any table.
const CONNECTIONS_MAX: u32 = 6;
/// Maximum virtual memory, in bytes, that a false length field may make this process reserve: far below the claimed
/// length, and far above what concurrent tests need. Every test that sends such a length compares the peak before and
/// after, because the peak never falls and only the first test to raise it would notice.
const RESERVED_BYTES_MAX: u64 = 3 << 30;

/// The codes of `sequor_broker::io::CloseCode`, as the other end of a connection sees them.
const DONE: u64 = 0;
const WRONG_ROLE: u64 = 2;
const HELLO: u64 = 3;
const PROTOCOL: u64 = 4;
const BUSY: u64 = 5;
const TOO_SLOW: u64 = 6;
const OTHER_INCARNATION: u64 = 8;
const UNVERIFIED: u64 = 10;

async fn start(brokers: u64) -> Cluster {
    let settings = PartialConfig {
        segment_bytes: Some(8 << 20),
        heartbeat_ms: Some(50),
        election_ms: Some(500),
        connections_max: Some(CONNECTIONS_MAX),
        ..PartialConfig::default()
    };
    Cluster::builder().broker_count(brokers).config_overrides(settings).start().await.unwrap()
}

/// Returns the peak virtual memory of this process, in bytes.
fn peak_virtual_bytes() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("VmPeak:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() << 10
}
