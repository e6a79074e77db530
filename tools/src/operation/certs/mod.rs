//! `sequor certs`: creates the directory of a cluster, and renews its certificates and authorities later.
//!
//! [`sequor_broker::setup`] explains the files in the directory, and why `serve` never creates a data directory.

mod list;
mod rotation;
pub(crate) mod validity;

use std::path::{Path, PathBuf};

use clap::Subcommand;

use sequor_broker::setup::{AddressError, ClusterDir, addresses, remains_of_another};
use sequor_client::Address;

use self::validity::{CLIENT_DAYS, DAYS_MAX, validity};
use crate::broker_errors::to_failure;
use sequor_cli_common::{exit::Failure, terminal::{output, shell, stderr, visible::visible_path}};

/// Maximum number of brokers that `certs init` creates. Count.
const BROKERS_MAX: u64 = 9;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor certs init demo --brokers 3
  sequor certs add-client demo backup
  sequor certs show demo
  sequor certs renew demo broker-1")]
pub(crate) struct CertsArgs {
    #[command(subcommand)]
    command: CertsCommand,
}

#[derive(Debug, Subcommand)]
enum CertsCommand {
    /// Create a new cluster in an empty directory.
    Init(InitArgs),
    /// Create a certificate and a context file for another client.
    AddClient(AddClientArgs),
    /// Show the certificates and when they expire.
    Show(list::ShowArgs),
    /// Replace keys and certificates that expire.
    Renew(RenewArgs),
    /// Replace the certificate authorities, so that stolen certificates are refused.
    RotateAuthority(rotation::RotationArgs),
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor certs init demo --brokers 3 --listen 127.0.0.1:7400
  sequor certs init prod --listen 10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400
  sequor certs init prod --listen db1.example:7400,db2.example:7400,db3.example:7400")]
struct InitArgs {
    /// Directory to create. If it exists, it must be empty.
    dir: PathBuf,

    #[command(flatten)]
    places: Places,
}

// Where the brokers of a new cluster are.
#[derive(Debug, clap::Args)]
pub(crate) struct Places {
    /// Number of brokers, 1 to 9. Choose 1, 3 or 5: an even number survives no more failures than the odd number below
    /// it.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=BROKERS_MAX))]
    brokers: u64,

    /// Address of the first broker; the others take the next ports. Or one address for each broker, separated by
    /// commas.
    ///
    /// Clients and brokers connect to these addresses as long as the cluster exists. Use IP addresses or host names.
    /// 0.0.0.0 and [::] do not work.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', default_value = "127.0.0.1:7400")]
    listen: Vec<Address>,

    /// Let all certificates expire after this many days. Default: that of the client after 365, those of brokers never.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=DAYS_MAX))]
    pub(crate) days: Option<u32>,
}

impl Places {
    /// The address of each broker.
    pub(crate) fn addresses(&self) -> Result<Vec<Address>, AddressError> {
        addresses(&self.listen, self.brokers)
    }
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor certs add-client demo backup
  sequor --context demo/backup.toml status")]
struct AddClientArgs {
    /// Directory that `certs init` created. It must still hold ca-clients.key.
    dir: PathBuf,

    /// Name of the client, for its files and its rules: letters, digits, `-` and `_`.
    name: String,

    /// Let its certificate expire after this many days.
    #[arg(long, default_value_t = CLIENT_DAYS, value_parser = clap::value_parser!(u32).range(1..=DAYS_MAX))]
    days: u32,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Copy the new files to the machines of their owners, over the old ones. Brokers and clients that run take them within \
15 seconds. Nothing has to be restarted.

The old certificates stay valid. If a key was stolen, use `sequor certs rotate-authority`.

Examples:
  sequor certs renew demo                  all certificates
  sequor certs renew demo --days 365
  sequor certs renew demo broker-1 client")]
struct RenewArgs {
    /// Directory that `certs init` created. It must still hold the keys of the certificate authorities.
    dir: PathBuf,

    /// Certificates to renew: broker-1, client, or the name of an added client. Default: all.
    name: Vec<String>,

    /// Let the new certificates expire after this many days. Default: those of clients after 365, those of brokers
    /// never.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=DAYS_MAX))]
    days: Option<u32>,
}

pub(crate) fn run(args: CertsArgs) -> Result<(), Failure> {
    match args.command {
        CertsCommand::Init(args) => {
            let Places { days, .. } = args.places;
            let addresses = args.places.addresses().map_err(to_failure)?;
            tell_of_remains(&args.dir);
            output::print(&describe(&ClusterDir::create_for(&args.dir, &addresses, validity(days)).map_err(to_failure)?))
        }
        CertsCommand::AddClient(args) => {
            let context = ClusterDir::open(&args.dir).map_err(to_failure)?.add_client(&args.name, validity(Some(args.days))).map_err(to_failure)?;
            let (dir, name) = (visible_path(&args.dir), &args.name);
            output::print(&format!(
                "Its files, in {dir}: {name}.toml, {name}.pem, {name}.key and ca-peers.pem. Give it a copy of the four, side by \
                 side. It may do nothing before you give it rules: see `sequor access --help`.\n\n  sequor --context {} \
                 status\n",
                shell::word(&context)
            ))
        }
        CertsCommand::Renew(args) => {
            let renewed = ClusterDir::open(&args.dir).map_err(to_failure)?.renew(&args.name, validity(args.days)).map_err(to_failure)?;
            let mut text = format!("renewed in {}: {}\n", visible_path(&args.dir), renewed.join(", "));
            text += "Copy each NAME.pem and NAME.key to the machine of its owner, over the old ones. Brokers and clients that run \
                     take them within 15 seconds.\n";
            output::print(&text)
        }
        CertsCommand::Show(args) => list::run(&args),
        CertsCommand::RotateAuthority(args) => rotation::run(&args),
    }
}

/// Says that what an interrupted command has left in this directory goes, if there is something.
pub(crate) fn tell_of_remains(dir: &Path) {
    if remains_of_another(dir) {
        let dir = visible_path(dir);
        stderr::line(&format!(
            "removing the unfinished cluster that an interrupted command has left in {dir}"
        ));
    }
}

/// What was made, and what to do with it.
pub(crate) fn describe(made: &ClusterDir) -> String {
    let mut text = format!("cluster {} in {}\n\n", made.cluster(), visible_path(made.path()));
    for (id, address) in made.brokers() {
        text += &format!("  broker {id}  {address}  {}\n", visible_path(&made.config(*id)));
    }
    text += "\nThe keys of the two authorities, ca-peers.key and ca-clients.key, are needed again only to add a \
             client or to renew certificates: keep them elsewhere.\n\n";
    let is_here = |address: &Address| address.ip().is_some_and(|address| address.ip().is_loopback());
    text += match made.brokers().iter().all(|(_, address)| is_here(address)) {
        true => "Next, each in a terminal of its own:\n\n",
        false => {
            "Next, each broker on its machine, which gets what is named after it here, ca-peers.pem and ca-clients.pem, and lets \
             UDP through to its port:\n\n"
        }
    };
    for (id, _) in made.brokers() {
        text += &format!("  sequor serve --config {}\n", shell::word(&made.config(*id)));
    }
    let context = shell::word(&made.context());
    for command in ["status", "append --producer import/1 lines.txt", "tail"] {
        text += &format!("  sequor --context {context} {command}\n");
    }
    text
}
