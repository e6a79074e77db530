//! The text of a broker's configuration file and of a client's context file. People can read and change both.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use sequor_transport::address::Address;
use sequor_protocol::{BrokerId, ClusterId};

/// The name of the file that tells a client how to reach the cluster.
pub(super) const CONTEXT: &str = "context.toml";

/// The name of the first client.
pub(super) const CLIENT: &str = "client";

/// The address on which a broker listens if others reach it at `address`. A host name often resolves to a
/// loopback address on its own machine. So for any name but
/// `localhost`, the broker listens on all addresses of its machine.
pub(crate) fn listens_on(address: &Address) -> SocketAddr {
    match address {
        Address::Ip(address) => *address,
        Address::Name(name, port) if name == "localhost" => (Ipv4Addr::LOCALHOST, *port).into(),
        Address::Name(_, port) => (Ipv6Addr::UNSPECIFIED, *port).into(),
    }
}

/// The text of `broker-N.toml`.
pub(super) fn broker(id: BrokerId, address: &Address) -> String {
    let listen = listens_on(address);
    format!(
        "\
# Broker {id}. Paths are relative to this file. Each key can be given in the environment too: SEQUOR_DATA, SEQUOR_LISTEN,
# SEQUOR_TLS_CERT, ... What is commented out is an example or the default.

data = \"broker-{id}\"        # its log, vote and identity: once it has run, never copy it
listen = \"{listen}\"   # UDP; the cluster knows this broker as {address}; `sequor member move` changes that

# tick_ms = 10              # step of the broker's timers
# heartbeat_ms = 30         # pause between two heartbeats of a leader
# election_ms = 150         # shortest silence that starts an election; the longest is twice that
# segment_bytes = 67108864  # size of one file of the log; three of them exist from the start
# mtu = 6500                # largest UDP payload that path discovery may try, in bytes
# connections_max = 1000    # clients connected at once; 8 more can be administrators
# checkpoint_entries = 100000   # a start applies at most so many entries of the log
# keep_bytes = 107374182400 # trim the oldest records once the log is larger; by default all are kept
# keep_hours = 720          # trim records that are older; by default all are kept
# http = \"127.0.0.1:7480\"   # TCP: /metrics, /livez and /readyz for monitors; open to whoever reaches it
# scrub_minutes = 1440          # time between two checks of everything on the disk for damage

[tls]                       # certificates and keys, as PEM
ca_peers = \"ca-peers.pem\"
ca_clients = \"ca-clients.pem\"
cert = \"broker-{id}.pem\"
key = \"broker-{id}.key\"
"
    )
}

/// The text of `context.toml` for the client with this certificate.
pub(super) fn context(cluster: ClusterId, brokers: &[(BrokerId, Address)], client: &str) -> String {
    let mut text = format!(
        "# How a client reaches this cluster. Paths are relative to this file.\n\ncluster = \"{cluster}\"\n"
    );
    for (id, address) in brokers {
        text += &format!("\n[[brokers]]\nid = {id}\naddress = \"{address}\"\n");
    }
    text + &format!("\n[tls]\nca = \"ca-peers.pem\"\ncert = \"{client}.pem\"\nkey = \"{client}.key\"\n")
}
