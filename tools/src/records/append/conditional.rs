//! `sequor append --expect-end N` and `--expect-offset N`: append the whole input atomically, if the end offset of the
//! log or of the topic is N.

use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode, ErrorContext as _},
    terminal::cluster_wait_notice::{self, WaitNoticeDelay},
};
use sequor_client::{
    Client, Compare, CompareOp, Transaction, TransactionResult,
    protocol::{LogBounds, Offset, TopicId, limits::KV_BYTES_MAX},
};
use tokio::io::AsyncBufRead;

use crate::records::input_reader::InputReader;

/// The offset that the first record must get: in the topic if there is one, and otherwise in the log.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExpectedOffset<'a> {
    pub(super) topic: Option<&'a str>,
    /// The id that the topic must have, unless `offset` is 0.
    pub(super) topic_id: Option<TopicId>,
    pub(super) offset: Offset,
}

impl ExpectedOffset<'_> {
    /// Returns a transaction that only compares the end offset, and the topic's id.
    pub(super) fn transaction(self) -> Transaction {
        Transaction::new().when(match self.topic {
            Some(name) => {
                Compare::TopicUnchanged { topic: name.to_owned(), id: self.topic_id, end: self.offset }
            }
            None => Compare::End(CompareOp::Equal, self.offset),
        })
    }

    /// Returns an error that says what has changed, if the compare has failed.
    pub(super) async fn check(self, client: &Client, done: &TransactionResult) -> Result<(), CliError> {
        let change = match (&done.failed_compare, self.topic) {
            (None, _) => return Ok(()),
            (Some(_), None) => self.describe_end(done.end),
            (Some(_), Some(_)) => {
                self.describe_topic(&client.bounds(self.topic).await.context(nothing_written)?)
            }
        };
        Err(CliExitCode::Precondition.with_message(format!("nothing was written: {change}")))
    }

    fn describe_topic(self, now: &LogBounds) -> String {
        match self.topic_id.filter(|id| self.offset > Offset(0) && now.topic_id != Some(*id)) {
            Some(id) => format!("the topic does not have the id {id}, so it was deleted after it was read"),
            None => self.describe_end(now.end),
        }
    }

    fn describe_end(self, end: Offset) -> String {
        format!("the next record would get offset {end}, not {}", self.offset)
    }
}

pub(super) fn nothing_written() -> String {
    "nothing was written".to_owned()
}

/// Appends all input records with one request, or none of them.
///
/// # Errors
/// Fails if the topic, or else the log, has another end offset, or if the input does not fit into one request.
pub(super) async fn append_at_expected_offset<R: AsyncBufRead + Unpin>(
    client: Client,
    input: &mut InputReader<R>,
    expected: ExpectedOffset<'_>,
) -> Result<(), CliError> {
    let mut transaction = expected.transaction();
    while let Some(record) = input.next().await.context(nothing_written)? {
        transaction = transaction.append(&record).map_err(|_too_long| {
            CliExitCode::Error.with_message(format!(
                "nothing was written: for a conditional append, the whole input must fit into {KV_BYTES_MAX} bytes. \
                 Add --atomic for up to 256 MiB"
            ))
        })?;
    }

    let kv = client.kv();
    let writing = async { expected.check(&client, &kv.transact(transaction).await?).await };
    let written =
        cluster_wait_notice::with_outage_notices(&client, WaitNoticeDelay::Interactive, writing).await;
    client.close_without_flush().await;
    written
}
