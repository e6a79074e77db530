//! A cluster of two versions: nothing is written that the older one does not know, until all are upgraded.

use std::error::Error as _;

use sequor_client::protocol::{Epoch, Feature, Instance, Open, Refusal, Response};
use sequor_state::cluster::genesis::{Genesis, Settings};
use sequor_state::effect::LEVEL;

use crate::trio::*;

/// Lets time pass, so that heartbeats say what everybody knows.
fn wait(trio: &mut Trio) {
    for _ in 0..10 {
        trio.now = trio.now + TICK_US;
        let now = trio.now;
        trio.core(1).handle_tick(now);
        trio.settle();
    }
}

fn levels(trio: &mut Trio) -> [u16; 3] {
    [1, 2, 3].map(|id| trio.core(id).state().level())
}

/// A cluster that starts at this level, with brokers that know these.
fn start(level: u16, known: [u16; 3]) -> (Trio, Genesis) {
    let settings = Settings { level, ..Settings::default() };
    let genesis = Genesis::new(genesis().members().to_vec(), settings).unwrap();
    let mut trio = Trio::start_as(&genesis, known);
    trio.elect_first();
    wait(&mut trio);
    (trio, genesis)
}

#[test]
fn what_a_broker_does_not_know_is_not_written_before_it_is_upgraded() {
    // The first version is the newer one here, and what it can write is new.
    let (mut trio, genesis) = start(LEVEL - 1, [LEVEL, LEVEL, LEVEL - 1]);
    let open = Open { name: "a".into(), instance: Instance([1; 16]), expected_epoch: Epoch(0) };
    let refused = Refusal::Unsupported { what: Feature::Level(LEVEL) };
    assert_eq!(trio.call_at_once(open.clone().into()), Response::Refused(refused));
    assert_eq!(levels(&mut trio), [LEVEL - 1; 3]);

    trio.cores[2] = restart(&trio.disks[2], 3, &genesis);
    wait(&mut trio);
    assert_eq!(levels(&mut trio), [LEVEL; 3]);
    assert!(matches!(trio.call(open.into()), Response::Opened(_)));
}

#[test]
fn a_broker_can_go_back_to_the_older_version_until_all_are_upgraded() {
    let newer = LEVEL + 1;
    let (mut trio, genesis) = start(LEVEL, [newer, newer, LEVEL]);
    let producer = trio.open("a");
    offset_of(&trio.call(append(producer, 0, "by two versions")));

    trio.cores[1] = restart(&trio.disks[1], 2, &genesis);
    offset_of(&trio.call(append(producer, 1, "by a broker that went back")));
    wait(&mut trio);
    assert_eq!([1, 2, 3].map(|id| trio.core(id).state().end().0), [2; 3]);
    assert_eq!(levels(&mut trio), [LEVEL; 3]);

    for id in [2, 3] {
        trio.cores[id - 1] = restart_as(&trio.disks[id - 1], id as u64, &genesis, newer);
    }
    wait(&mut trio);
    offset_of(&trio.call(append(producer, 2, "by the new version alone")));
    wait(&mut trio);
    assert_eq!(levels(&mut trio), [newer; 3]);
    let mut late = restart(&trio.disks[2], 3, &genesis);
    late.pass(trio.now, 0);
    let halt = late.halted().expect("it does not know what is in its log");
    let cause = halt.source().expect("the entry").to_string();
    assert!(cause.contains("upgrade this broker"), "{cause}");
}
