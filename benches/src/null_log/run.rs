//! All four processes, point by point.

use sequor_cli_common::exit::{Failure, cannot};
use std::{
    ffi::OsString,
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use crate::{
    busy,
    child::Dependant,
    cpu::{cpu_us, used_us},
    figure::{Figure, Figures},
    point::Point,
};
use clap::ValueEnum;
use sequor_cli_common::ports::free_addresses;
use sequor_transport::transport::Profile;
use sequor_wal::Settings;

use super::{
    load::Load,
    wire::{self, Identity},
};

/// The leader and two followers.
const NODES: usize = 3;
/// A closed loop is at its usual speed after this.
const WARM_UP: Duration = Duration::from_secs(1);

/// How figures are printed.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Shape {
    /// For people.
    Table,
    /// For programs: what `sequor-lab bench append -o json` prints.
    Json,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RunArgs {
    /// Points to measure: records of a request, `x`, requests in flight. Separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "1x1,1x16,1x256,1x1000,100x16,1000x1,1000x16")]
    point: Vec<Point>,

    /// Size of a record. Bytes.
    #[arg(long, default_value = "128")]
    size: u64,

    /// How long to measure each point. Seconds.
    #[arg(long, default_value = "5", value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,

    /// Directory for the logs. Choose one on the disk to measure. Its content is removed afterwards.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,

    /// Size of a segment, like sequor's `segment_bytes`. Bytes.
    #[arg(long, default_value_t = Settings::default().segment_bytes)]
    segment_bytes: u64,

    /// Write the same segment again and again: no file is prepared ahead, and no new segment is started.
    #[arg(long)]
    in_place: bool,

    /// How to print the results.
    #[arg(short, long, default_value = "table")]
    output: Shape,
}

/// Measures, and prints.
///
/// # Errors
/// If there are no figures.
pub(crate) async fn run(args: RunArgs) -> Result<(), Failure> {
    if let Some(doubt) = busy::doubt(busy::load_average()) {
        eprintln!("sequor-lab: {doubt}");
    }
    let mut figures = Figures::default();
    for point in &args.point {
        let figure = measure(&args, *point).await?;
        if matches!(args.output, Shape::Table) {
            println!("{}", line(&figure));
        }
        figures.results.push(figure);
    }
    if matches!(args.output, Shape::Json) {
        println!("{}", serde_json::to_string(&figures).expect("it has string keys"));
    }
    Ok(())
}

fn line(figure: &Figure) -> String {
    let Figure { records_per_s, p50_us, p99_us, p999_us, .. } = figure;
    let cpu = |us: Option<f64>| us.map_or_else(|| "-".to_owned(), |us| format!("{us:.2}"));
    format!(
        "{:>9}  {records_per_s:>10.0} records/s  p50 {p50_us} us  p99 {p99_us} us  p99.9 {p999_us} us  CPU us/record: \
         client {}, nodes {}",
        figure.point.to_string(),
        cpu(figure.client_cpu_us_per_record),
        cpu(figure.broker_cpu_us_per_record)
    )
}

/// One point, on logs of its own: each begins with the same spares.
async fn measure(args: &RunArgs, point: Point) -> Result<Figure, Failure> {
    let place = match &args.data {
        Some(data) => fs::create_dir_all(data).and_then(|()| tempfile::tempdir_in(data)),
        None => tempfile::tempdir(),
    };
    let place = place.map_err(cannot("make a directory for the logs"))?;
    let identity = Identity::create(place.path())?;
    let addresses = free_addresses(NODES)?;
    let nodes = nodes(args, place.path(), &addresses)?;
    let endpoint = wire::endpoint((Ipv4Addr::LOCALHOST, 0).into(), None)?;
    let leader = wire::connect(&endpoint, addresses[0], &identity, Profile::Client).await?;
    let mut load = Load::new(leader.open_bi().await.map_err(cannot("reach the leader"))?, point, args.size);
    load.run(WARM_UP).await?;
    let processes: Vec<_> = nodes.iter().map(Dependant::id).collect();
    let used = || (cpu_us(&[std::process::id()]), cpu_us(&processes));
    let before = used();
    let (tally, seconds) = load.run(Duration::from_secs(args.seconds)).await?;
    let after = used();
    let (own, theirs) = (used_us(before.0, after.0), used_us(before.1, after.1));
    let figure = tally.figure(point, args.size, seconds);
    let each = |us: Option<u64>| share(us?, tally.requests() * point.batch);
    Ok(Figure { client_cpu_us_per_record: each(own), broker_cpu_us_per_record: each(theirs), ..figure })
}

/// Starts the followers, then the leader. The leader comes first in the list.
fn nodes(args: &RunArgs, place: &Path, addresses: &[SocketAddr]) -> Result<Vec<Dependant>, Failure> {
    let program = std::env::current_exe().map_err(cannot("find this program's own file"))?;
    let followers: Vec<_> = addresses[1..].iter().map(ToString::to_string).collect();
    let mut nodes = Vec::new();
    for at in (0..NODES).rev() {
        let data = place.join(format!("node-{at}"));
        fs::create_dir(&data).map_err(cannot("make a directory for the logs"))?;
        let mut words: Vec<OsString> =
            vec!["null-log".into(), if at == 0 { "leader" } else { "follower" }.into()];
        words.extend(["--listen".into(), addresses[at].to_string().into()]);
        words.extend(["--data".into(), data.into(), "--certs".into(), place.into()]);
        words.extend(["--segment-bytes".into(), args.segment_bytes.to_string().into()]);
        words.extend(args.in_place.then(|| "--in-place".into()));
        if at == 0 {
            words.extend(["--follower".into(), followers.join(",").into()]);
        }
        let mut node = Dependant::start(&program, words, [])?;
        node.ready()?;
        nodes.insert(0, node);
    }
    Ok(nodes)
}

#[expect(clippy::cast_precision_loss, reason = "counts far below 2^52")]
fn share(us: u64, records: u64) -> Option<f64> {
    (records > 0).then(|| us as f64 / records as f64)
}
