//! A member of a group at work: it runs the command until the group is through, and decides what becomes of a record
//! on which the command fails: see [`Restarts`].
//!
//! That only with `--set-aside-after N`. Else the member ends with its command, and says where the group stands.

use std::{
    ffi::OsString,
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use tokio::time::{sleep, timeout};

use sequor_client::{Client, Consumer, ConsumerError, protocol::Offset};
use sequor_supervisor::restarts::{Restarts, Rules, Suspect, Verdict};

use super::{
    attempt::{Blame, Ended, Portion, attempt},
    way::Way,
};
use sequor_cli_common::{global::Global, exit::{Exit, Failure, causes}, interruption::Interruptions, terminal::{shell, visible::visible, waiting::say, words::{count, time}}};
use crate::supervisor::{PASS_ON, Stop, Supervisor, lost};

/// How long a member waits for the cluster to note that its command has failed.
const REPORTED_WITHIN: Duration = Duration::from_secs(5);
/// Most records that one process of the command is given again, and the size from which it gets no more. Count, bytes.
const RETRIED_MAX: usize = 100;
const RETRIED_BYTES_MAX: usize = 4 << 20;
/// After so long with records that are tried again, those of the log have a turn.
const TURN: Duration = Duration::from_secs(5);

/// Runs the command until it has processed what it should, or fails.
pub(super) async fn process(
    client: &Client,
    mut consumer: Consumer,
    way: &Way,
    (command, global): (&[OsString], &Global),
    interruptions: &mut Interruptions,
) -> Result<(), Failure> {
    if way.state.is_none() && consumer.state().is_some() {
        return Err(Exit::Precondition.because(format!(
            "nothing was done: group {} keeps a state, and its command would not get it. Start it with --state, as before",
            visible(&consumer.group().name)
        )));
    }
    let supervisor = Supervisor::new(consumer.lock().tenure(), PASS_ON, global);
    let mut active = Active {
        of_log: Restarts::new(consumer.group().failures > 0),
        of_retried: Restarts::new(false),
        retried_since: None,
        consumer: &mut consumer,
        way,
        command: (command, &supervisor),
    };
    let done = supervisor.during(interruptions, active.work(client)).await;
    if done.is_ok() && consumer.is_revoked() {
        supervisor.give_back(consumer.leave()).await;
    }
    match done.map_err(|failure| if failure == lost() { way.unheard() } else { failure }) {
        // Who was told to stop does not join again.
        Err(failure) if way.is_over(&failure) && !matches!(supervisor.stop(), None | Some(Stop::Lost)) => {
            Err(supervisor.failure())
        }
        done => done,
    }
}

/// The active member of a group, or of a partition.
struct Active<'a> {
    consumer: &'a mut Consumer,
    way: &'a Way,
    command: (&'a [OsString], &'a Supervisor),
    of_log: Restarts,
    of_retried: Restarts,
    /// Since when the command has only had records that are tried again.
    retried_since: Option<Instant>,
}

impl Active<'_> {
    async fn work(&mut self, client: &Client) -> Result<(), Failure> {
        loop {
            let portion = self.portion().await?;
            let is_retried = matches!(portion, Portion::Retried(_));
            match attempt(self.consumer, (self.way, portion), self.command).await? {
                Ended::AtEnd if self.consumer.has_retried().await? => {}
                Ended::Left | Ended::AtEnd => {
                    let Some(end) = self.way.end else { return Ok(()) };
                    return pass(client, self.consumer, end).await;
                }
                Ended::AfterPortion if self.consumer.is_revoked() => return Ok(()),
                Ended::AfterPortion if is_retried => self.of_retried.succeed(),
                Ended::AfterPortion => self.of_log.succeed(),
                Ended::Wrongly(blame) if is_retried && blame.may_be_of_record() => {
                    self.fail_again(blame).await?;
                }
                Ended::Wrongly(blame) => self.fail(blame).await?,
            }
        }
    }

    /// What the next process of the command gets.
    async fn portion(&mut self) -> Result<Portion, ConsumerError> {
        let (mut records, mut bytes) = (Vec::new(), 0);
        let since = *self.retried_since.get_or_insert_with(Instant::now);
        let most = self.of_retried.portion().min(self.way.prefetch.records).min(RETRIED_MAX);
        while since.elapsed() < TURN
            && records.len() < most
            && bytes < RETRIED_BYTES_MAX
            && let Some(retried) = self.consumer.next_retried().await?
        {
            bytes += retried.record.value.as_ref().map_or(0, bytes::Bytes::len);
            records.push(retried);
        }
        if records.is_empty() {
            self.retried_since = None;
            return Ok(Portion::Next(self.of_log.portion()));
        }
        Ok(Portion::Retried(records))
    }

    fn tell(&self, what: &str) {
        // A member can have several partitions.
        match self.consumer.group().filter.partition {
            Some(_) => say(&format!("{}: {what}", visible(&self.consumer.group().name))),
            None => say(what),
        }
    }

    /// The command has failed on records that were set aside before.
    async fn fail_again(&mut self, blame: Blame) -> Result<(), Failure> {
        self.of_retried.narrow();
        if let Some(record) = blame.suspect() {
            self.consumer.set_aside(record, blame.reason()).await?;
            self.tell(&format!("{}: offset {record} is set aside again", blame.reason()));
            self.way.aside.fetch_add(1, Ordering::Relaxed);
        }
        Ok(self.consumer.rewind().await?)
    }

    /// The command has failed. Returns when it is to be started again.
    async fn fail(&mut self, blame: Blame) -> Result<(), Failure> {
        // If the cluster does not hear it, `check` still finds records that wait.
        let _unheard = timeout(REPORTED_WITHIN, self.consumer.report(blame.fault.to_string())).await;
        let Some(rules) = self.way.set_aside.filter(|_| !blame.fault.is_lasting()) else {
            return Err(self.end(&blame, None));
        };
        self.consumer.rewind().await?;
        let after = self.consumer.group().aside_in_a_row;
        let suspect = match blame.suspect() {
            Some(_) => Suspect::Record { failures: self.consumer.fail().await?, after },
            None if blame.fault.is_from_outside() => Suspect::Outsider,
            None => Suspect::Records,
        };
        let (blame, outage) = match self.of_log.fail(suspect, rules) {
            Verdict::Again => (blame, None),
            Verdict::Outage => (blame, Some(self.outage())),
            // Without any record it has to end well. Else it would fail on all of them.
            Verdict::SetAside => match attempt(self.consumer, (self.way, Portion::Next(0)), self.command)
                .await?
            {
                Ended::Wrongly(broken) => {
                    (broken, Some("The command fails also without a record, so none is set aside".to_owned()))
                }
                _ => return self.set_aside(&blame, rules).await,
            },
        };
        // Who waits for an end has to hear that none comes.
        if outage.is_some() && self.way.until_end {
            return Err(self.end(&blame, outage));
        }
        let (pause, outage) = (self.of_log.pause(), outage.map(|why| format!(". {why}")).unwrap_or_default());
        self.tell(&format!("{}; again in {}{outage}", blame.reason(), time(pause)));
        sleep(pause).await;
        Ok(())
    }

    async fn set_aside(&mut self, blame: &Blame, rules: Rules) -> Result<(), Failure> {
        self.of_log.go_on();
        let record = blame.suspect().expect("only such a record is set aside");
        self.consumer.set_aside(record, blame.reason()).await?;
        self.consumer.rewind().await?;
        let attempts = count(rules.failures.into(), "attempt");
        self.tell(&format!("{}: offset {record} is set aside after {attempts}", blame.reason()));
        self.way.aside.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Tells the user why the group stops at this record, and how to go on.
    fn outage(&self) -> String {
        let group = self.consumer.group();
        format!(
            "Offset {} is not set aside, because the command has also failed on the {} before it. When it works again, \
             `sequor consumer set-aside {} --retry` brings those back. If the records are at fault, raise \
             --set-aside-in-a-row",
            group.position,
            count(group.aside_in_a_row.into(), "record"),
            shell::word(group.family().as_ref())
        )
    }

    /// The error with which the member ends: its exit code is the one of the command.
    fn end(&self, blame: &Blame, way_on: Option<String>) -> Failure {
        let (group, fault) = (self.consumer.group(), &blame.fault);
        let way_on = way_on.unwrap_or_else(|| fault.way_on(&group.name, group.position, blame.record));
        let failure =
            Failure::Told { exit: Exit::Error, text: format!("{fault}. {way_on}"), causes: causes(fault) };
        let Some(code) = fault.code() else { return failure };
        // What it means is in the code.
        let _told = failure.report("sequor");
        Failure::Code(code)
    }
}

/// Moves the group behind the records that were written meanwhile, up to the first one that it has to process: above
/// all, those are its own results. Partitions stay together at the end of the run, so that the group can get another
/// number of them.
async fn pass(client: &Client, consumer: &mut Consumer, end: Offset) -> Result<(), Failure> {
    let end = match consumer.group().filter.partition {
        Some(_) => end,
        None => client.end().await?.end,
    };
    let next = match consumer.next_before(end).await {
        // The next member does it.
        Err(ConsumerError::Superseded) if consumer.is_revoked() => return Ok(()),
        next => next?.map_or(end, |record| record.offset),
    };
    if next > consumer.group().position {
        consumer.commit_up_to(next, []).await?;
    }
    Ok(())
}

impl Blame {
    /// What went wrong, with the last line that the command has said.
    fn reason(&self) -> String {
        let mut reason = self.fault.to_string();
        let causes = causes(&self.fault);
        causes.iter().chain(&self.said).for_each(|more| reason += &format!(": {more}"));
        reason
    }

    /// Whether one of the records that the command had can be the cause.
    fn may_be_of_record(&self) -> bool {
        self.record.is_some() && !self.fault.is_from_outside() && !self.fault.is_lasting()
    }

    /// The record that is the cause, if any is.
    fn suspect(&self) -> Option<Offset> {
        self.record.filter(|_| self.is_alone && self.may_be_of_record())
    }
}
