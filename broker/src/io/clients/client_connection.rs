//! One connection of a client: first its hello, then its streams.
//!
//! ```text
//! first stream   control        hello, then what is small and urgent
//! any other      requests       appends and questions                    lower priority
//!                subscription   one reader of the log                    lowest
//! ```
//!
//! The broker reads no other stream before both sides have exchanged their hellos.

use std::rc::Rc;

use quinn::{Connection, ConnectionError, RecvStream, SendStream};
use sequor_transport::close::Close;
use sequor_transport::transport::CLIENT_STREAMS;
use sequor_protocol::{ClientHello, ClusterId, Feature, Refusal, RequestId, StreamKind, VERSION, frame::encode_server_hello};
use thiserror::Error;
use tokio::time::timeout;

use crate::io::{broker::{Broker, Guest}, causes::with_causes, limits::{CLIENT_STREAMS_MAX, HANDSHAKE_TIMEOUT}, tls::chain_of};
use super::{client_stream::{Frames, StreamError, refuse}, requests, subscription};
use crate::core::ClientId;

/// Why the greeting of a client failed.
#[derive(Debug, Error)]
enum GreetingError {
    /// The connection is gone.
    #[error("the client left during its hello")]
    Connection(#[from] ConnectionError),
    /// The client's hello cannot be read.
    #[error("the client's hello cannot be read")]
    Stream(#[from] StreamError),
    /// The first stream was not a control stream.
    #[error("the client began with a stream of kind {0} instead of the control stream")]
    NotControl(u8),
    /// The client wants another cluster.
    #[error(
        "the client means cluster {meant}, this broker belongs to {own}: use the context file of this cluster"
    )]
    OtherCluster {
        /// The cluster that the client wants.
        meant: ClusterId,
        /// The cluster of this broker.
        own: ClusterId,
    },
    /// The client and this broker have no version in common. The client was told so.
    #[error(
        "the client speaks versions {least} to {most} of the protocol, this broker {VERSION}: update whichever is older"
    )]
    Version {
        /// The oldest version that the client speaks.
        least: u16,
        /// The newest version that the client speaks.
        most: u16,
    },
    /// The client's hello was refused, and the client was told so.
    #[error("the client's hello was refused: {0}")]
    Refused(Refusal),
    /// The answer could not be written.
    #[error("the client left during its hello")]
    Write(#[from] quinn::WriteError),
    /// The client took too long.
    #[error("the client took more than {} seconds for its hello", HANDSHAKE_TIMEOUT.as_secs())]
    TooSlow,
}

/// Serves a client until it leaves.
pub(in crate::io) async fn serve(broker: &Rc<Broker>, connection: Connection) {
    let greeted = timeout(HANDSHAKE_TIMEOUT, greet(broker, &connection)).await;
    let (guest, frames, send) = match greeted.unwrap_or(Err(GreetingError::TooSlow)) {
        Ok(control) => control,
        Err(error) => return part(&connection, &error),
    };
    let client = guest.id;
    let control = Rc::clone(broker);
    broker.spawn(async move {
        let _ended = requests::serve(&control, client, StreamKind::Control, frames, send).await;
    });
    // Each open stream holds it.
    let (open, mut allowed) = (Rc::new(()), CLIENT_STREAMS);
    while let Ok((send, recv)) = connection.accept_bi().await {
        let held = Rc::clone(&open);
        if Rc::strong_count(&open) > allowed as usize / 2 && allowed < CLIENT_STREAMS_MAX {
            allowed = (2 * allowed).min(CLIENT_STREAMS_MAX);
            connection.set_max_concurrent_bi_streams(allowed.into());
        }
        let (broker_too, connection) = (Rc::clone(broker), connection.clone());
        broker.spawn(async move {
            let _held = held;
            if let Err(error) = serve_stream(&broker_too, &connection, client, recv, send).await {
                tracing::debug!(client = %connection.remote_address(), error = with_causes(&error),
                    "a client's stream ended early");
            }
        });
    }
    drop(guest);
    tracing::debug!(client = %connection.remote_address(), "client left");
}

async fn greet(
    broker: &Rc<Broker>,
    connection: &Connection,
) -> Result<(Guest, Frames, SendStream), GreetingError> {
    let (mut send, recv) = connection.accept_bi().await?;
    set_priority(&send, StreamKind::Control);
    let mut frames = Frames::new(recv);
    let kind = frames.kind().await?;
    if kind != StreamKind::Control as u8 {
        return Err(GreetingError::NotControl(kind));
    }
    // The caller of this function limits the time for all of this.
    let frame = frames.next().await?.ok_or(StreamError::Truncated)?;
    let ours = broker.hello();
    let hello = match frame.client_hello() {
        Ok(hello) if hello.cluster != ours.cluster => {
            return Err(GreetingError::OtherCluster { meant: hello.cluster, own: ours.cluster });
        }
        Ok(hello) if !speaks(&hello, VERSION) => {
            let refusal = Refusal::Unsupported { what: Feature::Version(hello.version_max) };
            refuse(&mut send, RequestId::NONE, refusal).await;
            return Err(GreetingError::Version { least: hello.version_min, most: hello.version_max });
        }
        Ok(hello) => {
            let guest = check_lineage(&hello, broker)
                .and_then(|()| broker.meet(&chain_of(connection), hello.impersonates.as_deref()));
            guest.map(|guest| (hello, guest))
        }
        Err(refusal) => Err(refusal),
    };
    let refused = match hello {
        Ok((hello, guest)) => {
            let frame = encode_server_hello(&ours).map_err(GreetingError::Refused)?;
            let mut chunks: Vec<_> = frame.into_chunks().collect();
            send.write_all_chunks(&mut chunks).await?;
            let software: String = hello.software.escape_debug().collect();
            tracing::debug!(client = %connection.remote_address(), software, "client connected");
            return Ok((guest, frames, send));
        }
        Err(refused) => refused,
    };
    refuse(&mut send, RequestId::NONE, refused.clone()).await;
    Err(GreetingError::Refused(refused))
}

fn speaks(hello: &ClientHello, version: u16) -> bool {
    (hello.version_min..=hello.version_max).contains(&version)
}

fn check_lineage(hello: &ClientHello, broker: &Broker) -> Result<(), Refusal> {
    let found = broker.hello().lineage;
    match hello.lineage {
        Some(expected) if expected != found => Err(Refusal::OtherLineage { expected, found }),
        _ => Ok(()),
    }
}

/// Closes a connection whose greeting failed, and tells the client why.
fn part(connection: &Connection, error: &GreetingError) {
    let close = match error {
        GreetingError::Connection(_) | GreetingError::Write(_) => Close::Done,
        GreetingError::Stream(error) => error.close(),
        GreetingError::NotControl(_) => Close::Protocol,
        GreetingError::Refused(Refusal::AtLimit { .. }) => Close::Busy,
        GreetingError::OtherCluster { .. } | GreetingError::Version { .. } | GreetingError::Refused(_) => {
            Close::Hello
        }
        GreetingError::TooSlow => Close::TooSlow,
    };
    tracing::info!(client = %connection.remote_address(), error = with_causes(error),
        "a client was turned away");
    close.close(connection, &with_causes(error));
}

async fn serve_stream(
    broker: &Rc<Broker>,
    connection: &Connection,
    client: ClientId,
    recv: RecvStream,
    mut send: SendStream,
) -> Result<(), StreamError> {
    let mut frames = Frames::new(recv);
    let kind = timeout(HANDSHAKE_TIMEOUT, frames.kind()).await;
    match kind.map_err(|_| StreamError::Silent(HANDSHAKE_TIMEOUT))?? {
        kind if kind == StreamKind::Requests as u8 => {
            set_priority(&send, StreamKind::Requests);
            requests::serve(broker, client, StreamKind::Requests, frames, send).await
        }
        kind if kind == StreamKind::Subscription as u8 => {
            set_priority(&send, StreamKind::Subscription);
            subscription::serve(broker, connection, client, frames, send).await
        }
        kind => {
            let refusal = Refusal::Unsupported { what: Feature::Stream(kind) };
            refuse(&mut send, RequestId::NONE, refusal).await;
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
    // This fails only if the stream is already over, which is fine.
    let _over = send.set_priority(priority);
}
