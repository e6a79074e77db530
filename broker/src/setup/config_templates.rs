//! Templates for a broker's configuration file and a client's context file. Both are meant to be edited by hand.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use sequor_protocol::{BrokerId, ClusterId};
use sequor_transport::address::Address;

/// The name of the context file, which holds a client's addresses and credentials for the cluster.
pub(super) const CONTEXT: &str = "context.toml";

/// The name of the first client.
pub(super) const CLIENT: &str = "client";

/// Returns the address on which a broker listens if its advertised address is `address`. A host name often resolves to
/// a loopback address on its own machine, so for any name except `localhost` the broker listens on all addresses.
pub(crate) fn listen_address(address: &Address) -> SocketAddr {
    match address {
        Address::Ip(address) => *address,
        Address::Name(name, port) if name == "localhost" => (Ipv4Addr::LOCALHOST, *port).into(),
        Address::Name(_, port) => (Ipv6Addr::UNSPECIFIED, *port).into(),
    }
}

/// Returns the contents of `broker-N.toml`.
pub(super) fn broker_toml(id: BrokerId, address: &Address) -> String {
    let listen = listen_address(address);
    format!(
        "\
# Broker {id}. Paths are relative to this file. Each key can also be set in the environment: SEQUOR_DATA, SEQUOR_LISTEN,
# SEQUOR_TLS_CERT, ... Commented-out values are examples or defaults.

data = \"broker-{id}\"        # log, vote and identity: never copy it once the broker has run
listen = \"{listen}\"   # UDP and TCP; the advertised address is {address}; `sequor member move` changes that

# tick_ms = 10              # resolution of the broker's timers
# heartbeat_ms = 30         # interval between the leader's heartbeats
# election_ms = 150         # minimum election timeout; the maximum is twice that
# commit_delay_ms = 3       # longest wait for more writes while many clients write; 0 turns it off
# segment_bytes = 67108864  # size of one log segment; three exist from the start
# mtu = 6500                # largest UDP payload that path MTU discovery may probe, in bytes
# congestion_control = \"cubic\"  # \"bbr\" is faster on long paths with random loss
# connections_max = 1000    # maximum number of connected clients; administrators get 8 more
# checkpoint_entries = 100000   # entries between checkpoints: the most that a restart replays
# checkpoint_bytes_max = 536870912 # size of a checkpoint at which the broker rejects writes
# window_hours = 25         # age up to which log entries stay in place; it deletes no record
# window_bytes = 107374182400 # size limit of those entries; by default a quarter of the volume
# http = \"127.0.0.1:7480\"   # TCP: /metrics, /livez and /readyz for monitoring; unauthenticated
# scrub_minutes = 1440          # interval between checks of all data on disk for corruption

[tls]                       # certificates and keys, as PEM
ca_peers = \"ca-peers.pem\"
ca_clients = \"ca-clients.pem\"
cert = \"broker-{id}.pem\"
key = \"broker-{id}.key\"
"
    )
}

/// Returns the contents of `context.toml` for the named client.
pub(super) fn context_toml(cluster: ClusterId, brokers: &[(BrokerId, Address)], client: &str) -> String {
    let mut text = format!(
        "# How a client reaches this cluster. Paths are relative to this file.\n\ncluster = \"{cluster}\"\n"
    );
    for (id, address) in brokers {
        text += &format!("\n[[brokers]]\nid = {id}\naddress = \"{address}\"\n");
    }
    text + &format!("\n[tls]\nca = \"ca-peers.pem\"\ncert = \"{client}.pem\"\nkey = \"{client}.key\"\n")
}
