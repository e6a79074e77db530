//! `sequor-lab null-log`: a baseline that measures the bare cost of writing three copies to three disks.
//!
//! ```text
//!                    ┌► follower: block, fdatasync ─► "durable up to" ─┐
//!   client ─► leader ┼► leader:   block, fdatasync ────────────────────┼► a quorum has it: "durable up to" ─► client
//!                    └► follower: block, fdatasync ─► "durable up to" ─┘
//! ```
//!
//! The null log runs four processes, like a sequor cluster: a client, a leader and two followers. It uses sequor's QUIC
//! settings (`sequor_transport::quic`) and sequor's segments (`sequor_wal::disk`): preallocated by a separate thread,
//! with two spares, blocks on 512-byte boundaries that never span segments, and one sync in flight.
//!
//! The null log has no Raft, framing, checksums, sequence numbers, state or recovery, and is not a usable log. It
//! receives bytes, stores them three times, and returns a byte count. Anything that a real replicated log adds makes it
//! slower, so the null log is the baseline for sequor's results.
//!
//! | file | contents |
//! |---|---|
//! | `preallocated_segments.rs` | the segment files, and the thread that preallocates them |
//! | `writer_thread.rs` | the thread that writes and syncs |
//! | `quic_endpoints.rs` | QUIC endpoints |
//! | `node.rs` | the leader and the follower |
//! | `load_generator.rs` | the client |
//! | `runner.rs` | starts all four processes and measures each point |

mod load_generator;
mod node;
mod preallocated_segments;
mod quic_endpoints;
mod runner;
mod writer_thread;

use std::{net::SocketAddr, path::PathBuf};

use clap::Subcommand;
use sequor_cli_common::{
    exit_codes::{CliError, wrap_action_error},
    signals::ShutdownSignalListener,
};

use self::runner::RunArgs;
use crate::child_process::exit_on_stdin_eof;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor-lab null-log run
  sequor-lab null-log run --point 1x1,1x256,1000x16 --size 128 --seconds 10 -o json")]
pub(crate) struct NullLogArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Start a leader and two followers on loopback, and measure them.
    Run(RunArgs),
    /// Run a follower, which stores what the leader sends. It exits when its standard input closes.
    #[command(hide = true)]
    Follower(NodeArgs),
    /// Run the leader, which serves the client. It exits when its standard input closes.
    #[command(hide = true)]
    Leader(NodeArgs),
}

#[derive(Debug, clap::Args)]
struct NodeArgs {
    /// UDP address to listen on.
    #[arg(long)]
    listen: SocketAddr,
    /// Directory of the log.
    #[arg(long)]
    data: PathBuf,
    /// Directory with `cert.der` and `key.der`.
    #[arg(long)]
    certs: PathBuf,
    /// Size of a segment in bytes.
    #[arg(long)]
    segment_bytes: u64,
    /// Overwrite a single segment repeatedly.
    #[arg(long)]
    in_place: bool,
    /// Address of a follower (leader only). Can be repeated.
    #[arg(long, value_delimiter = ',')]
    follower: Vec<SocketAddr>,
}

pub(crate) async fn run(args: NullLogArgs) -> Result<(), CliError> {
    match args.command {
        Command::Run(args) => {
            let mut signals = ShutdownSignalListener::listen()?;
            // A signal cancels the run, which removes its logs.
            signals.run_until_signal(runner::run(args)).await
        }
        Command::Follower(args) => run_node(args, false).await,
        Command::Leader(args) => run_node(args, true).await,
    }
}

async fn run_node(args: NodeArgs, is_leader: bool) -> Result<(), CliError> {
    exit_on_stdin_eof();
    let identity = quic_endpoints::SelfSignedCert::load(&args.certs)
        .map_err(wrap_action_error("read the certificate"))?;
    let endpoint = quic_endpoints::bind_endpoint(args.listen, Some(&identity))?;
    let segments = if args.in_place {
        preallocated_segments::SegmentAllocator::open_single_segment(&args.data, args.segment_bytes)?
    } else {
        preallocated_segments::SegmentAllocator::open(&args.data, args.segment_bytes)?
    };
    let writer = writer_thread::spawn_writer(segments)?;
    println!("ready");

    let result = if is_leader {
        node::run_leader(&endpoint, writer, &args.follower, &identity).await
    } else {
        node::run_follower(&endpoint, writer).await
    };
    Ok(result?)
}
