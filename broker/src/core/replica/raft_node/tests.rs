//! Tests of the guards around the `raft` crate: see `docs/design.md`.

use std::sync::Arc;

use sequor_wal::{BrokerIdentity, Entry, EntryKind, LogSettings, disk::memory::MemoryDisk};

use super::*;
use crate::core::replica::raft_storage::ELECTION_SCAN_BYTES_MAX;

const TIMING: RaftTiming = RaftTiming { heartbeat_ticks: 1, election_ticks: 5 };
const PEER: u64 = 2;
const ENTRY_BYTES: usize = 1 << 20;
/// The smallest number of entries that exceeds the scan limit, because each entry also has a header.
const ENTRIES_ABOVE_SCAN_LIMIT: Index = ELECTION_SCAN_BYTES_MAX / ENTRY_BYTES as u64;

/// Returns one of three voters, with `count` committed entries that share one buffer.
fn follower_with_unapplied_entries(count: Index) -> RaftNode {
    let identity = BrokerIdentity {
        cluster_id: [1; 16],
        timeline_id: [1; 16],
        broker_id: 1,
        incarnation: Some([1; 16]),
    };
    let settings = LogSettings { segment_bytes: 8 << 20, spare_segment_count: 1, ..LogSettings::default() };
    let mut log = sequor_wal::open(Arc::new(MemoryDisk::new()), &identity, settings).unwrap().log;

    let data = Bytes::from(vec![0; ENTRY_BYTES]);
    let entry = |index| Entry { index, term: 1, kind: EntryKind::Normal, data: data.clone() };
    log.append((1..=count).map(entry).collect()).unwrap();

    let mut conf = ConfState::default();
    conf.set_voters(vec![1, PEER, 3]);
    RaftNode::new(1, LogStorage::new(log, conf, count), 0, TIMING, 0)
}

fn peer_message(kind: MessageType, term: Term) -> Message {
    let mut message = Message { from: PEER, to: 1, term, ..Message::default() };
    message.set_msg_type(kind);
    message
}

fn pass_election_timeout(node: &mut RaftNode) {
    for _ in 0..2 * TIMING.election_ticks {
        node.tick(1);
    }
}

#[test]
fn election_waits_until_the_unapplied_entries_fit_the_scan_limit() {
    let mut node = follower_with_unapplied_entries(ENTRIES_ABOVE_SCAN_LIMIT);
    pass_election_timeout(&mut node);
    assert_eq!(node.role(), RaftRole::Follower);

    node.set_applied_index(1);
    pass_election_timeout(&mut node);
    assert_eq!(node.role(), RaftRole::Candidate);
}

#[test]
fn leadership_transfer_is_ignored_above_the_scan_limit() {
    let mut node = follower_with_unapplied_entries(ENTRIES_ABOVE_SCAN_LIMIT);
    node.step(PEER, peer_message(MessageType::MsgHeartbeat, 1)).unwrap();
    node.step(PEER, peer_message(MessageType::MsgTimeoutNow, 1)).unwrap();
    assert_eq!(node.role(), RaftRole::Follower);

    node.set_applied_index(1);
    node.step(PEER, peer_message(MessageType::MsgTimeoutNow, 1)).unwrap();
    assert_eq!(node.role(), RaftRole::Candidate);
}

#[test]
fn rejection_of_an_acknowledged_entry_does_not_reach_raft() {
    let mut node = follower_with_unapplied_entries(3);
    pass_election_timeout(&mut node);
    node.step(PEER, peer_message(MessageType::MsgRequestPreVoteResponse, 2)).unwrap();
    node.step(PEER, peer_message(MessageType::MsgRequestVoteResponse, 2)).unwrap();
    let response =
        |index, reject| Message { index, reject, ..peer_message(MessageType::MsgAppendResponse, 2) };
    node.step(PEER, response(3, false)).unwrap();
    assert_eq!(node.match_index(PEER), 3);

    assert!(!node.is_valid_message(PEER, &response(3, true)).unwrap());
    assert!(node.is_valid_message(PEER, &response(4, true)).unwrap());
}
