//! Broker restarts: a broker loads a checkpoint and applies the rest of its log.

use raft::eraftpb::{Entry, MessageType};
use sequor_broker::core::{CoreStartupState, Subscription, time::MonotonicTime};
use sequor_client::protocol::{BrokerId, Offset, RaftRole};
use sequor_state::entry_effects::{EntryDataHeader, FEATURE_LEVEL, encode_entry_data};
use sequor_wal::{BrokerIdentity, Checkpoint, disk::memory::MemoryDisk};

use crate::manual_cluster::*;

#[test]
fn broker_replaying_a_long_log_does_not_campaign() {
    let disk = MemoryDisk::new();
    let genesis = genesis();
    let identity =
        BrokerIdentity { cluster_id: CLUSTER.0, timeline_id: TIMELINE.0, broker_id: 2, incarnation: None };
    BrokerIdentity::create(&disk, &identity).unwrap();
    BrokerIdentity::load(&disk).unwrap().set_incarnation(&disk, [1; 16]).unwrap();
    let mut cluster = ManualCluster::start();
    *cluster.core(2) = restart(&disk, 2, &genesis);
    cluster.elect_first_broker();

    let producer = cluster.open_producer("a");
    for first in 0..8000 {
        cluster.call(append_request(producer, first, "x"));
    }
    cluster.core(2).prepare_clean_shutdown();
    cluster.run_until_idle();
    *cluster.core(2) = restart(&disk, 2, &genesis);

    let now = cluster.now;
    cluster.core(2).run_iteration(now, 0);
    let status = cluster.core(2).status();
    assert!(status.applied + 4096 < status.commit, "one iteration does not apply everything: {status:?}");

    cluster.core(2).handle_tick(now + 100 * TICK_US);
    assert_eq!(cluster.core(2).status().role, RaftRole::Follower);
    cluster.run_iteration(2);
    assert_eq!(cluster.core(2).status().applied, status.commit, "the next iteration applies the rest");
}

#[test]
fn halt_in_the_middle_of_a_long_log_reports_its_cause_and_is_permanent() {
    let disk = MemoryDisk::new();
    let genesis = genesis();
    let identity =
        BrokerIdentity { cluster_id: CLUSTER.0, timeline_id: TIMELINE.0, broker_id: 2, incarnation: None };
    BrokerIdentity::create(&disk, &identity).unwrap();
    BrokerIdentity::load(&disk).unwrap().set_incarnation(&disk, [1; 16]).unwrap();
    let mut core = restart(&disk, 2, &genesis);
    while let Some(task) = core.poll_preallocate_task(MonotonicTime(1)) {
        core.handle_segment_preallocated(MonotonicTime(1), task.run().unwrap());
    }

    // The log time of the second entry is earlier than that of the first. Thousands of valid entries follow.
    let times = [9, 1].into_iter().chain(std::iter::repeat_n(9, 4000));
    let entry = |(index, log_time_ms)| {
        let data =
            encode_entry_data(EntryDataHeader { feature_level: FEATURE_LEVEL, log_time_ms, wall_ms: 0 }, &[]);
        Entry { index, term: 1, data, ..Entry::default() }
    };
    let entries: Vec<Entry> = (1..).zip(times).map(entry).collect();
    let mut message = forged_message(MessageType::MsgAppend, 1, 2, 1);
    message.raft.commit = entries.len() as u64;
    message.raft.entries.extend(entries);
    message.prev_log_checksum = core.log().entry_id(0).unwrap().unwrap().chained_crc;
    core.handle_peer_message(MonotonicTime(1), BrokerId(1), message);

    for _ in 0..10 {
        core.run_iteration(MonotonicTime(1), 0);
        if let Some(write_task) = core.poll_write_task(MonotonicTime(1)) {
            core.handle_write_completion(MonotonicTime(1), write_task.run().unwrap());
        }
    }

    let halt = core.halt_reason().expect("log time must never decrease").to_string();
    assert!(halt.starts_with("entry 2 has log time 1 ms"), "{halt}");
    assert_eq!(core.applied_index(), 1, "nothing after it was applied");
    assert!(core.poll_write_task(MonotonicTime(1)).is_none() && !core.needs_iteration());
}

#[test]
fn broker_resumes_from_a_checkpoint() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    let before = offset_of(&cluster.call(append_request(producer, 0, "before")));
    let checkpoint = cluster.core(1).checkpoint().unwrap();
    cluster.call(append_request(producer, 1, "after"));
    let hash = cluster.core(1).state().hash();

    // Restart all three, because a follower with a live leader grants no vote.
    for id in 1..=3 {
        let disk = cluster.disks[usize::try_from(id - 1).unwrap()].clone();
        *cluster.core(id) =
            restart_from(CoreStartupState::from_checkpoint(&checkpoint).unwrap(), &disk, id, FEATURE_LEVEL);
    }
    assert_eq!(cluster.core(1).applied_index(), checkpoint.index);
    cluster.elect_first_broker();
    assert_eq!(cluster.core(1).state().hash(), hash);
    // The broker still knows the earlier append and its offset.
    assert_eq!(offset_of(&cluster.call(append_request(producer, 0, "before"))), (before.0, true));
    let delivery =
        cluster.core(1).read_subscription(&mut Subscription::new(Offset(0)), 1 << 20).unwrap().unwrap();
    assert_eq!(delivery.next, Offset(2));
}

#[test]
fn checkpoint_does_not_match_a_log_with_another_history() {
    let mut cluster = ManualCluster::with_leader();
    let checkpoint = cluster.core(1).checkpoint().unwrap();
    let other = Checkpoint { chained_crc: checkpoint.chained_crc ^ 1, ..checkpoint.clone() };
    let fits = |checkpoint| {
        CoreStartupState::from_checkpoint(checkpoint).unwrap().is_last_entry_in_log(cluster.cores[0].log())
    };
    assert!(fits(&checkpoint) && !fits(&other));
}
