//! Wall clocks that are set: forward, back, to before 1970. The brokers write down what the clock in the middle
//! shows, and decide nothing by it. So if one clock is wrong, the run stays the same in every byte. If all are set,
//! it is the same but for what was written down.

use sequor_broker::core::Subscription;
use sequor_client::protocol::{
    Alive, Instance, KeepAlive, Offset, OpenSession, Purpose, Refusal, Request, Response, batch::Batch,
};
use sequor_state::effect::Effects;

use crate::trio::*;

/// How long a session lives. Milliseconds.
const TTL_MS: u64 = 500;
/// Between two appends: less than a session lives, more than half of it. Milliseconds.
const STEP_MS: u64 = 300;
/// Now, as people count. Milliseconds since 1970.
const TODAY_MS: u64 = 1_800_000_000_000;
/// A day. Milliseconds.
const DAY_MS: u64 = 86_400_000;

/// What can be seen of a run.
#[derive(Debug, PartialEq)]
struct Seen {
    responses: Vec<Response>,
    /// Log time of each entry that was proposed.
    log_times_ms: Vec<u64>,
    /// Offset and timestamp of each record, as a reader gets them.
    records: Vec<(Offset, i64)>,
    /// Sessions at the end, on each broker.
    sessions: Vec<usize>,
}

/// Lets one broker's proposals be on their way, and gives log time and wall time of their entries.
fn proposed(trio: &mut Trio) -> Vec<(u64, u64)> {
    trio.pass(1);
    let to_second = trio.messages.iter().filter(|(_, to, _)| *to == 2);
    let entries = to_second.flat_map(|(_, _, message)| message.raft.entries.iter());
    let envelopes = entries.filter(|entry| !entry.data.is_empty()).map(|entry| {
        let effects = Effects::open(entry.data.clone()).unwrap();
        (effects.envelope.log_time_ms, effects.envelope.wall_ms)
    });
    envelopes.collect()
}

/// A session is opened, used at every step, and then left alone, while the clocks show `walls_ms` one after the other.
/// What could be seen, and the wall times that were written down.
fn run(walls_ms: &[[u64; 3]]) -> (Seen, Vec<u64>) {
    let mut trio = Trio::with_leader();
    let (mut responses, mut entries) = (Vec::new(), Vec::new());
    let mut step = |trio: &mut Trio, request: Request| {
        trio.ask(request);
        entries.extend(proposed(trio));
        trio.settle();
        responses.push(trio.answer().unwrap().1);
        responses.last().unwrap().clone()
    };
    trio.set_clocks(walls_ms[0]);
    let open = Request::OpenSession(OpenSession {
        instance: Instance([5; 16]),
        ttl_ms: TTL_MS,
        purpose: Purpose::Writer,
        chosen: None,
    });
    let Response::SessionOpened(session) = step(&mut trio, open) else { panic!("it is refused") };
    for (number, wall_ms) in (0..).zip(walls_ms) {
        pass(&mut trio, STEP_MS);
        trio.set_clocks(*wall_ms);
        let alive = step(&mut trio, Request::KeepAlive(KeepAlive { sessions: vec![session.id] }));
        assert_eq!(alive, Response::Alive(Alive { ttls_ms: vec![TTL_MS] }), "at {wall_ms:?}");
        step(&mut trio, append(session.id, number, "x"));
    }
    pass(&mut trio, TTL_MS * 2);
    let late = step(&mut trio, append(session.id, 1000, "x"));
    assert_eq!(late, Response::Refused(Refusal::SessionExpired), "no clock makes it live longer");

    let mut subscription = Subscription::new(Offset(0));
    let mut records = Vec::new();
    while let Some(delivery) = trio.core(1).deliver(&mut subscription, 1 << 20).unwrap() {
        for placed in delivery.placed() {
            let placed = placed.unwrap();
            let batch = Batch::parse(placed.batch).unwrap();
            records.extend(
                (placed.offset.0..)
                    .zip(batch.records())
                    .map(|(at, record)| (Offset(at), record.unwrap().timestamp)),
            );
        }
    }
    let sessions = (1..=3).map(|id| trio.core(id).state().sessions().len()).collect();
    let (log_times_ms, walls): (Vec<_>, Vec<_>) = entries.into_iter().unzip();
    (Seen { responses, log_times_ms, records, sessions }, walls)
}

/// Lets so much time pass on the monotonic clock.
fn pass(trio: &mut Trio, ms: u64) {
    for _ in 0..ms * 1000 / TICK_US {
        trio.now = trio.now + TICK_US;
        let now = trio.now;
        (1..=3).for_each(|id| trio.core(id).handle_tick(now));
        trio.settle();
    }
}

/// What clocks show that are never set.
fn steady() -> Vec<u64> {
    (0..6).map(|step| TODAY_MS + step * STEP_MS).collect()
}

/// What the clock shows of somebody who sets it again and again.
const SET: [u64; 6] = [TODAY_MS, TODAY_MS - DAY_MS, TODAY_MS + 365 * DAY_MS, DAY_MS, 1 << 62, TODAY_MS];

#[test]
fn one_wrong_clock_changes_nothing_at_all() {
    let expected = run(&steady().iter().map(|ms| [*ms; 3]).collect::<Vec<_>>());
    for wrong in 0..3 {
        let clocks = steady().into_iter().zip(SET).map(|(right_ms, set_ms)| {
            let mut clocks = [right_ms; 3];
            clocks[wrong] = set_ms;
            clocks
        });
        assert_eq!(run(&clocks.collect::<Vec<_>>()), expected, "the clock of broker {}", wrong + 1);
    }
}

#[test]
fn clocks_that_are_all_set_change_nothing_but_what_is_written_down_of_them() {
    let (expected, _) = run(&steady().iter().map(|ms| [*ms; 3]).collect::<Vec<_>>());
    let (seen, mut written) = run(&SET.map(|ms| [ms; 3]));
    assert_eq!(seen, expected);
    assert!(seen.log_times_ms.is_sorted(), "log time never falls: {:?}", seen.log_times_ms);
    let passed = seen.log_times_ms.last().unwrap() - seen.log_times_ms[0];
    assert!(passed >= STEP_MS * 6, "log time goes on with the monotonic clock: {passed} ms");
    assert_eq!(seen.records.len(), 6);
    assert!(
        seen.records.iter().all(|(_, timestamp)| *timestamp == 0),
        "a record keeps its producer's: {:?}",
        seen.records
    );
    // What `sequor wal dump` shows to people is what the clocks showed.
    written.dedup();
    assert_eq!(written, SET);
}
