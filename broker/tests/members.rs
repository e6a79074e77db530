//! Members that come and go, one step at a time.

use sequor_broker::core::{Halt, Start};
use sequor_client::protocol::{
    BrokerId, ChangeMember, ListMembers, MemberChange, Objection, Refusal, Request, Response, Seat,
};

use crate::trio::*;

fn add(id: u8, replaces: Option<u64>) -> Request {
    let (address, certificate) = (format!("broker-{id}:7400"), [id; 32]);
    let change = MemberChange::Add { address, certificate, replaces: replaces.map(BrokerId) };
    ChangeMember { member: BrokerId(id.into()), change }.into()
}

fn promote(id: u64) -> Request {
    ChangeMember { member: BrokerId(id), change: MemberChange::Promote }.into()
}

fn lead(id: u64) -> Request {
    ChangeMember { member: BrokerId(id), change: MemberChange::Lead }.into()
}

fn remove(id: u64) -> Request {
    ChangeMember { member: BrokerId(id), change: MemberChange::Remove }.into()
}

fn seats(trio: &mut Trio, id: u64) -> Vec<(u64, Seat)> {
    trio.core(id).state().members().iter().map(|seated| (seated.member.id.0, seated.seat)).collect()
}

fn voters(ids: &[u64]) -> Vec<(u64, Seat)> {
    ids.iter().map(|id| (*id, Seat::Voter)).collect()
}

const DONE: Response = Response::MemberChanged(());

/// Adds the next broker as a voter.
fn grow(trio: &mut Trio) {
    let id = trio.join();
    assert_eq!(trio.call(add(u8::try_from(id).unwrap(), None)), DONE);
    trio.wait(10);
    assert_eq!(trio.call(promote(id)), DONE);
    trio.wait(1);
}

#[test]
fn a_newcomer_learns_first_and_then_votes() {
    let mut trio = Trio::with_leader();
    let producer = trio.open("a");
    (0..200).for_each(|n| _ = trio.call(append(producer, n, "x")));
    assert_eq!(trio.call(add(4, None)), DONE);
    let silent = Refusal::Member { member: BrokerId(4), why: Objection::Silent };
    assert_eq!(trio.call(promote(4)), Response::Refused(silent), "it does not run yet");

    trio.join();
    trio.wait(10);
    assert_eq!(trio.core(4).applied_index(), trio.core(1).applied_index());
    let learning = [voters(&[1, 2, 3]), vec![(4, Seat::Learner)]].concat();
    assert_eq!(seats(&mut trio, 4), learning);
    assert_eq!((trio.call(promote(4)), trio.call(promote(4))), (DONE, DONE));
    trio.wait(5);
    for id in 1..=4 {
        assert_eq!(seats(&mut trio, id), voters(&[1, 2, 3, 4]));
    }
    let Response::Members(listed) = trio.call(ListMembers.into()) else { panic!("that is no list") };
    assert!(listed.members.iter().all(|member| member.lacks == Some(0)), "{listed:?}");
}

#[test]
fn three_become_five_and_three_others() {
    let mut trio = Trio::with_leader();
    let producer = trio.open("a");
    grow(&mut trio);
    grow(&mut trio);
    for gone in [2, 3] {
        assert_eq!(trio.call(remove(gone)), DONE);
        trio.wait(5);
        assert_eq!(trio.call(remove(gone)), DONE, "asked again");
    }
    assert_eq!(seats(&mut trio, 1), voters(&[1, 4, 5]));
    assert!(!offset_of(&trio.call(append(producer, 0, "x"))).1, "it is written now");
    let used = Refusal::Member { member: BrokerId(3), why: Objection::Used { newest: BrokerId(5) } };
    assert_eq!(trio.call(add(3, None)), Response::Refused(used));
}

#[test]
fn one_takes_the_place_of_another_in_one_step() {
    let mut trio = Trio::with_leader();
    trio.join();
    assert_eq!(trio.call(add(4, Some(3))), DONE);
    trio.wait(10);
    assert_eq!(trio.call(promote(4)), DONE);
    trio.wait(5);
    assert_eq!(seats(&mut trio, 4), voters(&[1, 2, 4]));
}

#[test]
fn the_only_broker_can_be_replaced() {
    let mut trio = Trio::with_leader();
    for gone in [2, 3] {
        trio.wait(5);
        assert_eq!(trio.call(remove(gone)), DONE);
    }
    trio.wait(5);
    trio.join();
    assert_eq!(trio.call(add(4, Some(1))), DONE);
    trio.wait(10);
    assert_eq!(trio.call(promote(4)), DONE);
    trio.wait(60);
    assert!(trio.core(4).leads());
    assert_eq!(seats(&mut trio, 4), voters(&[4]));
}

#[test]
fn a_leader_that_is_to_go_hands_over_first() {
    let mut trio = Trio::with_leader();
    assert_eq!(trio.call(remove(1)), Response::Refused(Refusal::Unavailable));
    trio.wait(5);
    assert!(!trio.core(1).leads());
    assert!(trio.core(2).leads() || trio.core(3).leads());
    assert_eq!(seats(&mut trio, 1), voters(&[1, 2, 3]), "nothing has changed yet");
}

#[test]
fn leadership_goes_to_the_broker_that_is_named() {
    let mut trio = Trio::with_leader();
    trio.wait(5);
    assert_eq!(trio.call(lead(1)), DONE);
    assert_eq!(trio.call(lead(3)), Response::Refused(Refusal::Unavailable));
    trio.wait(5);
    assert!(trio.core(3).leads());
}

#[test]
fn a_change_after_which_nothing_could_be_written_is_refused() {
    let mut trio = Trio::with_leader();
    // Broker 3 says nothing any more.
    for _ in 0..60 {
        trio.now = trio.now + TICK_US;
        let now = trio.now;
        trio.messages.retain(|(_, to, _)| *to <= 2);
        for id in [1, 2, 1] {
            trio.core(id).handle_tick(now);
            trio.deliver_to(id);
            trio.sync(id);
        }
    }
    let Response::Refused(Refusal::Member { why, .. }) = trio.call_at_once(remove(2)) else { panic!("done") };
    assert_eq!(why, Objection::NoMajority { heard: 1, voters: 2 });
}

#[test]
fn the_members_are_in_a_checkpoint_also_between_two_configurations() {
    let mut trio = Trio::with_leader();
    trio.join();
    assert_eq!(trio.call(add(4, Some(2))), DONE);
    trio.wait(10);
    let id = trio.ask(promote(4));
    let mut seen = Vec::new();
    for _ in 0..50 {
        trio.pass(1);
        trio.ids().for_each(|id| _ = trio.sync(id));
        trio.ids().for_each(|id| trio.deliver_to(id));
        let checkpoint = trio.core(1).checkpoint().unwrap();
        let again = Start::read(&checkpoint).unwrap();
        assert_eq!(again.state().members(), trio.core(1).state().members());
        assert_eq!(again.state().hash(), trio.core(1).state().hash());
        let disk = trio.disks[0].clone();
        if again.state().members().is_joint() && again.index() <= trio.core(1).log().durable() {
            let restarted = restart_from(again, &disk, 1, sequor_state::effect::LEVEL);
            assert!(restarted.state().members().is_joint());
        }
        seen.push(trio.core(1).state().members().is_joint());
    }
    assert!(seen.contains(&true) && seen.last() == Some(&false), "{seen:?}");
    assert_eq!(trio.answer(), Some((id, DONE)));
}

#[test]
fn who_was_removed_stops() {
    let mut trio = Trio::with_leader();
    assert_eq!(trio.call(remove(3)), DONE);
    trio.wait(5);
    assert!(trio.core(1).has_dismissed(BrokerId(3)) && !trio.core(1).has_dismissed(BrokerId(4)));
    trio.core(3).handle_dismissal();
    assert!(matches!(trio.core(3).halted(), Some(Halt::Removed)));
}

#[test]
fn a_restart_while_a_voter_leaves_still_finds_a_majority() {
    for steps in 0..24 {
        let mut trio = Trio::with_leader();
        assert_eq!(trio.call(remove(3)), DONE);
        trio.wait(5);
        trio.ask(remove(2));
        trio.pass(1);
        for step in 0..steps {
            match step % 4 {
                0 => _ = trio.sync(1),
                1 => trio.deliver_to(1),
                2 => trio.deliver_to(2),
                _ => _ = trio.sync(2),
            }
        }
        let disk = trio.disks[0].surely_kept();
        *trio.core(1) = restart(&disk, 1, &genesis());
        trio.tickets[0] = None;
        trio.messages.clear();
        trio.wait(100);
        assert!(trio.core(1).leads() || trio.core(2).leads(), "nobody leads after {steps} steps");
    }
}
