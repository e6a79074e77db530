//! The sans-io core of the client. It has no sockets, tasks or clock, and all randomness comes from its seed.
//!
//! A driver feeds in events and performs the resulting I/O. The library's driver uses tokio and quinn. The simulator
//! uses virtual time and a network that drops, delays and reorders messages. Both run the same core.
//!
//! ```text
//!   commands         open_producer, open_session, append, transact, subscribe, call
//!   handle_*         connected, disconnected, response, stream_closed, timeout    ─►  ClientCore
//!   poll_transmit    Connect, Disconnect, Request, Subscribe, Unsubscribe         ◄─
//!   poll_event       Opened, WriteFinished, CallSucceeded, Records, …             ◄─
//! ```
//!
//! | file | contents |
//! |---|---|
//! | `client_core.rs` | the entry point, which combines the other parts and assigns request ids |
//! | `request_dispatch.rs` | selects the requests to send |
//! | `ready_queues.rs` | the ready queues and timers of calls, producers and subscriptions |
//! | `in_flight_requests.rs` | the attempts in flight, and the limits on their number |
//! | `fencing_tokens.rs` | selects the fencing tokens for a request |
//! | `response_handling.rs` | handles responses |
//! | `actions_and_events.rs` | the outputs: I/O actions and events |
//! | `routing/` | leader discovery, failover and reconnection |
//! | `leader_probe.rs` | distinguishes a slow leader from a dead one |
//! | `request_retry.rs`, `pending_call.rs` | requests that are retried until they get a response |
//! | `request_attempts.rs` | the attempts of one request and their outcomes |
//! | `open_producer.rs` | opens a producer |
//! | `producer.rs` | sequence numbers, and the window of batches in flight |
//! | `batch_sizer.rs` | adapts the size of a producer's batches to its throughput |
//! | `send_window.rs` | limits how many writes a producer has in flight |
//! | `keep_alive.rs` | sends keep-alives for sessions |
//! | `in_flight_batch.rs` | a batch in flight, and how it is split |
//! | `abort_sequence_numbers.rs` | aborts sequence numbers, so that a failure is definite |
//! | `subscription.rs` | the position of a subscription, without gaps or duplicates |
//! | `subscription_dispatch.rs` | opens the streams of subscriptions, on a follower if possible |
//! | `transaction.rs` | the transaction builder |
//! | `watch_cursor.rs` | the position of a watch |
//! | `time.rs` | the monotonic time type |
//!
//! Every call ends by its deadline with one of three outcomes: done, definitely not done (with a reason), or unknown.

mod abort_sequence_numbers;
mod actions_and_events;
mod batch_sizer;
mod client_core;
mod fencing_tokens;
mod in_flight_batch;
mod in_flight_requests;
mod keep_alive;
mod leader_probe;
mod open_producer;
mod pending_call;
mod producer;
mod ready_queues;
mod request_attempts;
mod request_dispatch;
mod request_retry;
mod response_handling;
mod routing;
mod send_window;
mod subscription;
mod subscription_dispatch;
mod time;
mod transaction;
mod watch_cursor;

pub use actions_and_events::{
    BatchOutcome, CallId, ClientCoreEvent, DeliveredBatch, EnqueueError, IoAction, LocalProducerId,
    LocalSubscriptionId, NotAppliedError, OpenProducerFailure, ProducerOptions, SequenceMode,
    SubscriptionFailure,
};
pub use batch_sizer::INITIAL_BATCH_BYTES;
pub use client_core::{ClientCore, Config};
pub use in_flight_requests::{CALLS_IN_FLIGHT_MAX, WRITES_IN_FLIGHT_MAX};
pub use pending_call::TargetBroker;
pub use routing::CONNECT_TIMEOUT_ROUND_TRIPS;
pub use send_window::SendWindow;
pub use time::MonotonicInstant;
pub use transaction::Transaction;
