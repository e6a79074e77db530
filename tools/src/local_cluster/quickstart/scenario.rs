//! The quickstart scenario: appends a file and kills the leader halfway, resends acknowledged batches, lets a fenced
//! producer try to write, and restarts the killed broker. Finally, it reads the log over a new connection and compares
//! it with the file.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use bytes::Bytes;
use indicatif::ProgressBar;
use sequor_cli_common::{
    cluster_status, connection,
    exit_codes::{CliError, CliExitCode},
    terminal::humanize::{format_count_with_noun, format_elapsed},
};
use sequor_client::{
    AckFuture, AppendAck, AppendError, Client, Config, Producer, Record,
    protocol::{
        BrokerId, Offset, Sequence,
        batch::{BatchBuilder, BatchPushError},
        limits::BATCH_BYTES_MAX,
    },
};
use tokio::time::{sleep, timeout};

use super::{input_file::InputFile, report::QuickstartReport};
use crate::{
    local_cluster::cluster::{LEADER_TIMEOUT, LocalCluster, POLL_INTERVAL, STATUS_TIMEOUT, wait_for_leader},
    records::framing::{FramedWriter, RecordFraming},
};

/// Name of the producer that appends the file.
const PRODUCER: &str = "quickstart/file";
/// Number of batches in flight.
const IN_FLIGHT: usize = 16;
/// Maximum number of lines per batch.
const BATCH_LINES_MAX: usize = 100;
/// Minimum number of batches, so that some are in flight when the leader is killed.
const BATCHES_MIN: usize = 50;
/// Number of batches that are resent from the start of the file, and also from its end.
const RESENT_BATCHES: usize = 8;

/// Minimum number of lines in the input.
pub(crate) const LINES_MIN: usize = BATCHES_MIN;

/// The cluster, input and output of one run of the scenario.
#[derive(Debug)]
pub(crate) struct Scenario<'a> {
    pub(crate) cluster: &'a mut LocalCluster,
    pub(crate) config: &'a Config,
    pub(crate) input: &'a InputFile,
    pub(crate) report: &'a mut QuickstartReport,
    pub(crate) progress: &'a ProgressBar,
}

/// Progress of the injected leader failure.
enum LeaderKillState {
    /// Less than half of the file has been acknowledged.
    NotYet,
    /// The leader is known, and is killed once more than `batches` batches are acknowledged.
    Armed { leader: BrokerId, batches: usize },
    /// The leader was killed after this many acknowledged batches and records.
    Done { leader: BrokerId, batches: usize, records: u64 },
}

const _: () = assert!(BATCHES_MIN / 2 + IN_FLIGHT + 2 < BATCHES_MIN && 2 * RESENT_BATCHES <= BATCHES_MIN);

/// The result of the append phase.
struct AppendPhase {
    acks: Vec<AppendAck>,
    /// Duration of the append phase.
    duration: Duration,
    /// The leader at the start of the scenario.
    initial_leader: BrokerId,
    /// Number of lines that were acknowledged when the leader was killed.
    records_before_kill: u64,
    /// The broker that was killed.
    killed_broker: BrokerId,
    /// The longest gap between two acknowledgements after the kill.
    longest_stall: Duration,
}

impl Scenario<'_> {
    /// Runs the whole scenario.
    ///
    /// # Errors
    /// Fails if the scenario cannot continue. A failed check is only recorded in the report.
    pub(crate) async fn run(mut self) -> Result<(), CliError> {
        let client = Client::connect(self.config).await?;
        let leader = self.wait_for_leader(&client).await?;
        self.report
            .print_event("cluster", &format!("three broker processes; broker {leader} is the leader"))?;
        let producer = client.producer(PRODUCER).in_flight(IN_FLIGHT).open().await?;

        let written = self.append_and_kill_leader(&client, &producer, leader).await?;
        self.resend_acked_batches(&client, &written).await?;
        self.check_zombie_is_fenced(&client, &producer).await?;
        self.restart_killed_broker(&client, written.killed_broker).await?;
        client.close_without_flush().await;
        self.verify_log_matches_input().await
    }

    fn lines_per_batch(&self) -> usize {
        (self.input.lines.len() / BATCHES_MIN).clamp(1, BATCH_LINES_MAX)
    }

    /// Appends the file, and kills the leader when half of it is acknowledged.
    async fn append_and_kill_leader(
        &mut self,
        client: &Client,
        producer: &Producer,
        first: BrokerId,
    ) -> Result<AppendPhase, CliError> {
        let lines = &self.input.lines;
        let size = self.lines_per_batch();
        self.progress.set_length(lines.len() as u64);
        let start = Instant::now();
        let mut rest = &lines[..];
        let mut in_flight: VecDeque<AckFuture> = VecDeque::new();
        let mut receipts: Vec<AppendAck> = Vec::new();
        let mut ack_times: Vec<Instant> = Vec::new();
        let mut acknowledged = 0;
        let mut kill_state = LeaderKillState::NotYet;
        loop {
            while in_flight.len() < IN_FLIGHT && !rest.is_empty() {
                let batch = build_batch(rest, size);
                rest = &rest[batch.record_count()..];
                in_flight.push_back(producer.send_batch(batch).await?);
            }

            let Some(next) = in_flight.pop_front() else { break };
            let receipt = next.await?;
            ack_times.push(Instant::now());
            acknowledged += u64::from(receipt.records);
            self.progress.set_position(acknowledged);
            receipts.push(receipt);

            match kill_state {
                LeaderKillState::NotYet if acknowledged >= lines.len() as u64 / 2 => {
                    // The in-flight window drains during the status request. Let it refill before killing the leader.
                    let leader = self.wait_for_leader(client).await?;
                    kill_state = LeaderKillState::Armed { leader, batches: receipts.len() + in_flight.len() };
                }
                LeaderKillState::Armed { leader, batches } if receipts.len() > batches => {
                    self.cluster.kill(leader)?;
                    kill_state =
                        LeaderKillState::Done { leader, batches: receipts.len(), records: acknowledged };
                }
                _ => {}
            }
        }

        let took = start.elapsed();
        self.progress.finish_and_clear();
        let LeaderKillState::Done { leader: killed, batches, records: killed_after } = kill_state else {
            unreachable!(
                "half of {BATCHES_MIN} batches and a window of {IN_FLIGHT} come before the last one"
            );
        };

        let gaps = ack_times[batches - 1..].windows(2).map(|pair| pair[1] - pair[0]);
        let blocked = gaps.max().unwrap_or_default();
        let written = AppendPhase {
            acks: receipts,
            duration: took,
            initial_leader: first,
            records_before_kill: killed_after,
            killed_broker: killed,
            longest_stall: blocked,
        };
        self.report_append_phase(client, &written, size).await?;
        Ok(written)
    }

    async fn report_append_phase(
        &mut self,
        client: &Client,
        written: &AppendPhase,
        size: usize,
    ) -> Result<(), CliError> {
        let AppendPhase {
            acks: receipts,
            duration: took,
            initial_leader: first,
            records_before_kill: killed_after,
            killed_broker: killed,
            longest_stall: blocked,
        } = written;

        let records: u64 = receipts.iter().map(|receipt| u64::from(receipt.records)).sum();
        let batches = receipts.len() as u64;
        self.report.print_event(
            "append",
            &format!(
                "{} in {} of up to {size}, {IN_FLIGHT} in flight, in {}",
                format_count_with_noun(records, "record"),
                format_count_with_noun(batches, "batch"),
                format_elapsed(*took)
            ),
        )?;

        self.report.print_event("leader killed", &describe_broker_kill(*first, *killed, *killed_after))?;
        let leader = self.wait_for_leader(client).await?;
        self.report.print_event(
            "",
            &format!("broker {leader} took over; writes were blocked for {}", format_elapsed(*blocked)),
        )?;

        let again = receipts.iter().filter(|receipt| receipt.duplicate).count() as u64;
        if again > 0 {
            let them = format_count_with_noun(again, "batch");
            self.report.print_event(
                "",
                &format!(
                    "{them} had been committed when the response was lost: the retries were deduplicated"
                ),
            )?;
        }

        let mut next = 0;
        let is_contiguous = receipts.iter().all(|receipt| {
            let follows = receipt.first_offset.0 == next && receipt.first_sequence.0 == next;
            next = receipt.last_offset.0 + 1;
            follows
        });
        let all = records == self.input.lines.len() as u64;
        self.report.record_check(
            is_contiguous && all,
            "every line was acknowledged, at the offset that matches its sequence number",
        )
    }

    /// Resends acknowledged batches from the start and the end of the file, as a rerun of the same job would.
    async fn resend_acked_batches(&mut self, client: &Client, written: &AppendPhase) -> Result<(), CliError> {
        let before = client.end().await?.end;
        let again = Client::connect(self.config).await?;
        let (first, rest) = written.acks.split_at(RESENT_BATCHES);
        let mut sent = 0;
        let mut duplicates = 0;
        let mut already_committed = 0;
        let mut other = 0;
        for receipts in [first, &rest[rest.len() - RESENT_BATCHES..]] {
            let producer = again.producer(PRODUCER).from_sequence(receipts[0].first_sequence).open().await?;
            for receipt in receipts {
                let line = usize::try_from(receipt.first_sequence.0).expect("the lines are in memory");
                let batch = build_batch(&self.input.lines[line..], receipt.records as usize);
                sent += 1;
                match producer.send_batch(batch).await?.await {
                    Ok(found) if found.duplicate && found.first_offset == receipt.first_offset => {
                        duplicates += 1;
                    }
                    Err(AppendError::AlreadyCommitted { .. }) => already_committed += 1,
                    _ => other += 1,
                }
            }
        }

        again.close_without_flush().await;
        self.report.print_event(
            "replay",
            &format!(
                "{} resent: {duplicates} deduplicated with their original offsets, {already_committed} reported \
                 as already committed",
                format_count_with_noun(sent, "acknowledged batch")
            ),
        )?;

        let end = client.end().await?.end;
        self.report.record_check(
            other == 0 && end == before,
            "every batch was recognized as a duplicate, and the log has not grown",
        )
    }

    /// Opens the producer from a second client, and then lets the old instance try to append.
    async fn check_zombie_is_fenced(&mut self, client: &Client, older: &Producer) -> Result<(), CliError> {
        let other_client = Client::connect(self.config).await?;
        let newer = other_client.producer(PRODUCER).open().await?;
        let before = client.end().await?.end;
        let rejected = is_zombie_append_fenced(older).await?;
        self.report.print_event(
            "zombie",
            &format!(
                "epoch {} opened the producer; the old instance with epoch {} tried to append: {}",
                newer.epoch(),
                older.epoch(),
                if rejected { "rejected" } else { "NOT rejected" }
            ),
        )?;

        let end = client.end().await?.end;
        self.report.record_check(rejected && end == before, "it was fenced, and the log has not grown")?;
        let next = newer.initial_state().next;
        other_client.close_without_flush().await;
        self.report
            .record_check(next == Sequence(before.0), "its successor continues at the next sequence number")
    }

    /// Restarts the killed broker and waits until it has caught up.
    async fn restart_killed_broker(&mut self, client: &Client, dead: BrokerId) -> Result<(), CliError> {
        self.cluster.start_broker(dead)?;
        let start = Instant::now();
        let caught_up = async {
            loop {
                self.cluster.check_brokers_running()?;
                let rows =
                    cluster_status::fetch_status_rows(client, &self.config.brokers, STATUS_TIMEOUT).await;
                let leader = cluster_status::find_quorum_leader(&rows)
                    .ok()
                    .and_then(|id| rows.iter().find(|row| row.id == id));
                let back = rows.iter().find(|row| row.id == dead.0);
                if let (Some(leader), Some(back)) = (leader, back)
                    && back.end_offset >= leader.end_offset
                    && back.leader == Some(leader.id)
                {
                    return Ok::<(), CliError>(());
                }
                sleep(POLL_INTERVAL).await;
            }
        };

        timeout(LEADER_TIMEOUT, caught_up).await.unwrap_or_else(|_| {
            let text = format!("broker {dead} did not catch up within {} s", LEADER_TIMEOUT.as_secs());
            Err(CliExitCode::Unhealthy.with_message(text))
        })?;
        let took = format_elapsed(start.elapsed());
        self.report.print_event("restart", &format!("broker {dead} restarted and caught up in {took}"))
    }

    /// Reads the whole log over another connection and compares it with the file.
    async fn verify_log_matches_input(&mut self) -> Result<(), CliError> {
        let client = Client::connect(self.config).await?;
        let end = client.end().await?.end;
        self.progress.set_length(end.0);
        let start = Instant::now();
        let mut bytes = Vec::with_capacity(self.input.bytes.len());
        let mut records = 0;
        let mut ordered = true;
        let form = RecordFraming::plain_lines();

        let mut writer = FramedWriter::new(&form, true);
        let mut tail = client.tail(Offset(0)).await?;
        while tail.position() < end {
            let batch =
                connection::with_timeout(self.config.request_timeout, tail.next_raw_batch()).await??;
            for record in batch.records() {
                ordered &= record.offset.0 == records
                    && record.sequence.0 == records
                    && &*record.producer == PRODUCER;
                writer.write(&record.into(), &mut bytes);
                records += 1;
            }
            self.progress.set_position(records);
        }

        let took = format_elapsed(start.elapsed());
        client.close_without_flush().await;
        self.progress.finish_and_clear();
        self.report.print_event(
            "tail",
            &format!("{} over another connection in {took}", format_count_with_noun(records, "record")),
        )?;

        let lines = self.input.lines.len() as u64;
        self.report.record_check(records == lines, "there are as many records as the file has lines")?;
        self.report.record_check(ordered, "they are in file order, with no gaps or duplicates")?;
        self.report.record_check(bytes == self.input.bytes, "their contents match the file byte for byte")
    }

    /// Waits until a quorum follows a leader.
    async fn wait_for_leader(&mut self, client: &Client) -> Result<BrokerId, CliError> {
        wait_for_leader(self.cluster, client, self.config).await
    }
}

/// Builds a batch of up to `max_records` leading lines, or as many as fit.
fn build_batch(lines: &[Record], max_records: usize) -> BatchBuilder {
    let mut builder = BatchBuilder::with_limits(max_records, BATCH_BYTES_MAX);
    let full = lines.iter().find_map(|line| builder.push(line).err());
    assert!(!matches!(full, Some(BatchPushError::Record(_))), "a line that was read fits a batch");
    builder
}

/// Describes which broker was killed and when, noting if the leadership had moved since the start.
fn describe_broker_kill(first: BrokerId, killed: BrokerId, after: u64) -> String {
    let after = format_count_with_noun(after, "acknowledged record");
    if first == killed {
        format!("broker {killed}, with SIGKILL, after {after}")
    } else {
        format!("broker {killed}, which had taken over from broker {first}, with SIGKILL, after {after}")
    }
}

/// Appends with a superseded producer, and returns whether it was fenced.
async fn is_zombie_append_fenced(older: &Producer) -> Result<bool, CliError> {
    let outcome = older.append(Record::new(Bytes::from_static(b"from the grave"))).await;
    match outcome {
        Ok(_) => Ok(false),
        Err(AppendError::Fenced(_)) => Ok(true),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kill_description_mentions_a_leader_change() {
        let stayed = describe_broker_kill(BrokerId(1), BrokerId(1), 500);
        assert_eq!(stayed, "broker 1, with SIGKILL, after 500 acknowledged records");
        let moved = describe_broker_kill(BrokerId(1), BrokerId(3), 500);
        assert_eq!(
            moved,
            "broker 3, which had taken over from broker 1, with SIGKILL, after 500 acknowledged records"
        );
    }
}
