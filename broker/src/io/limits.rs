//! All timeouts, intervals and buffer limits of the I/O layer.
//!
//! A wait that has no timeout in this module ends when its connection closes, at the latest after QUIC's idle timeout.
//! The limits for a single message are in [`sequor_protocol::limits`].

use std::time::Duration;

/// Timeout from the first packet of a connection to the end of the handshake.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for resolving a peer's name, and for the peer's first response to a connection attempt. It is short, because
/// QUIC backs off exponentially between retransmissions, and a new attempt resets the backoff.
pub(super) const PEER_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an outgoing connection attempt may still take after the peer has connected to this broker. An attempt that
/// takes longer is assumed to have started before the peer was up.
pub(super) const PEER_RESPONSE_GRACE: Duration = Duration::from_millis(100);
/// Number of measured round trips that are added to the two durations above. A connection takes two, or four with a
/// QUIC Retry and a long certificate chain.
pub(super) const PEER_CONNECT_ROUND_TRIPS: u32 = 4;
/// How long an incoming peer connection waits for a response at the peer's registered address, plus those round trips.
/// It covers an attempt from a new source port.
pub(super) const PEER_VERIFICATION_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a duplicate process is reported after its last rejection.
pub(super) const DUPLICATE_REPORT_WINDOW: Duration = Duration::from_secs(10);
/// How long a rejected process is remembered. One that is repairing itself waits for each of its peers in turn.
pub(super) const REJECTED_PROCESS_RETENTION: Duration = Duration::from_secs(60);
/// Maximum number of rejected processes that a broker remembers for each peer.
pub(super) const REJECTED_PROCESSES_MAX: usize = 8;
/// How long a ready broker waits for the leader to register the addresses that an operator has set offline.
pub(super) const ADDRESS_REGISTRATION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a broker has no leader before it logs which peers it cannot reach, and what to do.
pub(super) const NO_LEADER_ADVICE_DELAY: Duration = Duration::from_secs(3);
/// Interval at which the round-trip time of each peer connection is reported to the core.
pub(super) const ROUND_TRIP_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Backoff after the first failed attempt to connect to a peer. It doubles after each further failure.
pub(super) const RECONNECT_BACKOFF_MIN: Duration = Duration::from_millis(20);
/// Maximum backoff between two attempts to connect to a peer.
pub(super) const RECONNECT_BACKOFF_MAX: Duration = Duration::from_millis(500);
/// Timeout for writing responses to a client's stream. A client that does not read them loses the stream.
pub(super) const RESPONSE_WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the core's first response to a subscription, and for its remaining responses to a client that has
/// finished sending requests.
pub(super) const LAST_RESPONSES_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for sending a client the rejection of its handshake.
pub(super) const REJECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time to wait for a leadership transfer at shutdown, in election timeouts.
pub(super) const TRANSFER_ELECTION_TIMEOUTS: u32 = 4;
/// Timeout for notifying the remote end of each connection at shutdown.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval between progress messages while a broker reads its log at startup.
pub(super) const RECOVERY_LOG_INTERVAL: Duration = Duration::from_secs(3);
/// Minimum duration of a disk stall that is logged.
pub(super) const STALL_LOG_THRESHOLD: Duration = Duration::from_secs(1);
/// Minimum interval between warnings about slow event-loop iterations.
pub(super) const SLOW_ITERATION_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for the writes in flight to complete at shutdown.
pub(super) const LAST_SYNC_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a thread to finish its current task at exit. The thread is polled every `THREAD_JOIN_POLL_INTERVAL`.
pub(super) const THREAD_JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which a write is repeated while a copy-on-write file system is full.
pub(super) const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_millis(250);
pub(super) const THREAD_JOIN_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Number of extra connections reserved for administrators, so that they can diagnose a broker at its connection limit.
pub(super) const ADMIN_RESERVED_CONNECTIONS: usize = 8;

/// Interval at which the certificate files are polled. A change takes effect if the next poll finds the same contents.
pub(super) const CREDENTIALS_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Interval at which the driver publishes the broker's status to the monitor.
pub(super) const MONITOR_UPDATE_INTERVAL: Duration = Duration::from_millis(100);
/// Interval at which the memory usage is checked.
pub(super) const MEMORY_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which free disk space is checked. Appends must not use up the headroom of a small volume in between.
pub(super) const DISK_SPACE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum apply lag of a ready broker: it must have applied the entries that were committed this long ago.
pub(super) const APPLY_LAG_MAX: Duration = Duration::from_secs(1);
/// A broker whose event loop has published no status for this long counts as stuck.
pub(super) const LIVENESS_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for one HTTP monitoring request, including its response.
pub(super) const HTTP_TIMEOUT: Duration = Duration::from_secs(5);
/// Backoff after accepting a TCP connection failed.
pub(super) const TCP_ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// Maximum number of HTTP connections. Further connections wait.
pub(super) const HTTP_CONNECTIONS_MAX: usize = 16;
/// Maximum size of an HTTP request's head, in bytes.
pub(super) const HTTP_REQUEST_BYTES_MAX: usize = 8 << 10;
/// Timeout for a peer to return entries that are corrupt on this broker. The peer reads a whole segment to do so.
pub(super) const REPAIR_RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for the leader to respond to a broker that needs a snapshot. After it, that broker looks for another leader.
pub(super) const LEADER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Backoff before a repair retries the peers that were unreachable.
pub(super) const REPAIR_BACKOFF: Duration = Duration::from_millis(500);
/// How long startup retries while another process holds the data directory or a socket, or while the certificate files
/// are being replaced. A killed process needs this time to release its memory.
pub(super) const STARTUP_RETRY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to retry opening the data directory after a repair. Attempts are `REOPEN_BACKOFF` apart.
pub(super) const REOPEN_TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const REOPEN_BACKOFF: Duration = Duration::from_millis(20);
/// Maximum pause between two chunks of a scrub. Shutdown waits for this pause.
pub(super) const SCRUB_PAUSE_MAX: Duration = Duration::from_millis(500);
/// After its first finding, a scrub continues at full speed for this long, so that one repair covers more segments.
pub(super) const SCRUB_REPORT_DELAY: Duration = Duration::from_secs(1);
/// Rate limit of a scrub, in bytes per second. It is exceeded only if the scrub could not finish in time otherwise.
pub(super) const SCRUB_BYTES_PER_SECOND: u64 = 16 << 20;
/// Interval at which a broker logs that its repair is still waiting for peers.
pub(super) const REPAIR_LOG_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum size of a checkpoint that a broker accepts for a repair, in bytes. It equals the maximum size of a
/// checkpoint file.
pub(super) const REPAIR_STATE_BYTES_MAX: usize = sequor_wal::sections_file::FILE_BYTES_MAX;
/// Approximate amount of log in one response to a repair request, in bytes. A response fits into the window of its
/// stream, so that a slow link does not delay the next request.
pub(super) const REPAIR_RESPONSE_BYTES: usize = 12 << 20;
/// Interval at which the receiver of a snapshot reports its progress to its peers.
pub(super) const SNAPSHOT_REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// Interval at which the receiver of a snapshot logs its progress.
pub(super) const SNAPSHOT_LOG_INTERVAL: Duration = Duration::from_secs(3);
/// How long the receiver of a snapshot waits for its source, before it starts over with another broker's snapshot.
pub(super) const SNAPSHOT_RESUME_TIMEOUT: Duration = Duration::from_secs(15);
/// Backoff after a snapshot did not fit on the disk.
pub(super) const SNAPSHOT_DISK_FULL_BACKOFF: Duration = Duration::from_secs(30);

/// Maximum number of handshakes in progress. Further connections are rejected.
pub(super) const HANDSHAKES_MAX: usize = 256;
/// Maximum number of handshakes in progress while the cluster has no leader. Peers are admitted regardless.
pub(super) const HANDSHAKES_WITHOUT_LEADER: usize = 16;
/// Number of handshakes in progress above which a new connection must validate its address with a QUIC Retry.
pub(super) const HANDSHAKES_BEFORE_RETRY: usize = 32;
/// Maximum number of incoming connections that wait to be accepted.
pub(super) const INCOMING_MAX: usize = 1024;
/// Maximum number of bytes buffered for all incoming connections that wait to be accepted.
pub(super) const INCOMING_BYTES_MAX: u64 = 4 << 20;

/// Backoff between two attempts to bind the relay's TCP port.
pub(super) const TCP_BIND_BACKOFF: Duration = Duration::from_secs(1);
/// The time after which the relay closes a tunnel in which one direction is silent or blocked. It exceeds QUIC's idle
/// timeout, so the relayed connection has already ended.
pub(super) const TUNNEL_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The relay has at most one tunnel, and one TCP handshake, for every so many descriptors of the open file limit. A
/// tunnel needs up to two descriptors, so most of the limit remains for the log.
pub(super) const RELAY_FILE_LIMIT_DIVISOR: u64 = 8;

/// Maximum bytes of requests in flight on one client stream. At the limit, the broker stops reading the stream.
pub(super) const STREAM_IN_FLIGHT_BYTES_MAX: usize = 32 << 20;
/// Maximum bytes of unwritten responses on one client stream. At the limit, the broker serves no further reads for the
/// stream.
pub(super) const STREAM_RESPONSES_BYTES_MAX: usize = 1 << 20;
/// Maximum number of requests in flight on one client stream.
pub(super) const STREAM_IN_FLIGHT_REQUESTS_MAX: usize = 16_384;
/// Maximum number of requests in flight on one control stream.
pub(super) const CONTROL_IN_FLIGHT_REQUESTS_MAX: usize = 256;
/// Maximum bytes of requests in flight over all clients. At the limit, the broker stops reading all request streams.
/// This limit is below the core's own, so that an overloaded broker applies backpressure. The core's limit, which
/// rejects with `Busy`, is reached only if many streams start a large request at the same moment.
pub(super) const TOTAL_IN_FLIGHT_BYTES_MAX: usize = 48 << 20;
/// Bytes by which *light* streams may exceed that limit, so that small requests do not wait behind a few bulk imports.
pub(super) const LIGHT_STREAM_RESERVE_BYTES: usize = 8 << 20;
/// A stream is light if its requests in flight, and another one like its last, have fewer bytes than this.
pub(super) const LIGHT_STREAM_BYTES_MAX: usize = 64 << 10;
/// Bytes added to the size of each request, to account for its entries in queues and tables.
pub(super) const REQUEST_OVERHEAD_BYTES: usize = 256;
/// Approximate amount of log in one frame of a subscription, in bytes.
pub(super) const DELIVERY_BYTES: usize = 256 << 10;
/// Maximum bytes delivered to log readers and watchers before the driver polls for new events.
pub(super) const DELIVERY_BYTES_PER_ITERATION_MAX: usize = 2 << 20;
/// Minimum time slice for serving readers and watchers, even on an otherwise idle broker. A single write needs the
/// broker's thread three times, and may wait for one slice each time.
pub(super) const DELIVERY_SLICE: Duration = Duration::from_micros(60);
/// Maximum time spent on responses, and on deliveries to readers and watchers, before the driver polls for new events.
pub(super) const SERVING_TIME_PER_ITERATION_MAX: Duration = Duration::from_millis(2);

/// Maximum bytes of queued messages for each of the two streams to a peer. Further messages are dropped, and Raft
/// resends them.
pub(super) const PEER_QUEUE_BYTES_MAX: usize = 64 << 20;
/// Maximum number of QUIC streams of one client: one per subscription, plus a quarter. The extra quarter covers the
/// control and request streams, and closed streams, because quinn returns their credit only in steps of an eighth of
/// the limit.
pub(super) const CLIENT_STREAMS_MAX: u32 = sequor_protocol::limits::SUBSCRIPTIONS_MAX as u32 / 4 * 5;
/// Maximum number of unidirectional QUIC streams that a peer may have open. It needs two: the urgent stream and the
/// bulk stream.
pub(super) const PEER_STREAMS_MAX: u32 = 4;
/// Maximum unread bytes from a peer, over all its streams.
pub(super) const PEER_RECEIVE_WINDOW_BYTES: u32 = 64 << 20;
