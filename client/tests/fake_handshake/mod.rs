//! The handshake response of the simulated brokers in these tests.

use sequor_client::protocol::{BrokerId, ClusterId, Incarnation, Member, ServerHello, Timeline, VERSION};

pub(crate) const CLUSTER: ClusterId = ClusterId([7; 16]);
pub(crate) const TIMELINE: Timeline = Timeline([1; 16]);

/// Returns a broker's response to a client hello.
pub(crate) fn hello(broker: BrokerId, leader: Option<BrokerId>, members: Vec<Member>) -> ServerHello {
    ServerHello {
        version: VERSION,
        cluster: CLUSTER,
        timeline: TIMELINE,
        broker,
        incarnation: Incarnation([broker.0 as u8; 16]),
        level: 1,
        batch_bytes_max: 1 << 20,
        in_flight_batches_max: 4096,
        leader,
        log_time_ms: 0,
        members,
    }
}
