//! Starts the null log's processes and measures each requested load.

use std::{
    ffi::OsString,
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use clap::ValueEnum;
use sequor_cli::bench_report::host_info::HostInfo;
use sequor_cli_common::{
    exit_codes::{CliError, wrap_action_error},
    free_ports::reserve_free_addresses,
};
use sequor_transport::quic::QuicEndpointRole;
use sequor_wal::LogSettings;

use super::{
    load_generator::ClosedLoopLoad,
    quic_endpoints::{self, SelfSignedCert},
};
use crate::{
    child_process::ChildProcess,
    measurement::{BenchmarkOutput, Measurement},
    process_cpu_time::{cpu_us, cpu_us_between},
    sweep_point::LoadPoint,
};

/// Number of nodes: the leader and two followers.
const NODES: usize = 3;
/// Duration of the warm-up before each measurement.
const WARM_UP: Duration = Duration::from_secs(1);

/// The output format.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum OutputFormat {
    /// A human-readable table.
    Table,
    /// JSON, in the format of `sequor-lab bench append -o json`.
    Json,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RunArgs {
    /// Loads to measure, as comma-separated BATCHxIN_FLIGHT: records per request, and requests in flight.
    #[arg(long, value_delimiter = ',', default_value = "1x1,1x16,1x256,1x1000,100x16,1000x1,1000x16")]
    point: Vec<LoadPoint>,

    /// Size of a record in bytes.
    #[arg(long, default_value = "128")]
    size: u64,

    /// How long to measure each load, in seconds.
    #[arg(long, default_value = "5", value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,

    /// Directory for the logs. Choose one on the disk to measure. Its content is removed afterwards.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,

    /// Size of a segment in bytes, like sequor's `segment_bytes`.
    #[arg(long, default_value_t = LogSettings::default().segment_bytes)]
    segment_bytes: u64,

    /// Overwrite a single segment repeatedly, without preallocating or rolling segments.
    #[arg(long)]
    in_place: bool,

    /// How to print the results.
    #[arg(short, long, default_value = "table")]
    output: OutputFormat,
}

/// Measures each load given with `--point`, and prints the results.
///
/// # Errors
/// Fails if a load cannot be measured.
pub(crate) async fn run(args: RunArgs) -> Result<(), CliError> {
    for warning in HostInfo::read(None).reliability_warnings() {
        eprintln!("sequor-lab: {warning}");
    }

    let mut measurements = BenchmarkOutput::default();
    for point in &args.point {
        let measurement = measure(&args, *point).await?;
        if matches!(args.output, OutputFormat::Table) {
            println!("{}", format_measurement(&measurement));
        }
        measurements.results.push(measurement);
    }

    if matches!(args.output, OutputFormat::Json) {
        println!("{}", serde_json::to_string(&measurements).expect("the results serialize to JSON"));
    }
    Ok(())
}

fn format_measurement(measurement: &Measurement) -> String {
    let Measurement { records_per_s, p50_us, p99_us, p999_us, .. } = measurement;
    let cpu = |us: Option<f64>| us.map_or_else(|| "-".to_owned(), |us| format!("{us:.2}"));
    format!(
        "{:>9}  {records_per_s:>10.0} records/s  p50 {p50_us} us  p99 {p99_us} us  p99.9 {p999_us} us  CPU us/record: \
         client {}, nodes {}",
        measurement.point.to_string(),
        cpu(measurement.client_cpu_us_per_record),
        cpu(measurement.broker_cpu_us_per_record)
    )
}

/// Measures one load on new, empty logs, so that each measurement starts with the same spare segments.
async fn measure(args: &RunArgs, point: LoadPoint) -> Result<Measurement, CliError> {
    let dir = match &args.data {
        Some(data) => fs::create_dir_all(data).and_then(|()| tempfile::tempdir_in(data)),
        None => tempfile::tempdir(),
    };
    let dir = dir.map_err(wrap_action_error("create a directory for the logs"))?;
    let identity = SelfSignedCert::generate_and_save(dir.path())?;
    let addresses = reserve_free_addresses(NODES)?;
    let nodes = start_nodes(args, dir.path(), &addresses)?;
    let endpoint = quic_endpoints::bind_endpoint((Ipv4Addr::LOCALHOST, 0).into(), None)?;
    let leader =
        quic_endpoints::connect(&endpoint, addresses[0], &identity, QuicEndpointRole::Client).await?;
    let mut load = ClosedLoopLoad::new(
        leader.open_bi().await.map_err(wrap_action_error("reach the leader"))?,
        point,
        args.size,
    );
    load.run(WARM_UP).await?;

    let processes: Vec<_> = nodes.iter().map(ChildProcess::pid).collect();
    let used = || (cpu_us(&[std::process::id()]), cpu_us(&processes));
    let before = used();
    let (stats, seconds) = load.run(Duration::from_secs(args.seconds)).await?;
    let after = used();
    let own = cpu_us_between(before.0, after.0);
    let nodes_us = cpu_us_between(before.1, after.1);
    let measurement = stats.to_measurement(point, args.size, seconds);
    let each = |us: Option<u64>| us_per_record(us?, stats.request_count() * point.batch);
    Ok(Measurement {
        client_cpu_us_per_record: each(own),
        broker_cpu_us_per_record: each(nodes_us),
        ..measurement
    })
}

/// Starts the followers, then the leader. Returns their processes, the leader's first.
fn start_nodes(args: &RunArgs, dir: &Path, addresses: &[SocketAddr]) -> Result<Vec<ChildProcess>, CliError> {
    let program = std::env::current_exe().map_err(wrap_action_error("find the current executable"))?;
    let followers: Vec<_> = addresses[1..].iter().map(ToString::to_string).collect();
    let mut nodes = Vec::new();
    for at in (0..NODES).rev() {
        let data = dir.join(format!("node-{at}"));
        fs::create_dir(&data).map_err(wrap_action_error("create a directory for the logs"))?;
        let mut argv: Vec<OsString> =
            vec!["null-log".into(), if at == 0 { "leader" } else { "follower" }.into()];
        argv.extend(["--listen".into(), addresses[at].to_string().into()]);
        argv.extend(["--data".into(), data.into(), "--certs".into(), dir.into()]);
        argv.extend(["--segment-bytes".into(), args.segment_bytes.to_string().into()]);
        argv.extend(args.in_place.then(|| "--in-place".into()));
        if at == 0 {
            argv.extend(["--follower".into(), followers.join(",").into()]);
        }

        let mut node = ChildProcess::start(&program, argv, [])?;
        node.wait_until_ready()?;
        nodes.insert(0, node);
    }
    Ok(nodes)
}

#[expect(clippy::cast_precision_loss, reason = "counts far below 2^52")]
fn us_per_record(us: u64, records: u64) -> Option<f64> {
    (records > 0).then(|| us as f64 / records as f64)
}
