//! `sequor append --expect-end N` and `--expect-offset N`: append the whole input atomically, if the end offset of the
//! log or of the topic is N.

use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode, ErrorContext as _},
    terminal::cluster_wait_notice::{self, WaitNoticeDelay},
};
use sequor_client::{
    Client, Compare, CompareOp, Transaction,
    protocol::{Offset, limits::KV_BYTES_MAX},
};
use tokio::io::AsyncBufRead;

use crate::records::input_reader::InputReader;

/// Appends all input records in one transaction, or none of them.
///
/// # Errors
/// Fails if the topic, or else the log, has another end offset, or if the input does not fit into one transaction.
pub(crate) async fn append_at_expected_offset<R: AsyncBufRead + Unpin>(
    client: Client,
    input: &mut InputReader<R>,
    topic: Option<&str>,
    expected: Offset,
) -> Result<(), CliError> {
    let mut transaction = Transaction::new().when(match topic {
        Some(name) => Compare::TopicEnd(name.to_owned(), CompareOp::Equal, expected),
        None => Compare::End(CompareOp::Equal, expected),
    });
    while let Some(record) = input.next().await.context(|| "nothing was written".to_owned())? {
        transaction = transaction.append(&record).map_err(|_too_long| {
            CliExitCode::Error.with_message(format!(
                "nothing was written: for a conditional append, the whole input must fit into {KV_BYTES_MAX} bytes"
            ))
        })?;
    }

    let kv = client.kv();
    let writing = async { Ok(kv.transact(transaction).await?) };
    let done =
        cluster_wait_notice::with_outage_notices(&client, WaitNoticeDelay::Interactive, writing).await?;
    let end = match (&done.failed_compare, topic) {
        (None, _) => None,
        (Some(_), None) => Some(done.end),
        (Some(_), Some(_)) => {
            Some(client.bounds(topic).await.context(|| "nothing was written".to_owned())?.end)
        }
    };

    client.close_without_flush().await;
    end.map_or(Ok(()), |end| {
        Err(CliExitCode::Precondition.with_message(format!(
            "nothing was written: the next record would get offset {end}, not {expected}"
        )))
    })
}
