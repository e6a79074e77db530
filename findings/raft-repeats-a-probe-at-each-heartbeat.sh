#!/usr/bin/env bash
# raft (raft-rs) repeats a probe with all its entries at each heartbeat response, while the first is still in transit
#
# Seen with  raft 0.7.0, raft-proto 0.7.0, protobuf-build 0.14.1. Needs Cargo, on Linux x86-64 or ARM64. protobuf-build
#            brings its own protoc.
# Expected   On a link that loses nothing, a follower that lacks 3 MB is sent about 3 MB. The documentation of Progress
#            limits probes to one per heartbeat interval, which reads like a protection for a slow follower.
# Seen       That limit holds, but each probe is a full message. If heartbeats overtake entries, as they can on a
#            separate connection or stream, a copy is queued in every interval until the first is acknowledged. In
#            simulated time, with a heartbeat every 100 ms, the leader sends seven times the backlog:
#              100 Mbit/s, 1000 kB per message, heartbeats overtake: probe sent  1 times,  3.0 MB in  0.3 s
#                4 Mbit/s, 1000 kB per message, heartbeats in order: probe sent  1 times,  3.0 MB in  6.0 s
#                4 Mbit/s,   32 kB per message, heartbeats overtake: probe sent  1 times,  3.0 MB in  6.0 s
#                4 Mbit/s, 1000 kB per message, heartbeats overtake: probe sent 20 times, 21.8 MB in 43.6 s
# Matters    A follower on a slow link takes many times longer to catch up, because new entries queue behind the copies.
# Do         Choose max_size_per_msg so that a message is acknowledged within one heartbeat interval, or send heartbeats
#            and entries through the same queue, where heartbeats then wait for the entries.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir src

cat > Cargo.toml << 'END'
[package]
name = "finding"
edition = "2024"

[dependencies]
raft = { version = "=0.7.0", default-features = false, features = ["protobuf-codec"] }
raft-proto = { version = "=0.7.0", default-features = false }
slog = "=2.8.2"

[build-dependencies]
protobuf-build = { version = "=0.14.1", default-features = false }
END

cat > src/main.rs << 'END'
use raft::{Config, RawNode, StateRole, eraftpb::*, storage::MemStorage};
use std::collections::BTreeMap;

const BACKLOG: usize = 3_000_000;
const ENTRY: usize = 10_000;
const DELAY_MS: usize = 5;

/// Stores and returns the output of a node.
fn output(node: &mut RawNode<MemStorage>) -> Vec<Message> {
    let mut messages = Vec::new();
    while node.has_ready() {
        let mut ready = node.ready();
        node.store().wl().append(ready.entries()).unwrap();
        messages.extend(ready.take_messages());
        messages.extend(ready.take_persisted_messages());
        messages.extend(node.advance(ready).take_messages());
    }
    messages
}

/// Lets node 2 catch up with node 1, in steps of 1 ms. Returns the bytes of entries sent, as a multiple of the backlog.
fn catch_up(mbit: usize, message_bytes: u64, heartbeats_overtake: bool) -> f64 {
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    let mut nodes = [1, 2].map(|id| {
        let storage = MemStorage::new_with_conf_state((vec![1, 2], vec![]));
        storage.wl().mut_hard_state().term = 1;
        if id == 1 {
            let entry = |index| Entry { index, term: 1, data: vec![0; ENTRY].into(), ..Entry::default() };
            storage.wl().append(&(1..=(BACKLOG / ENTRY) as u64).map(entry).collect::<Vec<_>>()).unwrap();
        }
        // A heartbeat every 100 ms. The election timeout is so long that the leader never changes.
        let (heartbeat_tick, election_tick, max_size_per_msg) = (100, 1_000_000, message_bytes);
        let config = Config { id, heartbeat_tick, election_tick, max_size_per_msg, ..Config::default() };
        RawNode::new(&config, storage, &logger).unwrap()
    });
    nodes[0].campaign().unwrap();

    // The messages in transit, by arrival time and number. Appends queue for the link, and nothing is lost.
    let mut in_transit = BTreeMap::new();
    let (mut number, mut link_free, mut sent, mut probes) = (0, 0, 0, 0);
    for now in 0..600_000 {
        for message in nodes.iter_mut().flat_map(output) {
            let is_append = message.get_msg_type() == MessageType::MsgAppend;
            let bytes: usize = message.entries.iter().map(|entry| entry.data.len()).sum();
            let mut departure = now;
            if is_append || (message.from == 1 && !heartbeats_overtake) {
                link_free = link_free.max(now) + bytes / (mbit * 125);
                departure = link_free;
            }
            probes += usize::from(is_append && message.index == 0);
            (number, sent) = (number + 1, sent + bytes);
            in_transit.insert((departure + DELAY_MS, number), message);
        }
        while let Some(message) = in_transit.first_entry().filter(|message| message.key().0 <= now) {
            let message = message.remove();
            nodes[message.to as usize - 1].step(message).unwrap();
        }
        nodes.iter_mut().for_each(|node| _ = node.tick());
        if nodes[1].raft.raft_log.last_index() > (BACKLOG / ENTRY) as u64 {
            assert_eq!((nodes[0].raft.state, nodes[0].raft.term), (StateRole::Leader, 2));
            let (kb, mb, seconds) = (message_bytes / 1000, sent as f64 / 1e6, now as f64 / 1e3);
            let order = if heartbeats_overtake { "overtake" } else { "in order" };
            print!("{mbit:3} Mbit/s, {kb:4} kB per message, heartbeats {order}: ");
            println!("probe sent {probes:2} times, {mb:4.1} MB in {seconds:4.1} s");
            return sent as f64 / BACKLOG as f64;
        }
    }
    panic!("the follower did not catch up");
}

fn main() {
    assert!(catch_up(100, 1_000_000, true) < 1.1, "changed: entries are repeated on a fast link");
    assert!(catch_up(4, 1_000_000, false) < 1.1, "changed: entries are repeated if heartbeats stay in order");
    assert!(catch_up(4, 32_000, true) < 1.1, "changed: small probes are repeated");
    assert!(catch_up(4, 1_000_000, true) > 5.0, "changed: the probe is no longer repeated");
    println!("reproduced");
}
END

env -u PROTOC cargo run --quiet
