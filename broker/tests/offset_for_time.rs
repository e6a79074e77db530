//! Looks up the first record that was written at or after a timestamp, even if the brokers' clocks jumped.

use sequor_client::protocol::{
    AppendRequest, Epoch, GetEndRequest, LogBounds, Offset, OffsetSpec, Request, Response, Sequence,
    batch::BatchBuilder,
};

use crate::{
    manual_cluster::*,
    retention::{trim, write_checkpoint},
};

/// A plausible current time, in milliseconds since the Unix epoch.
const TODAY_MS: u64 = 1_800_000_000_000;

/// Returns a cluster that has written one batch at each of these wall-clock times, and the time of each record.
fn cluster_with_writes_at(wall_times_ms: impl IntoIterator<Item = u64>) -> (ManualCluster, Vec<u64>) {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    let mut times_ms = Vec::new();
    for (number, wall_ms) in (0..).zip(wall_times_ms) {
        cluster.set_clocks([wall_ms; 3]);
        // Some batches get their own index entry, and some share one.
        let (records, bytes) = [(1, 10), (3, 8000), (2, 100), (1, 100_000)][number % 4];
        let mut builder = BatchBuilder::new();
        (0..records).for_each(|_| builder.push_value(None, &vec![b'x'; bytes], 0).unwrap());
        let batch = builder.seal(producer, Epoch(1), Sequence(times_ms.len() as u64));
        let append = AppendRequest::new(batch, Sequence(0));
        assert_eq!(offset_of(&cluster.call(Request::Append(append))), (Offset(times_ms.len() as u64), false));

        times_ms.extend((0..records).map(|_| wall_ms));
        if number % 3 == 0 {
            // Write an entry without records, whose timestamp must be ignored.
            cluster.set_clocks([0; 3]);
            cluster.open_producer(&format!("other {number}"));
        }
    }
    (cluster, times_ms)
}

fn offset_at(cluster: &mut ManualCluster, time_ms: u64) -> usize {
    match cluster.call(Request::GetEnd(GetEndRequest { at: OffsetSpec::Time(time_ms), topic: None })) {
        Response::GetEnd(LogBounds { end, .. }) => usize::try_from(end.0).unwrap(),
        other => panic!("not found: {other:?}"),
    }
}

/// Checks the lookup for each of these times and its neighbours. `first` is the first untrimmed offset.
fn assert_lookups(cluster: &mut ManualCluster, times_ms: &[u64], first: usize) {
    let near = |time: &u64| [time.saturating_sub(1), *time, time.saturating_add(1)];
    for time_ms in times_ms.iter().flat_map(near).chain([0, u64::MAX]) {
        let found = offset_at(cluster, time_ms);
        assert!(
            (first..=times_ms.len()).contains(&found)
                && (found == first || times_ms[found - 1] < time_ms)
                && (found == times_ms.len() || times_ms[found] >= time_ms),
            "{time_ms} resolves to offset {found}"
        );
        if times_ms.is_sorted() {
            assert_eq!(found, times_ms.partition_point(|time| *time < time_ms).max(first), "{time_ms}");
        }
    }
}

#[test]
fn lookup_returns_the_first_record_at_or_after_the_timestamp() {
    // Several batches in a row have the same time.
    let (mut cluster, times_ms) = cluster_with_writes_at((0..80).map(|number| TODAY_MS + number / 3 * 10));
    assert_lookups(&mut cluster, &times_ms, 0);
    let (mut cluster, _) = cluster_with_writes_at([]);
    assert_eq!(offset_at(&mut cluster, 0), 0, "the log has no record");
}

#[test]
fn lookup_after_clock_jumps_returns_an_offset_where_the_timestamp_is_crossed() {
    let set = (0..80).map(|number| match number / 10 {
        // Jump a minute back, a year ahead, and to 1970, as on a machine that booted without a clock.
        2 => TODAY_MS + number * 10 - 60_000,
        4 => TODAY_MS + number * 10 + 31_536_000_000,
        5 => number * 10,
        _ => TODAY_MS + number * 10,
    });
    let (mut cluster, times_ms) = cluster_with_writes_at(set);
    assert_lookups(&mut cluster, &times_ms, 0);
}

#[test]
fn lookup_before_the_first_untrimmed_record_returns_that_record() {
    let (mut cluster, times_ms) = cluster_with_writes_at((0..300).map(|number| TODAY_MS + number * 10));
    // Trim in the middle of a batch.
    trim(&mut cluster, 446);
    assert_lookups(&mut cluster, &times_ms, 446);

    // Repeat after the trimmed segments have been deleted.
    for _ in 0..2 {
        write_checkpoint(&mut cluster, 1);
    }
    assert!(cluster.core(1).log().first_index() > 100);
    assert_lookups(&mut cluster, &times_ms, 446);
}

#[test]
fn lookup_does_not_block_on_the_disk() {
    let (mut cluster, times_ms) = cluster_with_writes_at((0..400).map(|number| TODAY_MS + number * 10));
    cluster.disks.iter().for_each(|disk| disk.set_page_cache_cold(true));
    let request_id =
        cluster.send(Request::GetEnd(GetEndRequest { at: OffsetSpec::Time(times_ms[100]), topic: None }));
    cluster.run_until_idle();
    assert_eq!(cluster.poll_response(), None);

    let (id, response) = loop {
        let disk_read =
            cluster.core(1).poll_disk_read().expect("the lookup either responds or requests a disk read");
        cluster.core(1).handle_disk_read(&disk_read.run());
        if let Some(response) = cluster.poll_response() {
            break response;
        }
    };

    let first = times_ms.partition_point(|time| *time < times_ms[100]) as u64;
    assert_eq!(id, request_id);
    assert!(
        matches!(response, Response::GetEnd(LogBounds { end, .. }) if end == Offset(first)),
        "{response:?}"
    );
}
