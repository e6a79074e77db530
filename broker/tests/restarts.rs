//! What a broker does after a start: it goes on from a state and applies the rest of its log.

use raft::eraftpb::{Entry, MessageType};
use sequor_broker::core::time::Time;
use sequor_broker::core::{Start, Subscription};
use sequor_client::protocol::{BrokerId, Offset, Role};
use sequor_state::effect::{Envelope, LEVEL, encode};
use sequor_wal::disk::memory::MemoryDisk;
use sequor_wal::{Checkpoint, Identity};

use crate::trio::*;

#[test]
fn a_broker_that_replays_a_long_log_votes_meanwhile_and_does_not_campaign() {
    let (disk, genesis) = (MemoryDisk::new(), genesis());
    let identity = Identity { cluster: CLUSTER.0, lineage: LINEAGE.0, broker: 2, incarnation: None };
    Identity::create(&disk, &identity).unwrap();
    Identity::load(&disk).unwrap().set_incarnation(&disk, [1; 16]).unwrap();
    let mut trio = Trio::start();
    *trio.core(2) = restart(&disk, 2, &genesis);
    trio.elect_first();
    let producer = trio.open("a");
    for first in 0..8000 {
        trio.call(append(producer, first, "x"));
    }
    trio.core(2).prepare_to_stop();
    trio.settle();
    *trio.core(2) = restart(&disk, 2, &genesis);
    let now = trio.now;
    trio.core(2).pass(now, 0);
    let status = trio.core(2).status();
    assert!(status.applied + 4096 < status.commit, "one pass does not apply everything: {status:?}");
    trio.core(2).handle_tick(now + 100 * TICK_US);
    assert_eq!(trio.core(2).status().role, Role::Follower);
    trio.pass(2);
    assert_eq!(trio.core(2).status().applied, status.commit, "it gets there pass by pass");
}

#[test]
fn a_halt_in_the_middle_of_a_long_log_says_why_and_stays() {
    let (disk, genesis) = (MemoryDisk::new(), genesis());
    let identity = Identity { cluster: CLUSTER.0, lineage: LINEAGE.0, broker: 2, incarnation: None };
    Identity::create(&disk, &identity).unwrap();
    Identity::load(&disk).unwrap().set_incarnation(&disk, [1; 16]).unwrap();
    let mut core = restart(&disk, 2, &genesis);
    while let Some(order) = core.poll_spare(Time(1)) {
        core.handle_spare(Time(1), order.run().unwrap());
    }
    // A leader whose second entry is earlier, by log time, than its first; thousands of sound ones follow.
    let times = [9, 1].into_iter().chain(std::iter::repeat_n(9, 4000));
    let entry = |(index, log_time_ms)| {
        let data = encode(Envelope { level: LEVEL, log_time_ms, wall_ms: 0 }, &[]);
        Entry { index, term: 1, data, ..Entry::default() }
    };
    let entries: Vec<Entry> = (1..).zip(times).map(entry).collect();
    let mut message = forged(MessageType::MsgAppend, 1, 2, 1);
    message.raft.commit = entries.len() as u64;
    message.raft.entries.extend(entries);
    message.chain = core.log().position(0).unwrap().unwrap().chain;
    core.handle_peer(Time(1), BrokerId(1), message);
    for _ in 0..10 {
        core.pass(Time(1), 0);
        if let Some(ticket) = core.poll_ticket(Time(1)) {
            core.handle_synced(Time(1), ticket.run().unwrap());
        }
    }
    let halt = core.halted().expect("log time must never fall").to_string();
    assert!(halt.starts_with("entry 2 carries log time 1 ms"), "{halt}");
    assert_eq!(core.applied_index(), 1, "nothing after it was applied");
    assert!(core.poll_ticket(Time(1)).is_none() && !core.wants_pass());
}

#[test]
fn a_broker_goes_on_from_a_state_that_was_written_down() {
    let mut trio = Trio::with_leader();
    let producer = trio.open("a");
    let before = offset_of(&trio.call(append(producer, 0, "before")));
    let checkpoint = trio.core(1).checkpoint().unwrap();
    trio.call(append(producer, 1, "after"));
    let hash = trio.core(1).state().hash();

    // All three, for who hears a leader votes for nobody.
    for id in 1..=3 {
        let disk = trio.disks[usize::try_from(id - 1).unwrap()].clone();
        *trio.core(id) = restart_from(Start::read(&checkpoint).unwrap(), &disk, id, LEVEL);
    }
    assert_eq!(trio.core(1).applied_index(), checkpoint.index);
    trio.elect_first();
    assert_eq!(trio.core(1).state().hash(), hash);
    // It knows what was written before, and where it lies.
    assert_eq!(offset_of(&trio.call(append(producer, 0, "before"))), (before.0, true));
    let delivery = trio.core(1).deliver(&mut Subscription::new(Offset(0)), 1 << 20).unwrap().unwrap();
    assert_eq!(delivery.next, Offset(2));
}

#[test]
fn a_state_does_not_fit_the_log_of_another_history() {
    let mut trio = Trio::with_leader();
    let checkpoint = trio.core(1).checkpoint().unwrap();
    let other = Checkpoint { chain: checkpoint.chain ^ 1, ..checkpoint.clone() };
    let fits = |checkpoint| Start::read(checkpoint).unwrap().fits(trio.cores[0].log());
    assert!(fits(&checkpoint) && !fits(&other));
}
