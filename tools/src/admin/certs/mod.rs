//! `sequor certs`: creates the directory of a cluster, and later renews its certificates and rotates its CAs.
//!
//! [`sequor_broker::setup`] explains the files in the directory, and why `serve` never creates a data directory.

mod list;
mod rotation;
pub(crate) mod validity;

use std::path::{Path, PathBuf};

use clap::Subcommand;
use sequor_broker::setup::{AddressError, ClusterDir, broker_addresses, has_unfinished_cluster};
use sequor_cli_common::{
    exit_codes::CliError,
    reports::topics::format_retention,
    terminal::{buffered_stdout, sanitize::sanitize_path, shell_quoting, stderr},
};
use sequor_client::{Address, TopicRetention};

use self::validity::{DAYS_MAX, DEFAULT_CLIENT_DAYS, validity_from_days};
use crate::{broker_errors::to_failure, records::retention::parse_limits};

/// Maximum number of brokers that `certs init` creates.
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
    Show(list::ShowCertsArgs),
    /// Renew certificates and their keys before they expire.
    Renew(RenewArgs),
    /// Replace the CAs, so that stolen certificates are rejected.
    RotateCa(rotation::RotationArgs),
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor certs init demo --brokers 3 --listen 127.0.0.1:7400
  sequor certs init prod --listen 10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400 --retention 30d
  sequor certs init prod --listen db1.example:7400,db2.example:7400,db3.example:7400")]
struct InitArgs {
    /// Directory to create. If it exists, it must be empty.
    dir: PathBuf,

    #[command(flatten)]
    cluster: NewClusterArgs,

    /// Default retention of each topic and partition: `forever`, an age such as 30d, a size such as 10GB, or both, as
    /// in 30d,10GB. `sequor retention set` changes it later.
    #[arg(long, default_value = "forever", value_parser = parse_limits)]
    retention: TopicRetention,
}

// The broker addresses and the certificate lifetime of a new cluster.
#[derive(Debug, clap::Args)]
pub(crate) struct NewClusterArgs {
    /// Number of brokers, 1 to 9. Choose 1, 3 or 5: an even number tolerates no more failures than the odd number below
    /// it.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=BROKERS_MAX))]
    brokers: u64,

    /// Address of the first broker; the others take the next ports. Or one address for each broker, separated by
    /// commas.
    ///
    /// Clients and brokers connect to these addresses as long as the cluster exists. Use IP addresses or host names.
    /// `0.0.0.0` and `[::]` do not work.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', default_value = "127.0.0.1:7400")]
    listen: Vec<Address>,

    /// Validity of all certificates in days. Default: 365 for the client certificate; broker certificates never expire.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=DAYS_MAX))]
    pub(crate) days: Option<u32>,
}

impl NewClusterArgs {
    /// Returns the address of each broker.
    pub(crate) fn broker_addresses(&self) -> Result<Vec<Address>, AddressError> {
        broker_addresses(&self.listen, self.brokers)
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

    /// Name of the client, used for its files and as its principal in ACL rules: letters, digits, `-` and `_`.
    name: String,

    /// Validity of the certificate in days.
    #[arg(long, default_value_t = DEFAULT_CLIENT_DAYS, value_parser = clap::value_parser!(u32).range(1..=DAYS_MAX))]
    days: u32,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Copy the new files over the old ones on each machine. Running brokers and clients reload them within 15 seconds, \
without a restart.

The old certificates stay valid. If a key was stolen, use `sequor certs rotate-ca`.

Examples:
  sequor certs renew demo                  all certificates
  sequor certs renew demo --days 365
  sequor certs renew demo broker-1 client")]
struct RenewArgs {
    /// Directory that `certs init` created. It must still hold the private keys of the CAs.
    dir: PathBuf,

    /// Certificates to renew: broker-1, client, or the name of an added client. Default: all.
    name: Vec<String>,

    /// Validity of the new certificates in days. Default: 365 for clients; broker certificates never expire.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=DAYS_MAX))]
    days: Option<u32>,
}

pub(crate) fn run(args: CertsArgs) -> Result<(), CliError> {
    match args.command {
        CertsCommand::Init(args) => {
            let NewClusterArgs { days, .. } = args.cluster;
            let addresses = args.cluster.broker_addresses().map_err(to_failure)?;
            warn_about_leftover_files(&args.dir);
            let created = ClusterDir::create_with_options(
                &args.dir,
                &addresses,
                validity_from_days(days),
                args.retention,
            )
            .map_err(to_failure)?;
            buffered_stdout::print(&format!(
                "{}\nThe default retention is {}. `sequor retention set` changes it.\n",
                describe_new_cluster(&created),
                format_retention(args.retention)
            ))
        }
        CertsCommand::AddClient(args) => {
            let context = ClusterDir::open(&args.dir)
                .map_err(to_failure)?
                .add_client(&args.name, validity_from_days(Some(args.days)))
                .map_err(to_failure)?;
            let dir = sanitize_path(&args.dir);
            let name = &args.name;
            buffered_stdout::print(&format!(
                "The client's files are in {dir}: {name}.toml, {name}.pem, {name}.key and ca-peers.pem. Copy all \
                 four \
                 into one directory on the client's machine. The client has no access until you grant it rules: \
                 see `sequor access \
                 --help`.\n\n  sequor --context {} status\n",
                shell_quoting::quote_path(&context)
            ))
        }
        CertsCommand::Renew(args) => {
            let renewed = ClusterDir::open(&args.dir)
                .map_err(to_failure)?
                .renew_certificates(&args.name, validity_from_days(args.days))
                .map_err(to_failure)?;
            let mut text = format!("renewed in {}: {}\n", sanitize_path(&args.dir), renewed.join(", "));
            text += "Copy each NAME.pem and NAME.key over the old ones on the machine that uses them. Running brokers \
                 and clients reload them within 15 seconds.\n";
            buffered_stdout::print(&text)
        }
        CertsCommand::Show(args) => list::run(&args),
        CertsCommand::RotateCa(args) => rotation::run(&args),
    }
}

/// Prints a notice if the directory contains leftovers of an interrupted command, which are about to be removed.
pub(crate) fn warn_about_leftover_files(dir: &Path) {
    if has_unfinished_cluster(dir) {
        let dir = sanitize_path(dir);
        stderr::write_line(&format!(
            "removing the unfinished cluster that an interrupted command left in {dir}"
        ));
    }
}

/// Describes a newly created cluster and the next steps.
pub(crate) fn describe_new_cluster(created: &ClusterDir) -> String {
    let mut text = describe_brokers(created);
    let is_loopback =
        |address: &Address| address.as_socket_addr().is_some_and(|address| address.ip().is_loopback());
    text += if created.brokers().iter().all(|(_, address)| is_loopback(address)) {
        "Next, run each command in its own terminal:\n\n"
    } else {
        "Next, copy each broker's files (broker-N*), ca-peers.pem and ca-clients.pem to its machine, open its \
             port for UDP and TCP, and start it there:\n\n"
    };

    for (id, _) in created.brokers() {
        text +=
            &format!("  sequor serve --config {}\n", shell_quoting::quote_path(&created.config_path(*id)));
    }

    let context = shell_quoting::quote_path(&created.context_path());
    for command in ["status", "append --topic lines --producer import/1 lines.txt", "tail --topic lines"] {
        text += &format!("  sequor --context {context} {command}\n");
    }
    text
}

/// Lists the brokers of a new cluster, and says what to do with the keys of its CAs.
pub(crate) fn describe_brokers(created: &ClusterDir) -> String {
    let mut text = format!("cluster {} in {}\n\n", created.cluster_id(), sanitize_path(created.path()));
    for (id, address) in created.brokers() {
        text += &format!("  broker {id}  {address}  {}\n", sanitize_path(&created.config_path(*id)));
    }
    text + "\nThe private keys of the two CAs, ca-peers.key and ca-clients.key, are needed only to add a client, to \
         add or replace a broker, and to renew certificates: store them somewhere safe.\n\n"
}
