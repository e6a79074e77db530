//! The topics, the producers and the newest records, which `sequor top` shows in addition to the cluster overview.

use std::time::Duration;

use sequor_cli_common::{
    cluster_status::timeout_plus_round_trips,
    exit_codes::{CliError, CliExitCode},
    terminal::sanitize::printable_excerpt,
};
use sequor_client::{
    Client, RecordFilter, RemovalId, TailRecord,
    protocol::{ListTopicsRequest, Offset, ProducerInfo, TopicInfo},
};
use tokio::time::timeout;

/// Maximum number of topics, and of producers, that are listed.
const ROWS_MAX: u32 = 200;
/// Maximum number of records that are shown.
const RECORDS_MAX: u64 = 20;
/// Timeout for reading one list, or the records.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The topics, the producers and the newest records. If a read fails, the earlier rows are kept.
#[derive(Clone, Debug, Default)]
pub(super) struct LogActivity {
    /// The first topics by name.
    pub(super) topics: Vec<TopicInfo>,
    /// Whether there are further topics.
    pub(super) has_more_topics: bool,
    /// The first producers by name.
    pub(super) producers: Vec<ProducerInfo>,
    /// Why producers are missing from the list, if any are.
    pub(super) missing_producers_reason: Option<String>,
    /// The newest records, oldest first.
    pub(super) newest_records: Vec<TailRecord>,
    /// Why the records could not be read.
    pub(super) records_error: Option<String>,
    /// The newest removal when the records were read.
    last_removal: RemovalId,
}

impl LogActivity {
    /// Reads the producers and the topics, which need the same ACL rule.
    pub(super) async fn refresh_producers_and_topics(&mut self, client: &Client) {
        let read = async {
            let topics = client.call(ListTopicsRequest { from: String::new(), limit: ROWS_MAX }).await?;
            self.topics = topics.topics;
            self.has_more_topics = topics.next.is_some();
            let page = client.producers().list(String::new(), ROWS_MAX).await?;
            self.producers = page.producers;
            Ok(match page.next {
                Some(_) => Some("`sequor producer list` shows more producers".to_owned()),
                None => self.producers.is_empty().then(|| "no producers".to_owned()),
            })
        };
        self.missing_producers_reason =
            read_or_describe_failure(client, read, "producers", "read state").await;
    }

    /// Reads the records that were appended since the last call, up to the limit.
    pub(super) async fn refresh_newest_records(&mut self, client: &Client) {
        let read = async {
            let log = client.end().await?;
            if std::mem::replace(&mut self.last_removal, log.last_removal) != log.last_removal {
                self.newest_records.clear();
            }
            let first = Offset(log.end.0.saturating_sub(RECORDS_MAX)).max(log.first);
            let mut records: Vec<_> =
                self.newest_records.iter().filter(|it| it.offset >= first).cloned().collect();
            let from = records.last().map_or(first, |newest| newest.offset.plus(1));
            if from < log.end {
                let filter = RecordFilter::default().skipping_removals_up_to(RemovalId::ALL);
                let mut tail = client.tail_filtered(from, filter).await?;
                while let Some(record) = tail.next_before(log.end).await? {
                    records.push(record);
                }
            }

            self.newest_records = records;
            Ok(None)
        };
        self.records_error = read_or_describe_failure(client, read, "records", "read log").await;
    }
}

/// Runs a read with a timeout. Returns its note, or describes its failure. `rule` is the ACL rule that the read needs.
async fn read_or_describe_failure(
    client: &Client,
    read: impl Future<Output = Result<Option<String>, CliError>>,
    noun: &str,
    rule: &str,
) -> Option<String> {
    match timeout(timeout_plus_round_trips(client, READ_TIMEOUT), read).await {
        Ok(Ok(note)) => note,
        Ok(Err(CliError::Message { exit: CliExitCode::NotAllowed, .. })) => {
            Some(format!("{noun}: requires the ACL rule `{rule}`"))
        }
        Ok(Err(failure)) => Some(format!("{noun}: {}", printable_excerpt(failure.to_string().as_bytes()))),
        Err(_timed_out) => Some(format!("{noun}: the cluster does not respond")),
    }
}
