//! Serves one client connection: first the handshake, then its streams.
//!
//! ```text
//! first stream   control        hello, then small and urgent requests
//! any other      requests       appends and reads                        lower priority
//!                subscription   one reader of the log                    lowest
//! ```
//!
//! The broker reads only the control stream until both sides have exchanged their handshake messages (*hellos*).

use std::rc::Rc;

use quinn::{Connection, ConnectionError, RecvStream, SendStream};
use sequor_protocol::{
    ClientHello, ClusterId, ProtocolFeature, Rejection, RequestId, ServerHello, StreamKind, VERSION,
    VERSION_MIN, frame::encode_server_hello,
};
use sequor_transport::{close_codes::CloseCode, quic::CLIENT_STREAMS};
use thiserror::Error;
use tokio::time::timeout;

use super::{
    frame_reader::{FrameReader, StreamError, send_rejection},
    request_stream, subscription,
};
use crate::{
    core::ClientId,
    io::{
        error_chain::format_error_chain,
        limits::{CLIENT_STREAMS_MAX, HANDSHAKE_TIMEOUT},
        shared_broker_state::{Broker, ConnectedClient},
        tls::certificate_chain_of,
    },
};

/// An error in the handshake with a client.
#[derive(Debug, Error)]
enum HandshakeError {
    /// The connection was lost.
    #[error("the client disconnected during the handshake")]
    Connection(#[from] ConnectionError),
    /// The client's handshake message cannot be read.
    #[error("the client's hello cannot be read")]
    Stream(#[from] StreamError),
    /// The first stream was not a control stream.
    #[error("the client opened a stream of kind {0} before the control stream")]
    NotControl(u8),
    /// The client expects a different cluster.
    #[error(
        "the client expects cluster {expected}, but this broker belongs to cluster {own}: use the context file of \
         this cluster"
    )]
    OtherCluster {
        /// The cluster that the client expects.
        expected: ClusterId,
        /// The cluster of this broker.
        own: ClusterId,
    },
    /// The client and this broker have no protocol version in common. The client was notified.
    #[error(
        "the client supports protocol versions {min} to {max}, but this broker supports {VERSION_MIN} to {VERSION}: \
         upgrade the older side"
    )]
    Version {
        /// The oldest version that the client supports.
        min: u16,
        /// The newest version that the client supports.
        max: u16,
    },
    /// The client's handshake message was rejected, and the client was notified.
    #[error("the client's hello was rejected: {0}")]
    Rejected(Rejection),
    /// The broker's handshake message could not be written.
    #[error("the client disconnected during the handshake")]
    Write(#[from] quinn::WriteError),
    /// The handshake timed out.
    #[error("the client did not complete the handshake within {} seconds", HANDSHAKE_TIMEOUT.as_secs())]
    Timeout,
}

/// Serves a client until it disconnects.
pub(in crate::io) async fn serve(broker: &Rc<Broker>, connection: Connection) {
    let handshake_result = timeout(HANDSHAKE_TIMEOUT, handshake(broker, &connection)).await;
    let (connected, frames, send) = match handshake_result.unwrap_or(Err(HandshakeError::Timeout)) {
        Ok(control) => control,
        Err(error) => return close_with_error(&connection, &error),
    };
    let client = connected.id;
    let control = Rc::clone(broker);
    broker.spawn(async move {
        let _ended = request_stream::serve(&control, client, StreamKind::Control, frames, send).await;
    });

    // Each open stream holds a clone of `open`, so its reference count tracks the number of streams.
    let open = Rc::new(());
    let mut allowed = CLIENT_STREAMS;
    while let Ok((send, recv)) = connection.accept_bi().await {
        let stream_guard = Rc::clone(&open);
        if Rc::strong_count(&open) > allowed as usize / 2 && allowed < CLIENT_STREAMS_MAX {
            allowed = (2 * allowed).min(CLIENT_STREAMS_MAX);
            connection.set_max_concurrent_bi_streams(allowed.into());
        }

        let task_broker = Rc::clone(broker);
        let connection = connection.clone();
        broker.spawn(async move {
            let _held = stream_guard;
            if let Err(error) = serve_stream(&task_broker, &connection, client, recv, send).await {
                tracing::debug!(client = %connection.remote_address(), error = format_error_chain(&error),
                    "a client's stream ended early");
            }
        });
    }

    drop(connected);
    tracing::debug!(client = %connection.remote_address(), "client disconnected");
}

async fn handshake(
    broker: &Rc<Broker>,
    connection: &Connection,
) -> Result<(ConnectedClient, FrameReader, SendStream), HandshakeError> {
    let (mut send, recv) = connection.accept_bi().await?;
    set_priority(&send, StreamKind::Control);
    let mut frames = FrameReader::new(recv);
    let kind = frames.read_stream_kind().await?;
    if kind != StreamKind::Control as u8 {
        return Err(HandshakeError::NotControl(kind));
    }

    // The caller applies the timeout to the whole handshake.
    let frame = frames.next().await?.ok_or(StreamError::Truncated)?;
    let ours = broker.server_hello();
    let hello = match frame.into_client_hello() {
        Ok(hello) if hello.cluster != ours.cluster => {
            return Err(HandshakeError::OtherCluster { expected: hello.cluster, own: ours.cluster });
        }
        Ok(hello) if hello.version_min.max(VERSION_MIN) > hello.version_max.min(VERSION) => {
            let rejection = Rejection::Unsupported { what: ProtocolFeature::Version(hello.version_max) };
            send_rejection(&mut send, RequestId::NONE, rejection).await;
            return Err(HandshakeError::Version { min: hello.version_min, max: hello.version_max });
        }
        Ok(hello) => {
            let connected = check_timeline(&hello, broker).and_then(|()| {
                broker.register_client(&certificate_chain_of(connection), hello.impersonates.as_deref())
            });
            connected.map(|connected| (hello, connected))
        }
        Err(rejection) => Err(rejection),
    };

    let rejected = match hello {
        Ok((hello, connected)) => {
            let version = hello.version_max.min(VERSION);
            let frame =
                encode_server_hello(&ServerHello { version, ..ours }).map_err(HandshakeError::Rejected)?;
            let mut chunks: Vec<_> = frame.into_chunks().collect();
            send.write_all_chunks(&mut chunks).await?;
            let software: String = hello.software.escape_debug().collect();
            tracing::debug!(client = %connection.remote_address(), software, "client connected");
            return Ok((connected, frames, send));
        }
        Err(rejected) => rejected,
    };
    send_rejection(&mut send, RequestId::NONE, rejected.clone()).await;
    Err(HandshakeError::Rejected(rejected))
}

fn check_timeline(hello: &ClientHello, broker: &Broker) -> Result<(), Rejection> {
    let found = broker.server_hello().timeline;
    match hello.timeline {
        Some(expected) if expected != found => Err(Rejection::TimelineMismatch { expected, found }),
        _ => Ok(()),
    }
}

/// Closes a connection whose handshake failed, and sends the reason to the client.
fn close_with_error(connection: &Connection, error: &HandshakeError) {
    let close = match error {
        HandshakeError::Connection(_) | HandshakeError::Write(_) => CloseCode::Done,
        HandshakeError::Stream(error) => error.close_code(),
        HandshakeError::NotControl(_) => CloseCode::Protocol,
        HandshakeError::Rejected(Rejection::QuotaExceeded { .. }) => CloseCode::Busy,
        HandshakeError::OtherCluster { .. }
        | HandshakeError::Version { .. }
        | HandshakeError::Rejected(_) => CloseCode::Hello,
        HandshakeError::Timeout => CloseCode::TooSlow,
    };

    tracing::info!(client = %connection.remote_address(), error = format_error_chain(error),
        "rejected a client connection");
    close.close(connection, &format_error_chain(error));
}

async fn serve_stream(
    broker: &Rc<Broker>,
    connection: &Connection,
    client: ClientId,
    recv: RecvStream,
    mut send: SendStream,
) -> Result<(), StreamError> {
    let mut frames = FrameReader::new(recv);
    let kind = timeout(HANDSHAKE_TIMEOUT, frames.read_stream_kind()).await;
    match kind.map_err(|_| StreamError::ReadTimeout(HANDSHAKE_TIMEOUT))?? {
        kind if kind == StreamKind::Requests as u8 => {
            set_priority(&send, StreamKind::Requests);
            request_stream::serve(broker, client, StreamKind::Requests, frames, send).await
        }
        kind if kind == StreamKind::Subscription as u8 => {
            set_priority(&send, StreamKind::Subscription);
            subscription::serve(broker, connection, client, frames, send).await
        }
        kind => {
            let rejection = Rejection::Unsupported { what: ProtocolFeature::Stream(kind) };
            send_rejection(&mut send, RequestId::NONE, rejection).await;
            Ok(())
        }
    }
}

fn set_priority(send: &SendStream, kind: StreamKind) {
    let priority = match kind {
        StreamKind::Control => 2,
        StreamKind::Requests => 1,
        StreamKind::Subscription => 0,
    };
    // Setting the priority fails only if the stream is already closed, which is harmless.
    let _over = send.set_priority(priority);
}
