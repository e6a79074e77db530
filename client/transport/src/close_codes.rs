//! The QUIC application close codes of a connection.
//!
//! The code tells the peer what it may do next, and the reason string is for humans. The codes are part of the
//! protocol, and never change their meaning.

use quinn::{Connection, VarInt};

/// An application close code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum CloseCode {
    /// A normal close without an error.
    Done = 0,
    /// The broker is shutting down. Connect to another broker.
    Stopping = 1,
    /// The certificate does not allow the role (client or peer) that the connection requested.
    WrongRole = 2,
    /// The hello has another cluster id, another timeline, or no common protocol version.
    Hello = 3,
    /// A protocol violation: malformed data, or messages in an invalid order.
    Protocol = 4,
    /// The broker has too many connections. Retry later.
    Busy = 5,
    /// The peer sent or read nothing for too long.
    TooSlow = 6,
    /// A newer connection from the same peer replaced this one.
    Replaced = 7,
    /// A peer reconnected with a different data directory (incarnation) than this broker knows.
    OtherIncarnation = 8,
    /// The peer was removed from the cluster, and must stop.
    Removed = 9,
    /// The peer is not the process that responds at the registered address of its member.
    Unverified = 10,
}

impl CloseCode {
    /// Returns the numeric code.
    #[must_use]
    pub fn code(self) -> VarInt {
        VarInt::from_u32(self as u32)
    }

    /// Closes a connection with this code. Unacknowledged data may be lost.
    pub fn close(self, connection: &Connection, reason: &str) {
        connection.close(self.code(), reason.as_bytes());
    }
}
