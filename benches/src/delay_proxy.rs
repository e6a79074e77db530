//! `sequor-lab delay`: runs the network emulator in front of brokers that a script has started.

use std::{future::pending, net::SocketAddr, time::Duration};

use sequor_cli::local_cluster::{
    network_emulator::{LinkConditions, UdpProxy},
    network_latency::parse_rtt,
};
use sequor_cli_common::exit_codes::CliError;

#[derive(Debug, clap::Args)]
pub(crate) struct DelayArgs {
    /// Round-trip time between any two brokers, and between a client and a broker.
    #[arg(long, value_name = "TIME", value_parser = parse_rtt)]
    rtt: Duration,

    /// The two addresses of each broker, in the order of the broker ids.
    #[arg(value_name = "ADVERTISED=LISTEN", required = true, value_parser = parse_addresses)]
    brokers: Vec<(SocketAddr, SocketAddr)>,
}

fn parse_addresses(text: &str) -> Result<(SocketAddr, SocketAddr), String> {
    let addresses = text
        .split_once('=')
        .and_then(|(advertised, listen)| advertised.parse().ok().zip(listen.parse().ok()));
    addresses.ok_or_else(|| "expected two addresses, such as 127.0.0.1:7400=127.0.0.1:7500".to_owned())
}

/// Forwards datagrams until the process is killed.
pub(crate) async fn run(args: &DelayArgs) -> Result<(), CliError> {
    let proxy = UdpProxy::start_with_frontends(&args.brokers, 0)?;
    proxy.set_all_link_conditions(LinkConditions { delay: args.rtt / 2, ..LinkConditions::default() });
    pending().await
}
