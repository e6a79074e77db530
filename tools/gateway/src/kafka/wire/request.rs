//! The supported APIs with their versions, the decoding of requests, and the encoding of responses.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use kafka_protocol::{
    ResponseError,
    messages::{self, ApiKey, ApiVersionsResponse, ResponseHeader, api_versions_response::ApiVersion},
    protocol::{Decodable as _, Encodable, HeaderVersion},
};
use thiserror::Error;
use tokio::time::Instant;

use super::layout::{
    Field::{self, Blob, Fixed, List, Nullable, Since, Struct, Text, Until},
    LayoutChecker,
};

const INTEGERS: Field = List(&Fixed(4));
/// Topics, each with its name and the indexes of partitions.
const PARTITIONS: Field = List(&Struct(&[Text, INTEGERS]));

/// Defines [`Request`] and its decoder from a table of the APIs, their versions and the layouts of their requests.
macro_rules! apis {
    ($($api:ident($message:ident) $min:literal..=$max:literal $layout:expr;)*) => {
        /// A decoded request.
        #[derive(Debug)]
        pub(in crate::kafka) enum Request {
            $($api(messages::$message),)*
        }

        const VERSIONS: &[(ApiKey, i16, i16)] = &[$((ApiKey::$api, $min, $max)),*];

        /// Returns the name of a supported API.
        pub(in crate::kafka) fn api_name(api: ApiKey) -> &'static str {
            match api {
                $(ApiKey::$api => stringify!($api),)*
                _ => "unsupported",
            }
        }

        fn request_layout(api: ApiKey, version: i16) -> Option<&'static Field> {
            match (api, version) {
                $((ApiKey::$api, $min..=$max) => Some(const { &Struct(&$layout) }),)*
                _ => None,
            }
        }

        fn decode_body(api: ApiKey, version: i16, body: &mut Bytes) -> Option<Request> {
            match api {
                $(ApiKey::$api => messages::$message::decode(body, version).ok().map(Request::$api),)*
                _ => None,
            }
        }
    };
}

apis! {
    ApiVersions(ApiVersionsRequest) 0..=4 [Since(3, &Text), Since(3, &Text)];
    SaslHandshake(SaslHandshakeRequest) 0..=1 [Text];
    SaslAuthenticate(SaslAuthenticateRequest) 0..=2 [Blob];
    Metadata(MetadataRequest) 0..=13 [
        List(&Struct(&[Since(10, &Fixed(16)), Text])),
        Since(4, &Fixed(1)), Since(8, &Until(10, &Fixed(1))), Since(8, &Fixed(1)),
    ];
    DescribeTopicPartitions(DescribeTopicPartitionsRequest) 0..=0 [
        List(&Struct(&[Text])), Fixed(4), Nullable(&Struct(&[Text, Fixed(4)])),
    ];
    InitProducerId(InitProducerIdRequest) 0..=5 [Text, Fixed(4), Since(3, &Fixed(10))];
    Produce(ProduceRequest) 3..=11 [Text, Fixed(6), List(&Struct(&[Text, List(&Struct(&[Fixed(4), Blob]))]))];
    // @platformatic/kafka 1.35 needs at least version 13: in version 12, it sends the id of a topic as its name.
    Fetch(FetchRequest) 4..=16 [
        Until(14, &Fixed(4)), Fixed(13), Since(7, &Fixed(8)),
        List(&Struct(&[Until(12, &Text), Since(13, &Fixed(16)), List(&Struct(&[
            Fixed(16), Since(5, &Fixed(8)), Since(9, &Fixed(4)), Since(12, &Fixed(4)),
        ]))])),
        Since(7, &List(&Struct(&[Until(12, &Text), Since(13, &Fixed(16)), INTEGERS]))), Since(11, &Text),
    ];
    ListOffsets(ListOffsetsRequest) 1..=10 [
        Fixed(4), Since(2, &Fixed(1)), List(&Struct(&[Text, List(&Struct(&[Fixed(12), Since(4, &Fixed(4))]))])),
        Since(10, &Fixed(4)),
    ];
    CreateTopics(CreateTopicsRequest) 2..=7 [
        List(&Struct(&[Text, Fixed(6), List(&Struct(&[Fixed(4), INTEGERS])), List(&Struct(&[Text, Text]))])),
        Fixed(5),
    ];
    CreatePartitions(CreatePartitionsRequest) 0..=3 [
        List(&Struct(&[Text, Fixed(4), List(&Struct(&[INTEGERS]))])), Fixed(5),
    ];
    DeleteTopics(DeleteTopicsRequest) 1..=6 [
        Since(6, &List(&Struct(&[Text, Fixed(16)]))), Until(5, &List(&Text)), Fixed(4),
    ];
    DeleteRecords(DeleteRecordsRequest) 0..=2 [List(&Struct(&[Text, List(&Struct(&[Fixed(12)]))])), Fixed(4)];
    DescribeConfigs(DescribeConfigsRequest) 1..=4 [
        List(&Struct(&[Fixed(1), Text, List(&Text)])), Fixed(1), Since(3, &Fixed(1)),
    ];
    AlterConfigs(AlterConfigsRequest) 0..=2 [List(&Struct(&[Fixed(1), Text, List(&Struct(&[Text, Text]))])), Fixed(1)];
    IncrementalAlterConfigs(IncrementalAlterConfigsRequest) 0..=1 [
        List(&Struct(&[Fixed(1), Text, List(&Struct(&[Text, Fixed(1), Text]))])), Fixed(1),
    ];
    DescribeCluster(DescribeClusterRequest) 0..=2 [Fixed(1), Since(1, &Fixed(1)), Since(2, &Fixed(1))];
    DescribeLogDirs(DescribeLogDirsRequest) 1..=4 [PARTITIONS];
    FindCoordinator(FindCoordinatorRequest) 0..=6 [Until(3, &Text), Since(1, &Fixed(1)), Since(4, &List(&Text))];
    JoinGroup(JoinGroupRequest) 0..=9 [
        Text, Fixed(4), Since(1, &Fixed(4)), Text, Since(5, &Text), Text, List(&Struct(&[Text, Blob])), Since(8, &Text),
    ];
    SyncGroup(SyncGroupRequest) 0..=5 [
        Text, Fixed(4), Text, Since(3, &Text), Since(5, &Text), Since(5, &Text), List(&Struct(&[Text, Blob])),
    ];
    Heartbeat(HeartbeatRequest) 0..=4 [Text, Fixed(4), Text, Since(3, &Text)];
    LeaveGroup(LeaveGroupRequest) 0..=5 [
        Text, Until(2, &Text), Since(3, &List(&Struct(&[Text, Text, Since(5, &Text)]))),
    ];
    ConsumerGroupHeartbeat(ConsumerGroupHeartbeatRequest) 0..=1 [
        Text, Text, Fixed(4), Text, Text, Fixed(4), List(&Text), Since(1, &Text), Text,
        List(&Struct(&[Fixed(16), INTEGERS])),
    ];
    OffsetCommit(OffsetCommitRequest) 2..=9 [
        Text, Fixed(4), Text, Since(7, &Text), Until(4, &Fixed(8)),
        List(&Struct(&[Text, List(&Struct(&[Fixed(12), Since(6, &Fixed(4)), Text]))])),
    ];
    OffsetFetch(OffsetFetchRequest) 1..=9 [
        Until(7, &Text), Until(7, &PARTITIONS),
        Since(8, &List(&Struct(&[Text, Since(9, &Text), Since(9, &Fixed(4)), PARTITIONS]))), Since(7, &Fixed(1)),
    ];
    OffsetDelete(OffsetDeleteRequest) 0..=0 [Text, PARTITIONS];
    ListGroups(ListGroupsRequest) 0..=5 [Since(4, &List(&Text)), Since(5, &List(&Text))];
    DescribeGroups(DescribeGroupsRequest) 0..=5 [List(&Text), Since(3, &Fixed(1))];
    ConsumerGroupDescribe(ConsumerGroupDescribeRequest) 0..=1 [List(&Text), Fixed(1)];
    DeleteGroups(DeleteGroupsRequest) 0..=2 [List(&Text)];

    // Later versions are for brokers, or belong to version 2 of the transaction protocol (KIP-890).
    AddPartitionsToTxn(AddPartitionsToTxnRequest) 0..=3 [Text, Fixed(10), PARTITIONS];
    AddOffsetsToTxn(AddOffsetsToTxnRequest) 0..=4 [Text, Fixed(10), Text];
    TxnOffsetCommit(TxnOffsetCommitRequest) 0..=4 [
        Text, Text, Fixed(10), Since(3, &Fixed(4)), Since(3, &Text), Since(3, &Text),
        List(&Struct(&[Text, List(&Struct(&[Fixed(12), Since(2, &Fixed(4)), Text]))])),
    ];
    EndTxn(EndTxnRequest) 0..=4 [Text, Fixed(11)];
    ListTransactions(ListTransactionsRequest) 0..=2 [
        List(&Text), List(&Fixed(8)), Since(1, &Fixed(8)), Since(2, &Text),
    ];
    DescribeTransactions(DescribeTransactionsRequest) 0..=0 [List(&Text)];
    DescribeProducers(DescribeProducersRequest) 0..=0 [PARTITIONS];
}

/// Why a request has no response. Like Kafka, the gateway then closes the connection.
#[derive(Debug, Error)]
pub(in crate::kafka) enum ProtocolError {
    #[error("it sent version {version} of API {key}, which sequor does not support")]
    Unsupported { key: i16, version: i16 },
    #[error("it sent a request that is malformed or has more than 100,000 elements")]
    Malformed,
    #[error(
        "it sent a request of {found} bytes, and the limit is {limit}. Does it use TLS, or another protocol?"
    )]
    TooLarge { found: usize, limit: usize },
    #[error("it has not authenticated: set `sasl.mechanism=PLAIN`, with its bearer token as the password")]
    Unauthenticated,
    #[error("wrong user name or password: use a name and its token from the gateway's --bearer-tokens")]
    WrongCredentials,
    #[error("its bearer token was removed")]
    TokenRevoked,
    #[error("the request has no error code for this failure: {0}")]
    Failed(String),
}

/// The header of a request.
#[derive(Debug)]
pub(in crate::kafka) struct RequestHeader {
    pub(in crate::kafka) api: ApiKey,
    pub(in crate::kafka) version: i16,
    correlation_id: i32,
    pub(in crate::kafka) client_id: String,
    pub(in crate::kafka) received_at: Instant,
}

impl RequestHeader {
    /// Encodes the response to this request, with its length prefix.
    pub(in crate::kafka) fn encode_response<R: Encodable + HeaderVersion>(
        &self,
        response: &R,
    ) -> Result<Bytes, ProtocolError> {
        let header = ResponseHeader::default().with_correlation_id(self.correlation_id);
        let mut frame = BytesMut::with_capacity(response.compute_size(self.version).unwrap_or(0) + 16);
        frame.put_u32(0);
        header
            .encode(&mut frame, R::header_version(self.version))
            .and_then(|()| response.encode(&mut frame, self.version))
            .map_err(|error| ProtocolError::Failed(error.to_string()))?;
        let length = frame.len() as u32 - 4;
        frame[..4].copy_from_slice(&length.to_be_bytes());
        Ok(frame.freeze())
    }
}

/// Decodes a frame without its length prefix. The request is `None` for a newer version of `ApiVersions`, which gets a
/// response in version 0 (KIP-511).
pub(in crate::kafka) fn decode(mut frame: Bytes) -> Result<(RequestHeader, Option<Request>), ProtocolError> {
    LayoutChecker::new(&frame, 0, false)
        .skip_field(&Struct(&[Fixed(8), Text]))
        .ok_or(ProtocolError::Malformed)?;
    let key = frame.get_i16();
    let version = frame.get_i16();
    let correlation_id = frame.get_i32();
    let client_id_bytes = usize::try_from(frame.get_i16()).unwrap_or(0);
    let client_id = String::from_utf8_lossy(&frame.split_to(client_id_bytes)).into_owned();
    let unsupported = || ProtocolError::Unsupported { key, version };
    let api = ApiKey::try_from(key).map_err(|()| unsupported())?;
    let header = RequestHeader { api, version, correlation_id, client_id, received_at: Instant::now() };
    let layout = match request_layout(api, version) {
        Some(layout) => layout,
        None if api == ApiKey::ApiVersions => return Ok((RequestHeader { version: 0, ..header }, None)),
        None => return Err(unsupported()),
    };
    let mut checker = LayoutChecker::new(&frame, version, api.request_header_version(version) == 2);

    // The tagged fields of the header.
    checker.skip_field(&Struct(&[])).ok_or(ProtocolError::Malformed)?;
    let mut body = frame.slice(frame.len() - checker.remaining_bytes()..);
    checker.skip_field(layout).ok_or(ProtocolError::Malformed)?;

    let request = decode_body(api, version, &mut body).ok_or(ProtocolError::Malformed)?;
    // `Fetch` ends with the only tagged fields that are decoded. Their content must have the announced size.
    if api == ApiKey::Fetch && version >= 12 && body.len() != checker.remaining_bytes() {
        return Err(ProtocolError::Malformed);
    }
    debug_assert_eq!(
        body.len(),
        checker.remaining_bytes(),
        "the layout of {api:?} {version} matches its decoder"
    );
    Ok((header, Some(request)))
}

/// Returns the response that lists the supported versions.
pub(in crate::kafka) fn api_versions(error: Option<ResponseError>) -> ApiVersionsResponse {
    let describe = |&(api, min, max): &(ApiKey, i16, i16)| {
        // librdkafka 2.0 compresses only if version 0 is listed. Kafka 4 also lists it without serving it.
        let min = if api == ApiKey::Produce { 0 } else { min };
        ApiVersion::default().with_api_key(api as i16).with_min_version(min).with_max_version(max)
    };
    ApiVersionsResponse::default()
        .with_error_code(error.map_or(0, |error| error.code()))
        .with_api_keys(VERSIONS.iter().map(describe).collect())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns a request whose body consists of these bytes.
    fn build_request_frame(api: ApiKey, version: i16, body: &[u8]) -> Bytes {
        [&(api as i16).to_be_bytes()[..], &version.to_be_bytes(), &[0; 6], body].concat().into()
    }

    proptest! {
        /// Small bytes are valid lengths, so many of these bodies are requests. `decode` asserts that the layout and
        /// the decoder end at the same byte.
        #[test]
        fn the_layouts_match_the_decoders(
            body in prop::collection::vec(prop_oneof![6 => Just(0_u8), 3 => 1..3_u8], 200),
        ) {
            for &(api, min, max) in VERSIONS {
                for version in min..=max {
                    let decoded = decode(build_request_frame(api, version, &body));
                    prop_assert!(matches!(decoded, Ok((_, Some(_))) | Err(ProtocolError::Malformed)));
                }
            }
        }
    }

    #[test]
    fn the_guide_lists_exactly_the_supported_versions() {
        let rows: Vec<_> =
            VERSIONS.iter().map(|(api, min, max)| format!("| `{api:?}` | {min} | {max} |\n")).collect();
        let table = format!("|---|---:|---:|\n{}\n", rows.concat());
        assert!(include_str!("../../../../../docs/kafka-reference.md").contains(&table), "{table}");
    }

    #[test]
    fn only_api_versions_is_decoded_in_an_unknown_version() {
        let (header, request) = decode(build_request_frame(ApiKey::ApiVersions, 9, &[])).unwrap();
        assert!(header.version == 0 && request.is_none());
        assert!(matches!(
            decode(build_request_frame(ApiKey::Produce, 2, &[])),
            Err(ProtocolError::Unsupported { .. })
        ));
    }
}
