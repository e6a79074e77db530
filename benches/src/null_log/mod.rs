//! `sequor-lab null-log`: what three copies on three disks cost with nothing else.
//!
//! ```text
//!                    ┌► follower: block, fdatasync ─► "durable up to" ─┐
//!   client ─► leader ┼► leader:   block, fdatasync ────────────────────┼► two of three have it: "durable up to" ─► client
//!                    └► follower: block, fdatasync ─► "durable up to" ─┘
//! ```
//!
//! Four processes, as with sequor: a client, a leader, two followers. The same QUIC
//! (`sequor_transport::transport`), the same segments (`sequor_wal::disk`): zero-filled ahead by a thread of its
//! own, two spares, blocks on 512-byte boundaries that never span segments, a roll to the next one, one sync in flight.
//! The same relay, if there is a delay.
//!
//! And nothing else: no Raft, no frames, no checksums, no numbers, no state, no recovery. Bytes come in, bytes are
//! stored three times, a count of bytes goes back. Whatever a replicated log does on top makes it slower than this
//! (only that its segments are made at full speed, while sequor gives way to syncs): the null log is the line that
//! sequor's figures are a share of. It is not a log that anybody could use.
//!
//! | file | noun |
//! |---|---|
//! | `segments.rs` | the segment files, and the thread that fills them with zeros |
//! | `syncer.rs` | the thread that writes and syncs |
//! | `wire.rs` | endpoints of QUIC |
//! | `node.rs` | leader and follower |
//! | `load.rs` | the client |
//! | `run.rs` | all four of them, point by point |

mod load;
mod node;
mod run;
mod segments;
mod syncer;
mod wire;

use std::{net::SocketAddr, path::PathBuf};

use clap::Subcommand;

use self::run::RunArgs;
use crate::child::end_with_stdin;
use sequor_cli_common::{exit::{Failure, cannot}, interruption::Interruptions};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor-lab null-log run
  sequor-lab null-log run --point 1x1,1x256,1000x16 --size 128 --seconds 10 -o json
  sequor-lab null-log run --point 1x1 --rtt-us 5000")]
pub(crate) struct NullLogArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Start a leader and two followers on loopback, and measure them.
    Run(RunArgs),
    /// Run a follower, which stores what the leader sends. It ends when its standard input closes.
    #[command(hide = true)]
    Follower(NodeArgs),
    /// Run the leader, which serves the client. It ends when its standard input closes.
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
    /// Size of a segment. Bytes.
    #[arg(long)]
    segment_bytes: u64,
    /// Write the same segment again and again.
    #[arg(long)]
    in_place: bool,
    /// Address of a follower, for a leader. Can be repeated.
    #[arg(long, value_delimiter = ',')]
    follower: Vec<SocketAddr>,
}

pub(crate) async fn run(args: NullLogArgs) -> Result<(), Failure> {
    match args.command {
        Command::Run(args) => {
            let mut interruptions = Interruptions::listen()?;
            // A signal ends what runs, and its logs are removed.
            interruptions.during(run::run(args)).await
        }
        Command::Follower(args) => node(args, false).await,
        Command::Leader(args) => node(args, true).await,
    }
}

async fn node(args: NodeArgs, leads: bool) -> Result<(), Failure> {
    end_with_stdin();
    let identity = wire::Identity::load(&args.certs).map_err(cannot("read the certificate"))?;
    let endpoint = wire::endpoint(args.listen, Some(&identity))?;
    let segments = match args.in_place {
        true => segments::Segments::open_in_place(&args.data, args.segment_bytes)?,
        false => segments::Segments::open(&args.data, args.segment_bytes)?,
    };
    let durable = syncer::start(segments)?;
    println!("ready");
    let ended = match leads {
        true => node::lead(&endpoint, durable, &args.follower, &identity).await,
        false => node::follow(&endpoint, durable).await,
    };
    Ok(ended?)
}
