//! All limits of the driver layer: how long it waits, and how much it holds.
//!
//! A wait without a limit here ends with its connection, which QUIC's idle timeout ends. The limits for a
//! single message are in [`sequor_protocol::limits`].

use std::time::Duration;

/// Time from the first packet of a connection to the end of its hello.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for one attempt to reach a peer. It is short, because QUIC doubles its pauses between packets, and a
/// new attempt starts with short pauses.
pub(super) const PEER_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// A peer that has just connected to us answers our attempt within this time. If it does not, our attempt
/// began before the peer was up.
pub(super) const PEER_ANSWERS_WITHIN: Duration = Duration::from_millis(100);
/// Pause after the first failed attempt to reach a peer; doubled after each further one.
pub(super) const RECONNECT_PAUSE_MIN: Duration = Duration::from_millis(20);
/// Longest pause between two attempts to reach a peer.
pub(super) const RECONNECT_PAUSE_MAX: Duration = Duration::from_millis(500);
/// Time for finished answers to get into a client's stream. A client that does not read them loses the
/// stream.
pub(super) const ANSWER_WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for the core's last answers where nothing else limits the wait: to a subscription, and to a client
/// that sends no more requests.
pub(super) const LAST_ANSWERS_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for the refusal of a hello to reach the sender.
pub(super) const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);
/// At a stop, most time to wait for another broker to lead. Count of election timeouts.
pub(super) const ELECTIONS_PER_HAND_OVER: u32 = 4;
/// At a stop, time to tell the other side of each connection.
pub(super) const FAREWELL_TIMEOUT: Duration = Duration::from_millis(500);
/// While a broker reads its log at the start, time between two progress lines in the log output.
pub(super) const READING_TOLD_EVERY: Duration = Duration::from_secs(3);
/// The broker logs a hanging disk only after this time.
pub(super) const STALL_TOLD_AFTER: Duration = Duration::from_secs(1);
/// After a line of the log about a pass that took long, the next one comes after this time.
pub(super) const LONG_PASS_TOLD_EVERY: Duration = Duration::from_secs(10);
/// At a stop, time for the disk to finish the writes in progress.
pub(super) const LAST_SYNC_TIMEOUT: Duration = Duration::from_secs(10);
/// At the very end, time for a thread to finish its current order, and the pause between two checks of it.
pub(super) const LAST_ORDER_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const LAST_ORDER_POLL: Duration = Duration::from_millis(1);
/// Connections for administrators when all others are taken: they have to get in to see who takes them. Count.
pub(super) const ADMINISTRATORS_MORE: usize = 8;

/// How often the files of the certificates are looked at. A change counts if it is the same at the next look.
pub(super) const CREDENTIALS_LOOKED_EVERY: Duration = Duration::from_secs(2);

/// How often the driver tells the monitor how the broker is.
pub(super) const MONITORED_EVERY: Duration = Duration::from_millis(100);
/// How often the room on the disk is looked at.
pub(super) const ROOM_LOOKED_EVERY: Duration = Duration::from_secs(10);
/// A ready broker has applied what was committed this long ago.
pub(super) const APPLIED_WITHIN: Duration = Duration::from_secs(1);
/// A broker whose own thread has said nothing for this long is stuck.
pub(super) const LOOP_SEEN_WITHIN: Duration = Duration::from_secs(30);
/// Time for a monitor's whole request and its answer.
pub(super) const HTTP_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after a monitor's connection could not be accepted.
pub(super) const HTTP_ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Most connections of monitors. Further ones wait. Count.
pub(super) const HTTP_CONNECTIONS_MAX: usize = 16;
/// Longest head of a monitor's request. Bytes.
pub(super) const HTTP_REQUEST_BYTES_MAX: usize = 8 << 10;
/// Time for another broker to answer a question for entries that are damaged here. It reads a whole segment for that.
pub(super) const REPAIR_ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for a leader to answer a broker that is behind. Otherwise that broker looks for another leader.
pub(super) const LEADER_ANSWERS_WITHIN: Duration = Duration::from_secs(5);
/// Pause before brokers that could not be reached are asked again.
pub(super) const REPAIR_PAUSE: Duration = Duration::from_millis(500);
/// At a start, time for the data directory, the sockets and the certificates to be free of whoever has them just now. A
/// process that was killed needs it to give back its memory.
pub(super) const FREE_TIMEOUT: Duration = Duration::from_secs(5);
/// After a repair, time for the socket and the data directory to be free again, and the pause between two attempts.
pub(super) const REOPEN_TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const REOPEN_PAUSE: Duration = Duration::from_millis(20);
/// Longest pause between two pieces of a scrub. A stop of the broker waits for it.
pub(super) const SCRUB_PAUSE_MAX: Duration = Duration::from_millis(500);
/// A scrub reads at most so many bytes in a second, unless it could not end in time then.
pub(super) const SCRUB_BYTES_PER_SECOND: u64 = 16 << 20;
/// A broker that waits for others to repair itself says so again after this time.
pub(super) const REPAIR_TOLD_EVERY: Duration = Duration::from_secs(30);
/// Largest state that a broker takes to repair itself: the largest file of sections. Bytes.
pub(super) const REPAIR_STATE_BYTES_MAX: usize = sequor_wal::sections::FILE_BYTES_MAX;
/// Approximate amount of log in one answer to a broker that repairs its log. Bytes.
pub(super) const REPAIR_ANSWER_BYTES: usize = 16 << 20;

/// Most handshakes in progress. Further ones are refused. Count.
pub(super) const HANDSHAKES_MAX: usize = 256;
/// The same while the cluster has no leader. Brokers are let in all the same.
pub(super) const HANDSHAKES_WITHOUT_LEADER: usize = 16;
/// Above this number of handshakes in progress, a caller must first prove its address. Count.
pub(super) const HANDSHAKES_BEFORE_RETRY: usize = 32;
/// Most connections whose first packet waits for this process. Count.
pub(super) const INCOMING_MAX: usize = 1024;
/// Most bytes in all waiting first packets.
pub(super) const INCOMING_BYTES_MAX: u64 = 4 << 20;

/// Most bytes of unanswered requests on one client stream. At the limit, the broker stops reading the stream.
pub(super) const STREAM_IN_FLIGHT_BYTES_MAX: usize = 32 << 20;
/// Most bytes of answers on one client stream that wait to be written. At the limit, the broker answers no further
/// questions of the stream.
pub(super) const STREAM_ANSWERS_BYTES_MAX: usize = 1 << 20;
/// Most unanswered requests on one client stream. Count.
pub(super) const STREAM_IN_FLIGHT_REQUESTS_MAX: usize = 16_384;
/// Most unanswered requests on one control stream. Count.
pub(super) const CONTROL_IN_FLIGHT_REQUESTS_MAX: usize = 256;
/// Most bytes of unanswered requests of all clients. At the limit, the broker stops reading all request
/// streams. This limit is below the core's own, so that a full broker makes its clients wait. The core's
/// limit, which answers `Busy`, is reached only if many streams begin a large request at the same moment.
pub(super) const TOTAL_IN_FLIGHT_BYTES_MAX: usize = 48 << 20;
/// Added to the size of each request, for its place in queues and tables. Bytes.
pub(super) const REQUEST_OVERHEAD_BYTES: usize = 256;
/// Approximate amount of log in one frame of a subscription. Bytes.
pub(super) const DELIVERY_BYTES: usize = 256 << 10;
/// Most that readers of the log and watchers get before the driver looks for new events. Bytes.
pub(super) const DELIVERED_PER_PASS_BYTES_MAX: usize = 2 << 20;
/// Time for which readers and watchers may take the thread at once, however little else there is to do. A lone write
/// needs the thread three times, and may have to wait for a slice each time.
pub(super) const DELIVERY_SLICE: Duration = Duration::from_micros(60);
/// Most time for the answers to clients, and for what readers and watchers get, before the driver looks for new events.
pub(super) const SERVING_PER_PASS_MAX: Duration = Duration::from_millis(2);

/// Most bytes of waiting messages for a peer, per lane. Further messages are dropped, and Raft sends them
/// again.
pub(super) const PEER_QUEUE_BYTES_MAX: usize = 64 << 20;
/// Maximum number of QUIC streams of one client: one per subscription, plus a quarter. The extra quarter covers the
/// control and request streams, and closed streams: quinn returns their credit only once an eighth of the limit is due.
pub(super) const CLIENT_STREAMS_MAX: u32 = sequor_protocol::limits::SUBSCRIPTIONS_MAX as u32 / 4 * 5;
/// Most streams that a peer may have open: one for the hello and one per lane. Count.
pub(super) const PEER_STREAMS_MAX: u32 = 4;
/// Most unread bytes from a peer, over all its streams.
pub(super) const PEER_RECEIVE_WINDOW_BYTES: u32 = 64 << 20;
