//! Wall clock jumps: forwards, backwards, and to before 1970. The brokers record the median of their clocks, and base
//! no decision on it. So if one clock is wrong, the run stays identical in every byte. If all clocks jump, only the
//! recorded wall times change.

use sequor_broker::core::Subscription;
use sequor_client::protocol::{
    Instance, KeepAliveRequest, KeepAliveResponse, Offset, OpenSessionRequest, Rejection, Request, Response,
    SessionPurpose, batch::Batch,
};
use sequor_state::entry_effects::EntryEffectIter;

use crate::manual_cluster::*;

/// The TTL of the session, in milliseconds.
const TTL_MS: u64 = 500;
/// Time between two appends, in milliseconds: less than the TTL, but more than half of it.
const STEP_MS: u64 = 300;
/// A plausible current time, in milliseconds since the Unix epoch.
const TODAY_MS: u64 = 1_800_000_000_000;
const DAY_MS: u64 = 86_400_000;

/// The observable results of a run.
#[derive(Debug, PartialEq)]
struct Observations {
    responses: Vec<Response>,
    /// Log time of each entry that was proposed.
    log_times_ms: Vec<u64>,
    /// Offset and timestamp of each record, as a reader gets them.
    records: Vec<(Offset, i64)>,
    /// Number of sessions on each broker at the end.
    session_counts: Vec<usize>,
}

/// Runs one iteration of the leader. Returns the log time and the wall time of each entry that it proposes.
fn proposed_entry_times(cluster: &mut ManualCluster) -> Vec<(u64, u64)> {
    cluster.run_iteration(1);
    let to_second = cluster.messages.iter().filter(|(_, to, _)| *to == 2);
    let entries = to_second.flat_map(|(_, _, message)| message.raft.entries.iter());
    let envelopes = entries.filter(|entry| !entry.data.is_empty()).map(|entry| {
        let effects = EntryEffectIter::from_entry_data(entry.data.clone()).unwrap();
        (effects.header.log_time_ms, effects.header.wall_ms)
    });
    envelopes.collect()
}

/// Opens a session, uses it once for each set of clock readings in `wall_times_ms`, and then lets it expire. Returns
/// the observations, and the wall times that were recorded in the log.
fn run_session_lifecycle(wall_times_ms: &[[u64; 3]]) -> (Observations, Vec<u64>) {
    let mut cluster = ManualCluster::with_leader();
    let mut responses = Vec::new();
    let mut entries = Vec::new();
    let mut step = |cluster: &mut ManualCluster, request: Request| {
        cluster.send(request);
        entries.extend(proposed_entry_times(cluster));
        cluster.run_until_idle();
        responses.push(cluster.poll_response().unwrap().1);
        responses.last().unwrap().clone()
    };
    cluster.set_clocks(wall_times_ms[0]);
    let open = Request::OpenSession(OpenSessionRequest {
        instance: Instance([5; 16]),
        ttl_ms: TTL_MS,
        purpose: SessionPurpose::Writer,
        requested_id: None,
    });
    let Response::OpenSession(session) = step(&mut cluster, open) else { panic!("the session was rejected") };
    for (number, wall_ms) in (0..).zip(wall_times_ms) {
        advance_ms(&mut cluster, STEP_MS);
        cluster.set_clocks(*wall_ms);
        let alive = step(&mut cluster, Request::KeepAlive(KeepAliveRequest { sessions: vec![session.id] }));
        assert_eq!(alive, Response::KeepAlive(KeepAliveResponse { ttls_ms: vec![TTL_MS] }), "at {wall_ms:?}");
        step(&mut cluster, append_request(session.id, number, "x"));
    }
    advance_ms(&mut cluster, TTL_MS * 2);
    let late = step(&mut cluster, append_request(session.id, 1000, "x"));
    assert_eq!(late, Response::Rejected(Rejection::SessionExpired), "no wall clock extends the session");

    let mut subscription = Subscription::new(Offset(0));
    let mut records = Vec::new();
    while let Some(delivery) = cluster.core(1).read_subscription(&mut subscription, 1 << 20).unwrap() {
        for placed in delivery.batches() {
            let placed = placed.unwrap();
            let batch = Batch::parse(placed.batch).unwrap();
            records.extend(
                (placed.position.offset.0..)
                    .zip(batch.records())
                    .map(|(at, record)| (Offset(at), record.unwrap().timestamp)),
            );
        }
    }
    let session_counts = (1..=3).map(|id| cluster.core(id).state().sessions().len()).collect();
    let (log_times_ms, wall_times): (Vec<_>, Vec<_>) = entries.into_iter().unzip();
    (Observations { responses, log_times_ms, records, session_counts }, wall_times)
}

/// Advances the monotonic clock by `ms`.
fn advance_ms(cluster: &mut ManualCluster, ms: u64) {
    for _ in 0..ms * 1000 / TICK_US {
        cluster.now = cluster.now + TICK_US;
        let now = cluster.now;
        (1..=3).for_each(|id| cluster.core(id).handle_tick(now));
        cluster.run_until_idle();
    }
}

/// Returns the readings of a clock that never jumps.
fn steady_clock_readings() -> Vec<u64> {
    (0..6).map(|step| TODAY_MS + step * STEP_MS).collect()
}

/// The readings of a clock that jumps repeatedly.
const JUMPING: [u64; 6] = [TODAY_MS, TODAY_MS - DAY_MS, TODAY_MS + 365 * DAY_MS, DAY_MS, 1 << 62, TODAY_MS];

#[test]
fn one_wrong_clock_changes_nothing() {
    let expected =
        run_session_lifecycle(&steady_clock_readings().iter().map(|ms| [*ms; 3]).collect::<Vec<_>>());
    for wrong in 0..3 {
        let clocks = steady_clock_readings().into_iter().zip(JUMPING).map(|(right_ms, set_ms)| {
            let mut clocks = [right_ms; 3];
            clocks[wrong] = set_ms;
            clocks
        });
        assert_eq!(
            run_session_lifecycle(&clocks.collect::<Vec<_>>()),
            expected,
            "the clock of broker {}",
            wrong + 1
        );
    }
}

#[test]
fn jumps_of_all_clocks_change_only_the_recorded_wall_times() {
    let (expected, _) =
        run_session_lifecycle(&steady_clock_readings().iter().map(|ms| [*ms; 3]).collect::<Vec<_>>());
    let (observed, mut written) = run_session_lifecycle(&JUMPING.map(|ms| [ms; 3]));
    assert_eq!(observed, expected);
    assert!(observed.log_times_ms.is_sorted(), "log time never decreases: {:?}", observed.log_times_ms);

    let passed = observed.log_times_ms.last().unwrap() - observed.log_times_ms[0];
    assert!(passed >= STEP_MS * 6, "log time advances with the monotonic clock: {passed} ms");
    assert_eq!(observed.records.len(), 6);
    assert!(
        observed.records.iter().all(|(_, timestamp)| *timestamp == 0),
        "a record keeps its producer's timestamp: {:?}",
        observed.records
    );

    // The wall times that `sequor wal dump` prints are those that the clocks showed.
    written.dedup();
    assert_eq!(written, JUMPING);
}
