//! Interprets benchmark results: one sentence of advice per cluster setup, and warnings about unreliable results.

use sequor_cli::local_cluster::open_loop::{GRACE, is_rate_achieved};
use sequor_cli_common::terminal::humanize::{format_count_with_noun, format_number, format_thousands};

use super::{append_result::AppendBenchResult, output_format::format_micros};

/// A batch size is large enough if it reaches this percentage of the best throughput.
const NEAR_BEST_PERCENT: f64 = 90.0;
/// Minimum number of requests for a meaningful p99.9 latency. With fewer, p99.9 equals the maximum.
const P999_REQUESTS_MIN: u64 = 1000;

/// Returns all warnings about a measurement.
pub(super) fn warnings(outcome: &AppendBenchResult) -> Vec<String> {
    let label = outcome.load_label();
    let elections = outcome.costs.elections.filter(|elections| *elections > 0);
    let elections = elections.map(|elections| {
        format!(
            "{label}: {} during the measurement, so the load was not steady",
            format_count_with_noun(elections, "election")
        )
    });

    let overflowed = (outcome.relay_overflowed > 0).then(|| {
        let dropped = format_count_with_noun(outcome.relay_overflowed, "datagram");
        format!("{label}: the proxy dropped {dropped}, which the emulated network would not have lost")
    });

    let few = (1..P999_REQUESTS_MIN).contains(&outcome.requests).then(|| {
        let requests = format_count_with_noun(outcome.requests, "request");
        format!("{label}: {requests} are too few for a p99.9; measure for longer (--seconds)")
    });
    missed_load_warning(outcome).into_iter().chain(elections).chain(overflowed).chain(few).collect()
}

/// Returns a warning if the intended load was not achieved.
pub(super) fn missed_load_warning(outcome: &AppendBenchResult) -> Option<String> {
    let label = outcome.load_label();
    let seconds = outcome.seconds;
    let scheduled = outcome.rate.map(|rate| rate as f64 * seconds / outcome.batch as f64);
    let reason = missed_rate_warning(scheduled, outcome.requests, outcome.unsent_requests.unwrap_or(0));
    if outcome.requests == 0 && reason.is_none() {
        return Some(format!("{label}: no request completed in {seconds} s; measure for longer (--seconds)"));
    }
    Some(format!("{label}: {}", reason?))
}

/// Returns a warning if an open loop fell behind its rate. `scheduled` is the number of requests scheduled in the
/// window, and `completed` the number that completed.
pub(super) fn missed_rate_warning(scheduled: Option<f64>, completed: u64, unsent: u64) -> Option<String> {
    let scheduled = scheduled?;
    if is_rate_achieved(scheduled, completed) && unsent == 0 {
        return None;
    }

    let mut warning = format!(
        "only {:.1} % of the target rate was acknowledged in the window: the latencies reflect an overload",
        100.0 * completed as f64 / scheduled
    );
    if unsent > 0 {
        warning.push_str(&format!(
            "; {} scheduled in the window had not been sent {} s after its end, and count as slower than all others",
            format_count_with_noun(unsent, "request"),
            GRACE.as_secs()
        ));
    }
    Some(warning)
}

/// Returns one sentence of advice for each cluster setup and record size that was measured in a closed loop.
pub(super) fn tuning_advice(outcomes: &[AppendBenchResult]) -> Vec<String> {
    let mut groups: Vec<Vec<&AppendBenchResult>> = Vec::new();
    for outcome in outcomes.iter().filter(|outcome| outcome.mode == "closed" && outcome.requests > 0) {
        let key = |outcome: &AppendBenchResult| (outcome.brokers, outcome.rtt_us, outcome.size);
        match groups.iter_mut().find(|group| key(group[0]) == key(outcome)) {
            Some(group) => group.push(outcome),
            None => groups.push(vec![outcome]),
        }
    }
    groups.iter().filter_map(|group| advice_for_group(group)).collect()
}

fn advice_for_group(group: &[&AppendBenchResult]) -> Option<String> {
    let one = group.iter().find(|outcome| outcome.batch == 1 && outcome.in_flight == Some(1));
    // Every measurement in `group` has completed requests, so `records_per_s` is always set.
    let records_per_s = |outcome: &AppendBenchResult| outcome.records_per_s.unwrap_or(0.0);
    let best = group.iter().max_by(|one, other| records_per_s(one).total_cmp(&records_per_s(other)))?;

    // Pick the smallest batch size, and then the fewest requests in flight, that is nearly as fast as the best.
    let enough = |outcome: &&&AppendBenchResult| {
        records_per_s(outcome) >= records_per_s(best) * NEAR_BEST_PERCENT / 100.0
    };
    let chosen = group.iter().filter(enough).min_by_key(|outcome| (outcome.batch, outcome.in_flight))?;
    let location = match best.rtt_us {
        None => "in the existing cluster".to_owned(),
        Some(0) => "on this machine".to_owned(),
        Some(rtt) if best.client_rtt_us == Some(0) => format!("at a round trip of {}", format_micros(rtt)),
        Some(rtt) => format!("at a round trip of {}, also to the client,", format_micros(rtt)),
    };

    let recommendation = format!(
        "batches of {}, {} in flight, give {}/s at p99 {}",
        format_thousands(chosen.batch),
        chosen.in_flight.unwrap_or(0),
        format_number(records_per_s(chosen)),
        chosen.format_latency(chosen.latency.p99_us)
    );

    Some(match one {
        Some(one) => format!(
            "With {} {location} and records of {} bytes, sequential single-record appends reach {}/s; \
             {recommendation}.",
            format_count_with_noun(one.brokers, "broker"),
            one.size,
            format_number(records_per_s(one))
        ),
        None => format!(
            "With {} {location} and records of {} bytes, {recommendation}.",
            format_count_with_noun(best.brokers, "broker"),
            best.size
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::{
        super::{append_result::sample_result, resource_usage::BrokerResourceUsage},
        *,
    };

    #[test]
    fn advice_picks_the_smallest_batch_near_the_best_throughput() {
        let outcomes = [
            sample_result(1, 1, 2000.0),
            sample_result(64, 16, 190_000.0),
            sample_result(1024, 16, 200_000.0),
        ];
        let text = tuning_advice(&outcomes);
        let expected = "With 3 brokers on this machine and records of 256 bytes, sequential single-record appends \
                        reach 2,000/s; batches of 64, 16 in flight, give 190,000/s at p99 1.24 ms.";
        assert_eq!(text, [expected]);
    }

    #[test]
    fn open_loop_that_falls_behind_produces_a_warning() {
        let open = |requests, unsent| AppendBenchResult {
            mode: "open",
            in_flight: None,
            rate: Some(1000),
            requests,
            unsent_requests: Some(unsent),
            ..sample_result(10, 1, 0.0)
        };

        // 1,000 records/s in batches of 10 for 3 s: 300 requests.
        assert_eq!(
            [300, 297, 296].map(|requests| missed_load_warning(&open(requests, 0))),
            [None, None, None]
        );
        let behind = missed_load_warning(&open(225, 0)).unwrap();
        assert!(
            behind.starts_with("batch 10 of 256 bytes, 1,000 records/s: only 75.0 % of the target rate"),
            "{behind}"
        );

        let unsent = missed_load_warning(&open(225, 40)).unwrap();
        assert!(
            unsent.contains("40 requests scheduled in the window had not been sent 5 s after its end"),
            "{unsent}"
        );
    }

    #[test]
    fn window_without_responses_produces_a_warning_and_no_advice() {
        let silent = AppendBenchResult { requests: 0, records_per_s: None, ..sample_result(1024, 4096, 0.0) };
        assert!(missed_load_warning(&silent).unwrap().contains("no request completed in 3 s"));
        assert!(tuning_advice(&[silent]).is_empty());
        assert_eq!(missed_load_warning(&sample_result(1, 1, 2000.0)), None);
    }

    #[test]
    fn elections_drops_and_small_samples_produce_warnings() {
        let steady = AppendBenchResult { requests: 5000, ..sample_result(1, 1, 2000.0) };
        assert!(warnings(&steady).is_empty(), "{:?}", warnings(&steady));
        let costs = BrokerResourceUsage { elections: Some(1), ..BrokerResourceUsage::default() };
        let disturbed = AppendBenchResult { costs, relay_overflowed: 2, requests: 30, ..steady };
        let text = warnings(&disturbed).join("\n");
        for part in [
            "1 election during the measurement",
            "the proxy dropped 2 datagrams",
            "30 requests are too few for a p99.9",
        ] {
            assert!(text.contains(part), "{text}");
        }
    }

    #[test]
    fn advice_is_per_round_trip_and_skips_open_loops() {
        let far = AppendBenchResult { rtt_us: Some(5000), ..sample_result(64, 16, 9000.0) };
        let open =
            AppendBenchResult { mode: "open", in_flight: None, rate: Some(5), ..sample_result(64, 16, 9e9) };
        let others = AppendBenchResult { rtt_us: None, ..sample_result(64, 16, 9000.0) };
        assert!(
            tuning_advice(&[others])[0].starts_with("With 3 brokers in the existing cluster and records")
        );

        let text = tuning_advice(&[sample_result(1, 1, 2000.0), far, open]);
        assert_eq!(text.len(), 2);
        assert!(
            text[1].contains("at a round trip of 5.00 ms and records of 256 bytes, batches of 64"),
            "{text:?}"
        );
    }
}
