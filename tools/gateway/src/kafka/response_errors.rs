//! Finds the error codes of a response, for the metrics and the log.

use kafka_protocol::{ResponseError, messages};

/// A response with error codes.
pub(super) trait ResponseErrors {
    /// Calls `visit` with each error code, including 0.
    fn visit_codes(&self, visit: &mut impl FnMut(i16));

    /// Returns the distinct errors. Allocates only if there are any.
    fn errors(&self) -> Vec<ResponseError> {
        let mut errors = Vec::new();
        self.visit_codes(&mut |code| {
            let new = ResponseError::try_from_code(code).filter(|error| !errors.contains(error));
            errors.extend(new);
        });
        errors
    }
}

/// Visits the codes at a path. Each field but the last is a list.
macro_rules! visit_path {
    ($visit:ident, $value:expr, $code:ident) => {
        $visit($value.$code)
    };
    ($visit:ident, $value:expr, $list:ident $($rest:ident)+) => {
        for item in &$value.$list {
            visit_path!($visit, item, $($rest)+);
        }
    };
}

/// Implements [`ResponseErrors`] from a table of the responses and the paths of their codes.
macro_rules! error_paths {
    ($($response:ident: $($($field:ident).+),+;)*) => {$(
        impl ResponseErrors for messages::$response {
            fn visit_codes(&self, visit: &mut impl FnMut(i16)) {
                $(visit_path!(visit, self, $($field)+);)+
            }
        }
    )*};
}

error_paths! {
    ApiVersionsResponse: error_code;
    SaslHandshakeResponse: error_code;
    SaslAuthenticateResponse: error_code;
    MetadataResponse: topics.error_code;
    DescribeTopicPartitionsResponse: topics.error_code;
    InitProducerIdResponse: error_code;
    ProduceResponse: responses.partition_responses.error_code;
    FetchResponse: error_code, responses.partitions.error_code;
    ListOffsetsResponse: topics.partitions.error_code;
    CreateTopicsResponse: topics.error_code;
    CreatePartitionsResponse: results.error_code;
    DeleteTopicsResponse: responses.error_code;
    DeleteRecordsResponse: topics.partitions.error_code;
    DescribeConfigsResponse: results.error_code;
    AlterConfigsResponse: responses.error_code;
    IncrementalAlterConfigsResponse: responses.error_code;
    DescribeClusterResponse: error_code;
    DescribeLogDirsResponse: results.error_code;
    FindCoordinatorResponse: error_code, coordinators.error_code;
    JoinGroupResponse: error_code;
    SyncGroupResponse: error_code;
    HeartbeatResponse: error_code;
    LeaveGroupResponse: error_code, members.error_code;
    ConsumerGroupHeartbeatResponse: error_code;
    OffsetCommitResponse: topics.partitions.error_code;
    OffsetFetchResponse:
        error_code, topics.partitions.error_code, groups.error_code, groups.topics.partitions.error_code;
    OffsetDeleteResponse: error_code, topics.partitions.error_code;
    ListGroupsResponse: error_code;
    DescribeGroupsResponse: groups.error_code;
    ConsumerGroupDescribeResponse: groups.error_code;
    DeleteGroupsResponse: results.error_code;
    AddPartitionsToTxnResponse: results_by_topic_v3_and_below.results_by_partition.partition_error_code;
    AddOffsetsToTxnResponse: error_code;
    TxnOffsetCommitResponse: topics.partitions.error_code;
    EndTxnResponse: error_code;
    ListTransactionsResponse: error_code;
    DescribeTransactionsResponse: transaction_states.error_code;
    DescribeProducersResponse: topics.partitions.error_code;
}
