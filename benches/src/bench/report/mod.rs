//! The HTML reports of `bench append` and `bench kv`. `chart_selection.rs` selects their charts from the parameters
//! that were varied.

mod chart_selection;

use sequor_cli::bench_report::{host_info::HostInfo, html_page::HtmlPage};
use sequor_cli_common::terminal::humanize::{format_number, format_thousands};

use super::{
    append_result::{self, AppendBenchResult},
    output_format::format_micros,
    sweep_results::SweepResults,
};

/// Renders the report of `bench append`.
pub(super) fn render_append_report(sweep_results: &SweepResults) -> String {
    let SweepResults { machine, settings, limits, results, advice, warnings } = sweep_results;
    let mut page = HtmlPage::new("sequor-lab bench append", &machine.reliability_warnings());
    advice.iter().for_each(|sentence| page.add_headline(sentence));
    chart_selection::append_bench_charts(results, limits.as_ref())
        .iter()
        .for_each(|chart| page.add_chart(chart));
    page.add_heading("Results");
    add_results_table(&mut page, results);
    settings.skipped.iter().chain(warnings).for_each(|warning| page.add_warning(warning));
    page.add_heading("Cost per cycle and per record");
    page.add_paragraph(COSTS);
    add_resource_usage_table(&mut page, results);
    if let Some(limits) = limits {
        page.add_heading("Hardware limits");
        page.add_key_value_table(&limits.table_rows());
        limits.describe_results_vs_limits(results).iter().for_each(|share| page.add_paragraph(share));
    }

    page.add_heading("Machine and settings");
    page.add_key_value_table(&[machine.labelled_values(), settings_rows(sweep_results)].concat());
    page.add_heading("Method");
    page.add_paragraph(METHOD);
    page.add_collapsed_text("All results as CSV", &append_result::format_csv(results));
    page.render()
}

/// Renders the report of `bench kv`. Each entry of `speeds` is an operation, its requests in flight, and its operations
/// per second.
pub(super) fn render_kv_report(machine: &HostInfo, speeds: &[(String, u64, f64)], text: &str) -> String {
    let mut page = HtmlPage::new("sequor-lab bench kv", &machine.reliability_warnings());
    page.add_chart(&chart_selection::kv_throughput_chart(speeds));
    page.add_preformatted(text);
    page.render()
}

const METHOD: &str = "Each load runs in its own session: first a warm-up, then a measurement window that counts every \
    record that is acknowledged as durable on a quorum. In a closed loop, each response triggers the next request. In \
    an open loop, requests follow a fixed schedule and are timed from their scheduled time, and a request that was \
    never sent counts as slower than all others. A batch is the records of one request frame, and is built before the \
    measurement; requests are not coalesced. Round-trip times are emulated by a user-space proxy. The brokers, the \
    proxy and the client run on one machine, and share its CPUs and its disk.";

const COSTS: &str = "Summed over all brokers. A cycle is one group commit: the single log entry that one event-loop \
    iteration of the leader proposes. Log and disk bytes are per broker and per byte of record values. Disk bytes \
    include the zeros that are written ahead of small blocks.";

fn settings_rows(sweep_results: &SweepResults) -> Vec<(&'static str, String)> {
    let settings = &sweep_results.settings;
    let mut setup_rows = vec![
        ("cluster", settings.cluster.to_owned()),
        ("acknowledged by", format!("{} of the brokers, synced", settings.acks)),
        ("window", format!("{} s, after {} ms and 20 round trips", settings.seconds, settings.warm_up_ms)),
    ];

    let mut timings: Vec<_> = sweep_results
        .results
        .iter()
        .filter_map(|outcome| Some((outcome.rtt_us?, outcome.heartbeat_ms?, outcome.election_ms?)))
        .collect();
    timings.dedup();

    let timing = |(rtt, heartbeat, election): &(u64, u64, u64)| {
        format!(
            "round trip {}: heartbeat {heartbeat} ms, election timeout of at least {election} ms",
            format_micros(*rtt)
        )
    };
    let timings: Vec<_> = timings.iter().map(timing).collect();
    if !timings.is_empty() {
        setup_rows.push(("broker timeouts", timings.join("; ")));
    }
    if sweep_results.results.iter().any(|outcome| outcome.rtt_us > Some(0)) {
        let is_remote = sweep_results.results.iter().any(|outcome| outcome.client_rtt_us > Some(0));
        let position = if is_remote { "one round trip from the leader" } else { "beside the leader" };
        setup_rows.push(("client", position.to_owned()));
    }

    if !settings.set.is_empty() {
        setup_rows.push(("configuration overrides", settings.set.join(", ")));
    }
    setup_rows
}

/// The column headings for the cells of [`load_description_cells`].
const LOAD: [&str; 5] = ["brokers", "round trip", "bytes", "batch", "load"];

/// Returns the first cells of a row, which describe the load.
fn load_description_cells(outcome: &AppendBenchResult) -> Vec<String> {
    let load = match (outcome.in_flight, outcome.rate) {
        (Some(count), _) => format!("{count} in flight"),
        (None, rate) => format!("{}/s", format_thousands(rate.unwrap_or(0))),
    };
    vec![
        outcome.brokers.to_string(),
        outcome.rtt_us.map_or_else(|| "unknown".to_owned(), format_micros),
        outcome.size.to_string(),
        outcome.batch.to_string(),
        load,
    ]
}

/// Formats a value, or returns `-` if it is missing.
fn format_optional(value: Option<f64>, format: impl Fn(f64) -> String) -> String {
    value.map_or_else(|| "-".to_owned(), format)
}

fn add_results_table(page: &mut HtmlPage, outcomes: &[AppendBenchResult]) {
    let head = ["records/s", "requests/s", "MB/s", "p50", "p90", "p99", "p99.9", "longest"];
    let row = |outcome: &AppendBenchResult| {
        let latency = &outcome.latency;
        let times = [latency.p50_us, latency.p90_us, latency.p99_us, latency.p999_us, latency.max_us];
        let times = times.map(|us| outcome.format_latency(us));
        let rates = [
            format_optional(outcome.records_per_s, format_number),
            format_optional(outcome.requests_per_s, format_number),
            format_optional(outcome.bytes_per_s.map(|bytes| bytes / 1e6), format_number),
        ];
        [load_description_cells(outcome), rates.to_vec(), times.to_vec()].concat()
    };
    page.add_table(&[&LOAD[..], &head].concat(), outcomes.iter().map(row));
}

fn add_resource_usage_table(page: &mut HtmlPage, outcomes: &[AppendBenchResult]) {
    let head = [
        "records/sync",
        "syncs/cycle",
        "sendmsg/cycle",
        "datagrams/cycle",
        "net bytes/cycle",
        "net/payload",
        "log/payload",
        "disk/payload",
        "broker cpu us/record",
        "client cpu us/record",
        "RSS MB",
    ];

    let row = |outcome: &AppendBenchResult| {
        let costs = &outcome.costs;
        let ratios = [
            costs.records_per_sync,
            costs.syncs_per_cycle,
            costs.sends_per_cycle,
            costs.datagrams_per_cycle,
            costs.net_bytes_per_cycle,
            costs.net_bytes_per_payload_byte,
            costs.log_bytes_per_payload_byte,
            costs.disk_bytes_per_payload_byte,
            costs.broker_cpu_us_per_record,
            costs.client_cpu_us_per_record,
            costs.rss_bytes.map(|bytes| bytes as f64 / 1e6),
        ];
        let ratios = ratios.map(|ratio| format_optional(ratio, format_number));
        [load_description_cells(outcome), ratios.to_vec()].concat()
    };
    page.add_table(&[&LOAD[..], &head].concat(), outcomes.iter().map(row));
}

#[cfg(test)]
mod tests {
    use super::{
        super::{append_result::sample_result, hardware_limits::EXAMPLE, sweep_results::SweepSettings},
        *,
    };

    fn sample_sweep_results() -> SweepResults {
        let settings = SweepSettings {
            seconds: 3,
            warm_up_ms: 500,
            acks: "quorum",
            cluster: "own",
            set: vec!["mtu=1452".into()],
            skipped: vec!["skipped: <one> & another".into()],
        };

        let results = [1, 16, 256].map(|batch| sample_result(batch, 1, 2000.0 * batch as f64)).to_vec();
        let advice = vec!["Take batches of 256.".into()];
        let warnings = vec!["batch 16: only 75 % & no more".into()];
        SweepResults {
            machine: HostInfo { load_average: 1e6, ..HostInfo::read(None) },
            settings,
            limits: Some(EXAMPLE),
            results,
            advice,
            warnings,
        }
    }

    #[test]
    fn page_shows_charts_and_all_warnings() {
        let page = render_append_report(&sample_sweep_results());
        assert_eq!(page.matches("<svg").count(), 2, "records and latency over batches");
        assert!(
            page.contains("&lt;one&gt; &amp; another") && page.contains("only 75 % &amp; no more"),
            "{page}"
        );
    }

    #[test]
    fn warning_about_a_busy_machine_precedes_all_results() {
        let results = sample_sweep_results();
        let pages = [
            (render_append_report(&results), "Take batches"),
            (render_kv_report(&results.machine, &[], ""), "<svg"),
        ];
        for (page, first_result) in pages {
            assert!(page.find("already busy").unwrap() < page.find(first_result).unwrap(), "{page}");
        }
    }
}
