//! A client's connection to any gateway, with one request in flight.
//!
//! Like Kafka's clients, it abandons the connection after a timeout. The network can still deliver that request later.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use kafka_protocol::{
    ResponseError,
    messages::{self, RequestHeader, ResponseHeader},
    protocol::{Decodable as _, Encodable as _, HeaderVersion as _, Request},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream},
    time::{sleep, timeout},
};

use super::world::World;

/// A request that names at most one partition.
pub(super) trait Call: Request {
    const VERSION: i16;
    const TIMEOUT: Duration;

    fn error_code(response: &Self::Response) -> i16;
}

/// Implements [`Call`] from a table of the requests, their versions, their timeouts in milliseconds, and their codes.
macro_rules! calls {
    ($($request:ident $version:literal $timeout_ms:literal |$response:ident| $code:expr;)*) => {$(
        impl Call for messages::$request {
            const VERSION: i16 = $version;
            const TIMEOUT: Duration = Duration::from_millis($timeout_ms);

            fn error_code($response: &Self::Response) -> i16 {
                $code
            }
        }
    )*};
}

calls! {
    CreateTopicsRequest 4 10_000 |it| it.topics[0].error_code;
    InitProducerIdRequest 4 300 |it| it.error_code;
    AddPartitionsToTxnRequest 3 300 |it| {
        it.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code
    };
    ProduceRequest 8 300 |it| it.responses[0].partition_responses[0].error_code;
    TxnOffsetCommitRequest 3 300 |it| it.topics[0].partitions[0].error_code;
    EndTxnRequest 3 300 |it| it.error_code;
    ListOffsetsRequest 7 6000 |it| it.topics[0].partitions[0].error_code;
    FetchRequest 11 1000 |it| it.responses[0].partitions[0].error_code;
    OffsetCommitRequest 8 300 |it| it.topics[0].partitions[0].error_code;
    OffsetFetchRequest 7 300 |it| it.topics[0].partitions[0].error_code;
    JoinGroupRequest 3 30_000 |it| it.error_code;
    SyncGroupRequest 3 30_000 |it| it.error_code;
    HeartbeatRequest 3 300 |it| it.error_code;
}

pub(super) type Result<T> = std::result::Result<T, ResponseError>;

pub(super) struct Channel<'a> {
    pub(super) world: &'a World,
    socket: Option<DuplexStream>,
}

impl<'a> Channel<'a> {
    pub(super) fn new(world: &'a World) -> Self {
        Self { world, socket: None }
    }

    pub(super) fn disconnect(&mut self) {
        self.socket = None;
    }

    /// Repeats a request until it succeeds, or fails with an error that is not retriable.
    pub(super) async fn call<R: Call>(&mut self, request: &R) -> Result<R::Response> {
        loop {
            match self.call_once(request).await {
                Err(error) if is_retriable(error) => sleep(self.world.random_ms(10..60)).await,
                result => return result,
            }
        }
    }

    /// Sends a request once. Returns `NetworkException` if there is no response.
    pub(super) async fn call_once<R: Call>(&mut self, request: &R) -> Result<R::Response> {
        let world = self.world;
        let socket = self.socket.take().unwrap_or_else(|| world.connect());
        let delay = world.random_ms(if world.fault_chance(world.delayed_percent) { 300..1200 } else { 1..4 });
        let is_response_lost = world.fault_chance(2);
        let exchange = tokio::spawn(exchange(socket, encode(request), delay));
        let exchanged = timeout(R::TIMEOUT, exchange).await.ok().and_then(std::result::Result::unwrap);
        let (socket, mut frame) =
            exchanged.filter(|_| !is_response_lost).ok_or(ResponseError::NetworkException)?;

        ResponseHeader::decode(&mut frame, R::Response::header_version(R::VERSION)).unwrap();
        let response = R::Response::decode(&mut frame, R::VERSION).unwrap();
        let error = ResponseError::try_from_code(R::error_code(&response));
        if error != Some(ResponseError::NotCoordinator) {
            self.socket = Some(socket);
        }
        error.map_or(Ok(response), Err)
    }
}

pub(super) fn is_retriable(error: ResponseError) -> bool {
    error.is_retriable() || error == ResponseError::ConcurrentTransactions
}

fn encode<R: Call>(request: &R) -> Vec<u8> {
    let header = RequestHeader::default().with_request_api_key(R::KEY).with_request_api_version(R::VERSION);
    let mut frame = BytesMut::new();
    header.encode(&mut frame, R::header_version(R::VERSION)).unwrap();
    request.encode(&mut frame, R::VERSION).unwrap();
    [&(frame.len() as u32).to_be_bytes()[..], &frame].concat()
}

/// Delivers a request after a delay, and returns the response. Returns `None` if the connection is closed.
async fn exchange(
    mut socket: DuplexStream,
    request: Vec<u8>,
    delay: Duration,
) -> Option<(DuplexStream, Bytes)> {
    sleep(delay).await;
    socket.write_all(&request).await.ok()?;
    let mut response = vec![0; socket.read_u32().await.ok()? as usize];
    socket.read_exact(&mut response).await.ok()?;
    sleep(Duration::from_millis(1)).await;
    Some((socket, response.into()))
}
