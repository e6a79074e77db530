//! `sequor trim`: forgets the oldest records, and waits until their disk space is free.
//!
//! A broker removes a file of its log when two checkpoints do not need it any more. A trim makes the brokers write
//! them at once. Each checkpoint needs a new entry in the log. Every trim is one, so this command repeats it as long
//! as a broker still waits.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use sequor_client::{
    Client, ConsumerError, Group, Lag,
    protocol::{Counters, LogKeeper, Offset},
};
use tokio::time::sleep;

use sequor_cli_common::{global::{Global, number}, exit::{Exit, Failure}, cluster_status::{self, ANSWER_TIMEOUT, Row}, remote, terminal::{output::Output, visible::visible, waiting::{self, SILENCE, Told, say}}};
use crate::{consumer::{Unprocessed, all_lags}, operation::check};

/// Time between two looks at the brokers.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// If a broker still waits for a checkpoint after this time, it may lack an entry for it.
const REPEAT_EVERY: Duration = Duration::from_secs(2);
/// Groups that an error names. Count.
const NAMED_MAX: usize = 3;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Nobody can read the trimmed records any more. If a consumer group has not processed all of them, the command does \
nothing, names the groups, and wants --keep-unread or --yes. All else stays: offsets never change, and the brokers still know which \
records each producer has written, so none is written twice.

The command waits until the brokers have removed the files that nobody needs any more, and says on stderr how much \
space that has freed. They remove whole files only (`segment_bytes`, 64 MiB by default), and never the newest one. \
`--no-wait` leaves that to the brokers.

To trim by size or age without this command, set `keep_bytes` or `keep_hours` in the configuration of the brokers.

Prints the first offset that can be read.

Examples:
  sequor trim --before 1000000
  sequor trim --before 1000000 --keep-unread
  sequor trim --before 1000000 --yes")]
pub(crate) struct TrimArgs {
    /// Forget the records before this offset.
    #[arg(long, value_name = "OFFSET", value_parser = number)]
    before: u64,
    /// Keep the records that some consumer group has not processed.
    #[arg(long, conflicts_with = "yes")]
    keep_unread: bool,
    /// Forget the records also if some consumer group has not processed them.
    #[arg(long)]
    yes: bool,
    /// Do not wait until the disk space is free.
    #[arg(long)]
    no_wait: bool,
}

pub(crate) async fn run(args: TrimArgs, global: &Global) -> Result<(), Failure> {
    let client = remote::connect(global).await?;
    let deadline = Instant::now() + remote::config(global)?.deadline;
    let mut output = Output::new();
    let work = async {
        // Nobody lacks what is not written.
        let mut before = Offset(args.before).min(client.end().await?.end);
        let holding = holding(&client, before).await?;
        if !args.yes {
            if !args.keep_unread && !holding.is_empty() {
                return Err(Exit::Precondition.because(format!(
                    "nothing was trimmed: {}. --keep-unread keeps what they need, --yes forgets it, and `sequor consumer \
                     delete` removes a group that nobody needs",
                    lacks(&holding)
                )));
            }
            before = holding.first().map_or(before, |(_, open)| open.from);
            holding.iter().for_each(|group| say(&held_by(group)));
        }
        let begun = look(&client).await?;
        let first = client.trim(before).await?;
        output.line(&first.to_string());
        output.flush().await?;
        if !args.no_wait {
            let brokers = wait_for_space(&client, first, deadline).await?;
            brokers.iter().for_each(|(id, broker)| say(&broker.freed(*id, begun.get(id))));
        }
        Ok(())
    };
    waiting::during(&client, Told::Person, work).await?;
    client.close().await;
    Ok(())
}

/// The groups that still have to process records before an offset. The one that is furthest behind comes first.
async fn holding(client: &Client, before: Offset) -> Result<Vec<(Group, Unprocessed)>, Failure> {
    let mut lags = all_lags(client).await?;
    // After the trim, nobody could tell any more whose records they were.
    lags.retain(|lag| lag.open < before);
    match client.count(&mut lags).await {
        // A full disk takes no write, and needs this trim.
        Err(ConsumerError::Kv(error)) => say(&format!("some groups may take this trim for a loss: {error}")),
        counted => counted?,
    }
    let mut holding = Vec::new();
    for lag in lags {
        // What a group has lost already holds nothing back.
        let mut left = Lag { is_counted: lag.is_counted && !lag.may_have_missed(), ..lag.clone() };
        (left.open, left.group.position) = (lag.open.max(lag.first), lag.group.position.max(lag.first));
        if left.open < left.until
            && let Some(open) = Unprocessed::before(client, &left, before).await?
        {
            holding.push((left.group, open));
        }
    }
    holding.sort_by_key(|(_, open)| open.from);
    Ok(holding)
}

/// What these groups would lose. It names some of them.
fn lacks(holding: &[(Group, Unprocessed)]) -> String {
    let lack = |(group, open): &(Group, Unprocessed)| {
        let (name, records, from) = (visible(&group.name), open.words(), open.from);
        format!("the consumer group {name} has not processed {records}, from offset {from} on")
    };
    let named: Vec<_> = holding.iter().take(NAMED_MAX).map(lack).collect();
    match holding.len() - named.len() {
        0 => named.join("; "),
        others => format!("{}; and {others} more", named.join("; ")),
    }
}

fn held_by((group, open): &(Group, Unprocessed)) -> String {
    let (name, family, position) = (visible(&group.name), visible(group.family()), open.from);
    format!(
        "the records from offset {position} on stay for the consumer group {name}. `sequor consumer delete {family}` \
         removes a group that nobody needs"
    )
}

/// What a broker says of its log.
#[derive(Clone, Copy, Debug)]
struct Seen {
    commit: u64,
    applied: u64,
    removed_bytes: u64,
    kept_by: LogKeeper,
}

impl Seen {
    /// How much space the broker has freed, and what it needs the rest for.
    fn freed(&self, id: u64, begun: Option<&Self>) -> String {
        // A broker that has started again counts from 0.
        let before = begun.map_or(0, |begun| begun.removed_bytes);
        let freed = self.removed_bytes.checked_sub(before).unwrap_or(self.removed_bytes);
        let freed = format!("broker {id} has freed {} MiB", freed >> 20);
        match self.kept_by {
            LogKeeper::Readers => freed,
            LogKeeper::Changes => {
                freed
                    + ". It keeps older files for watchers of keys: see `sequor kv retain`, `sequor kv compact`"
            }
            LogKeeper::Values => freed + ". It keeps older files because keys have their values there",
            LogKeeper::Checkpoints => freed + " so far, and goes on by itself",
        }
    }
}

/// Asks all brokers. Who does not answer is missing.
async fn look(client: &Client) -> Result<BTreeMap<u64, Seen>, Failure> {
    let brokers = cluster_status::Members::of(client, ANSWER_TIMEOUT).await?;
    let (rows, healths) = tokio::join!(
        brokers.ask(client, ANSWER_TIMEOUT),
        check::ask(client, &brokers.brokers, ANSWER_TIMEOUT)
    );
    let seen = |row: &Row| {
        let Counters { removed_bytes, .. } = row.counters?;
        let kept_by = healths.get(&row.id)?.log_kept_by;
        Some((row.id, Seen { commit: row.commit?, applied: row.applied?, removed_bytes, kept_by }))
    };
    Ok(rows.iter().filter_map(seen).collect())
}

/// Waits until every broker that answers has removed what nobody needs, or until the deadline.
async fn wait_for_space(
    client: &Client,
    first: Offset,
    deadline: Instant,
) -> Result<BTreeMap<u64, Seen>, Failure> {
    let (begun, mut repeated, mut is_told) = (Instant::now(), Instant::now(), false);
    let mut goal = 0;
    loop {
        let brokers = look(client).await?;
        if goal == 0 {
            goal = brokers.values().map(|broker| broker.commit).max().unwrap_or(0);
        }
        let waits = |broker: &Seen| broker.applied < goal || broker.kept_by == LogKeeper::Checkpoints;
        let waiting: Vec<_> =
            brokers.iter().filter(|(_, broker)| waits(broker)).map(|(id, _)| id.to_string()).collect();
        if waiting.is_empty() || Instant::now() >= deadline {
            return Ok(brokers);
        }
        if begun.elapsed() >= SILENCE && !std::mem::replace(&mut is_told, true) {
            say(&format!("waiting until they have removed the files: broker {}", waiting.join(", ")));
        }
        if repeated.elapsed() >= REPEAT_EVERY {
            client.trim(first).await?;
            repeated = Instant::now();
        }
        sleep(LOOK_EVERY).await;
    }
}
