//! The benchmark report: one self-contained HTML page with a light and a dark theme.
//!
//! | file | contents |
//! |---|---|
//! | `svg_line_chart.rs` | renders one chart as SVG |
//! | `chart_selection.rs` | selects the charts from the parameters that were varied |
//!
//! The page uses no scripts, fonts or external images, so it can be archived and mailed.

mod chart_selection;
mod svg_line_chart;

use std::{
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
    time::SystemTime,
};

use sequor_cli_common::{
    exit_codes::{CliError, cannot},
    terminal::humanize::format_thousands,
};

use self::svg_line_chart::{BOUND, COLOURS, Chart, GRID, INK, colour, hex_colour};
use super::{
    append_result::{self, AppendBenchResult},
    output_format::{format_micros, format_number},
    sweep_results::SweepResults,
};

/// File name of the report.
const NAME: &str = "index.html";
/// Colourblind-friendly line colours for the light theme. `DARK` has those for the dark theme.
const LIGHT: [&str; COLOURS] =
    ["#0072b2", "#c84e00", "#007a5a", "#a8437e", "#2d8fc4", "#a87400", "#5a4fa0", "#59666b"];
const DARK: [&str; COLOURS] =
    ["#56b4e9", "#ff9e5e", "#4fd1a5", "#f0a6cf", "#9ad7ff", "#f0c95a", "#b3a7f5", "#b4c0c5"];

/// A rendered HTML report.
#[derive(Debug)]
pub(super) struct HtmlReport(String);

/// Creates the report's directory and checks that it is writable. Call this before measuring, to fail early.
pub(super) fn prepare(dir: &Path) -> Result<(), CliError> {
    let path = dir.join(NAME);
    let probe = || {
        fs::create_dir_all(dir)?;
        match fs::exists(&path)? {
            // Leave an existing report unchanged until the new one replaces it.
            true => fs::OpenOptions::new().append(true).open(&path).map(drop),
            false => tempfile::tempfile_in(dir).map(drop),
        }
    };
    probe().map_err(cannot(format_args!("write the report {}", path.display())))
}

/// Writes a report into a prepared directory and returns its path.
pub(super) fn write(dir: &Path, page: &HtmlReport) -> Result<PathBuf, CliError> {
    let path = dir.join(NAME);
    let written = fs::write(&path, &page.0);
    written.map_err(cannot(format_args!("write the report {}", path.display())))?;
    Ok(path)
}

impl HtmlReport {
    /// Renders the report of `bench append`.
    pub(super) fn for_append(sweep_results: &SweepResults) -> Self {
        let mut body = String::new();
        for sentence in &sweep_results.advice {
            body.push_str(&element("p class=\"advice\"", sentence));
        }
        for chart in chart_selection::for_append(&sweep_results.results, sweep_results.limits.as_ref()) {
            body.push_str(&figure(&chart));
        }
        body.push_str(&element("h2", "Results"));
        body.push_str(&results(&sweep_results.results));
        body.push_str(&element("h2", "Cost per cycle and per record"));
        body.push_str(&element("p", COSTS));
        body.push_str(&costs(&sweep_results.results));
        if let Some(limits) = &sweep_results.limits {
            body.push_str(&element("h2", "Hardware limits"));
            body.push_str(&key_value_table(limits.rows().into_iter()));
            for share in limits.bound_comparisons(&sweep_results.results) {
                body.push_str(&element("p", &share));
            }
        }
        body.push_str(&element("h2", "Machine and settings"));
        body.push_str(&key_value_table(environment_rows(sweep_results).into_iter()));
        let warnings = sweep_results.machine.warnings();
        for warning in warnings.iter().chain(&sweep_results.settings.skipped).chain(&sweep_results.warnings) {
            body.push_str(&element("p class=\"doubt\"", warning));
        }
        body.push_str(&element("h2", "Method"));
        body.push_str(&element("p", METHOD));
        let csv = element("pre", &append_result::csv(&sweep_results.results));
        let _ = writeln!(body, "<details><summary>All results as CSV</summary>{csv}</details>");
        Self::from_body("sequor-lab bench append", &body)
    }

    /// Renders the report of `bench kv`. Each entry of `speeds` is an operation, its requests in flight, and its
    /// operations per second.
    pub(super) fn for_kv(speeds: &[(String, u64, f64)], text: &str) -> Self {
        let mut body = figure(&chart_selection::for_kv(speeds));
        body.push_str(&element("pre", text));
        Self::from_body("sequor-lab bench kv", &body)
    }

    fn from_body(title: &str, body: &str) -> Self {
        Self(format!(
            "<!DOCTYPE html>\n<html lang=\"en\"><head><meta charset=\"utf-8\"/>\
             <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\"/>\
             <meta name=\"color-scheme\" content=\"light dark\"/>\
             <title>{title}</title>\n<style>{}</style></head>\n<body><main>\
             <h1>{title}</h1>\n{body}</main></body></html>\n",
            style()
        ))
    }
}

const METHOD: &str = "Each load runs in its own session: first a warm-up, then a measurement window that counts every \
    record that is acknowledged as durable on a quorum. In a closed loop, each response triggers the next request. In \
    an open loop, requests follow a fixed schedule and are timed from their scheduled time, and a request that was \
    never sent counts as slower than all others. A batch is the records of one request frame, and is built before the \
    measurement; requests are not coalesced. Round-trip times are emulated by a user-space proxy on every link, among \
    the brokers and to the client. The brokers, the proxy and the client run on one machine, and share its CPUs and \
    its disk.";

const COSTS: &str = "Summed over all brokers. A cycle is one group commit: the single log entry that one event-loop \
    iteration of the leader proposes. Log and disk bytes are per broker and per byte of record values. Disk bytes \
    include the preallocation of segments.";

fn environment_rows(sweep_results: &SweepResults) -> Vec<(&'static str, String)> {
    let (machine, settings) = (&sweep_results.machine, &sweep_results.settings);
    let build = if machine.optimised { "release" } else { "debug" };
    let mut setup_rows = vec![
        ("sequor", format!("{}, {build} build", machine.sequor)),
        ("date", humantime::format_rfc3339_seconds(SystemTime::now()).to_string()),
        ("system", machine.system.clone()),
        ("processor", format!("{}, {} CPUs", machine.processor, machine.processors)),
        ("memory", format!("{:.1} GB", machine.memory_bytes as f64 / 1e9)),
        ("file system of the logs", machine.filesystem.clone().unwrap_or_else(|| "unknown".to_owned())),
        ("load average before", format!("{:.2}", machine.load_average)),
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
        let longest = election * 2;
        format!(
            "round trip {}: heartbeat {heartbeat} ms, election after {election} to {longest} ms",
            format_micros(*rtt)
        )
    };
    let timings: Vec<_> = timings.iter().map(timing).collect();
    if !timings.is_empty() {
        setup_rows.push(("broker timeouts", timings.join("; ")));
    }
    if !settings.set.is_empty() {
        setup_rows.push(("configuration overrides", settings.set.join(", ")));
    }
    setup_rows
}

/// Escapes text for HTML.
fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

/// Renders an element with escaped text content.
fn element(tag: &str, text: &str) -> String {
    let name = tag.split(' ').next().unwrap_or(tag);
    format!("<{tag}>{}</{name}>\n", escaped(text))
}

fn figure(chart: &Chart) -> String {
    let mut legend = String::new();
    for line in &chart.lines {
        let dashed = if line.is_dashed { " dashed" } else { "" };
        let _ = writeln!(
            legend,
            "<span class=\"name\"><span class=\"key l{}{dashed}\"></span>{}</span>",
            line.colour % COLOURS,
            escaped(&line.name)
        );
    }
    if !chart.bounds.is_empty() {
        legend
            .push_str("<span class=\"name\"><span class=\"key bound dashed\"></span>hardware limit</span>\n");
    }
    let title = element("figcaption", &chart.title);
    format!("<figure>{title}{}<div class=\"legend\">{legend}</div></figure>\n", chart.svg())
}

fn html_table(head: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    let cells = |tag: &str, cells: &mut dyn Iterator<Item = String>| {
        cells.map(|cell| element(tag, &cell)).collect::<String>()
    };
    let head = cells("th", &mut head.iter().map(|cell| (*cell).to_owned()));
    let rows: String = rows.map(|row| format!("<tr>{}</tr>\n", cells("td", &mut row.into_iter()))).collect();
    format!(
        "<div class=\"wide\"><table><thead><tr>{head}</tr></thead>\n<tbody>{rows}</tbody></table></div>\n"
    )
}

fn key_value_table(rows: impl Iterator<Item = (&'static str, String)>) -> String {
    let rows: String = rows
        .map(|(name, value)| format!("<tr>{}{}</tr>\n", element("th", name), element("td", &value)))
        .collect();
    format!("<table class=\"pairs\"><tbody>{rows}</tbody></table>\n")
}

/// The column headings for the cells of [`load_cells`].
const LOAD: [&str; 5] = ["brokers", "round trip", "bytes", "batch", "load"];

/// Returns the first cells of a row, which describe the load.
fn load_cells(outcome: &AppendBenchResult) -> Vec<String> {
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

fn results(outcomes: &[AppendBenchResult]) -> String {
    let head = ["records/s", "requests/s", "MB/s", "p50", "p90", "p99", "p99.9", "longest"];
    let row = |outcome: &AppendBenchResult| {
        let latency = &outcome.latency;
        let times = [latency.p50_us, latency.p90_us, latency.p99_us, latency.p999_us, latency.max_us];
        let times = times.map(|us| outcome.format_latency(us));
        let rates = [
            format_optional(outcome.records_per_s, |records| format_thousands(records.round() as u64)),
            format_optional(outcome.requests_per_s, format_number),
            format_optional(outcome.bytes_per_s.map(|bytes| bytes / 1e6), format_number),
        ];
        [load_cells(outcome), rates.to_vec(), times.to_vec()].concat()
    };
    html_table(&[&LOAD[..], &head].concat(), outcomes.iter().map(row))
}

fn costs(outcomes: &[AppendBenchResult]) -> String {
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
        [load_cells(outcome), ratios.to_vec()].concat()
    };
    html_table(&[&LOAD[..], &head].concat(), outcomes.iter().map(row))
}

fn style() -> String {
    let mut style = String::from(STYLE);
    let mut paint = |placeholder, name: &str| {
        let number = hex_colour(placeholder);
        let _ = write!(
            style,
            "svg [stroke=\"{number}\"]{{stroke:var(--{name})}}svg [fill=\"{number}\"]{{fill:var(--{name})}}"
        );
    };
    paint(INK, "ink");
    paint(GRID, "grid");
    paint(BOUND, "bound");
    (0..COLOURS).for_each(|line| paint(colour(line), &format!("l{line}")));
    for (line, _) in LIGHT.iter().enumerate() {
        let _ = write!(style, ".l{line}{{border-color:var(--l{line})}}");
    }
    let colours = |colours: [&str; COLOURS]| {
        let named = colours.iter().enumerate().map(|(line, colour)| format!("--l{line}:{colour};"));
        named.collect::<String>()
    };
    let light =
        "--paper:#ffffff;--ink:#1b1f24;--faint:#59636e;--grid:#d9dee3;--bound:#b3261e;--band:#f4f6f8;";
    let dark = "--paper:#14171a;--ink:#e6e9ec;--faint:#9aa4ad;--grid:#343a40;--bound:#ff8a80;--band:#1d2125;";
    let _ = write!(style, ":root{{{light}{}}}", colours(LIGHT));
    let _ = write!(style, "@media (prefers-color-scheme:dark){{:root{{{dark}{}}}}}", colours(DARK));
    style
}

const STYLE: &str = "\
body{background:var(--paper);color:var(--ink);font:15px/1.5 system-ui,sans-serif;margin:0}\
main{max-width:1080px;margin:0 auto;padding:24px}\
h1{font-size:26px;margin:0 0 12px}h2{font-size:19px;margin:36px 0 8px}\
.advice{font-size:18px;border-left:4px solid var(--l0);padding-left:12px}\
.doubt{color:var(--bound)}\
figure{margin:28px 0}figcaption{font-weight:600;margin-bottom:4px}\
svg{display:block;width:100%;height:auto}\
svg text{paint-order:stroke;stroke:var(--paper);stroke-width:4px;stroke-linejoin:round}\
.legend{color:var(--faint);font-size:14px;padding-left:86px}\
.key{display:inline-block;width:26px;border-top:3px solid;vertical-align:middle;margin-right:6px}\
.key.dashed{border-top-style:dashed}.bound{border-color:var(--bound)}.name{margin-right:18px;white-space:nowrap;display:inline-block}\
.wide{overflow-x:auto}table{border-collapse:collapse;font-size:13px;font-variant-numeric:tabular-nums}\
th,td{padding:3px 9px;text-align:right;white-space:nowrap}th{color:var(--faint);font-weight:600}\
tbody tr:nth-child(odd){background:var(--band)}\
.pairs th,.pairs td{text-align:left;white-space:normal}\
pre{overflow-x:auto;font-size:12px}";

#[cfg(test)]
mod tests {
    use super::{
        super::{
            append_result::example, hardware_limits::EXAMPLE, host_info::HostInfo,
            sweep_results::SweepSettings,
        },
        *,
    };

    fn sweep_results() -> SweepResults {
        let settings = SweepSettings {
            seconds: 3,
            warm_up_ms: 500,
            acks: "quorum",
            cluster: "own",
            set: vec!["mtu=1452".into()],
            skipped: vec!["skipped: <one> & another".into()],
        };
        let results = [1, 16, 256].map(|batch| example(batch, 1, 2000.0 * batch as f64)).to_vec();
        let advice = vec!["Take batches of 256.".into()];
        let warnings = vec!["batch 16: only 75 % & no more".into()];
        SweepResults {
            machine: HostInfo::read(None),
            settings,
            limits: Some(EXAMPLE),
            results,
            advice,
            warnings,
        }
    }

    #[test]
    fn prepare_rejects_an_unwritable_location() {
        let dir = tempfile::tempdir().unwrap();
        prepare(&dir.path().join("new/deep")).unwrap();
        assert_eq!(fs::read_dir(dir.path().join("new/deep")).unwrap().count(), 0, "nothing is left behind");
        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();
        let error = prepare(&file).unwrap_err().to_string();
        assert!(error.contains("cannot write the report") && error.contains("file/index.html"), "{error}");
        fs::create_dir_all(dir.path().join("taken").join(NAME)).unwrap();
        assert!(prepare(&dir.path().join("taken")).is_err(), "a directory has the report's file name");
    }

    /// Returns the tag names of a page in order, without attributes. Closing tags start with `/`.
    fn tags(page: &str) -> Vec<&str> {
        let inner = page.split('<').skip(1).map(|rest| rest.split('>').next().unwrap());
        let opened = inner.filter(|tag| !tag.starts_with('!') && !tag.ends_with('/'));
        opened.map(|tag| tag.split([' ', '\n']).next().unwrap()).collect()
    }

    #[test]
    fn the_page_is_well_formed() {
        let HtmlReport(page) = HtmlReport::for_append(&sweep_results());
        let mut open = Vec::new();
        for tag in tags(&page) {
            match tag.strip_prefix('/') {
                Some(closed) => assert_eq!(open.pop(), Some(closed), "{open:?}"),
                None => open.push(tag),
            }
        }
        assert!(open.is_empty(), "{open:?}");
        assert_eq!(page.matches("<svg").count(), 2, "records and latency over batches");
        assert!(page.contains("&lt;one&gt; &amp; another"), "text is escaped");
        assert!(page.contains("only 75 % &amp; no more"), "warnings are shown");
    }

    #[test]
    fn report_is_self_contained() {
        let HtmlReport(page) = HtmlReport::for_append(&sweep_results());
        for reference in ["http:", "https:", "//", "src=", "href=", "url(", "@import", "<script", "<link"] {
            assert!(!page.contains(reference), "{reference} in {page}");
        }
    }

    #[test]
    fn every_colour_has_a_light_and_a_dark_variant() {
        let HtmlReport(page) = HtmlReport::for_append(&sweep_results());
        let body = page.split("</style>").nth(1).unwrap();
        let used = body.split(['"', ' ']).filter(|word| word.starts_with('#') && word.len() == 7);
        for colour in used {
            assert!(page.contains(&format!("svg [fill=\"{colour}\"]")), "{colour} is not painted");
        }
        for line in 0..COLOURS {
            assert_eq!(page.matches(&format!("--l{line}:#")).count(), 2);
        }
    }
}
