//! A member of a group at work: it runs the command until the group is through, and decides what becomes of a record
//! on which the command fails.
//!
//! ```text
//!   the command fails ──► which record was it? ──► the same record again ──► is it the command itself? ──► set aside
//!                         one at a time, then       after a pause,            without any record
//!                         2, 4, 8 ...               up to N times
//! ```
//!
//! All of that only with `--set-aside-after N`. Else the member ends with its command, and says where the group
//! stands.

use std::{ffi::OsString, sync::atomic::Ordering, time::Duration};

use tokio::time::{sleep, timeout};

use sequor_client::{Client, Consumer, ConsumerError, protocol::Offset};

use super::{
    attempt::{Blame, Ended, Portion, attempt},
    member::Way,
};
use crate::{
    exit::{Exit, Failure, causes},
    global::Global,
    interruption::Interruptions,
    visible::visible,
    waiting::say,
    words::{count, time},
};

/// Pause before the command is started again: it doubles with each failure.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// How long a member waits for the cluster to note that its command has failed.
const REPORTED_WITHIN: Duration = Duration::from_secs(5);
/// So many records at a time are as good as no limit. Count.
const RECORDS_ENOUGH: usize = 1000;

/// Runs the command until it has processed what it should, or fails.
pub(super) async fn process(
    client: &Client,
    mut consumer: Consumer,
    way: &Way,
    (command, global): (&[OsString], &Global),
    interruptions: &mut Interruptions,
) -> Result<(), Failure> {
    let group = consumer.group().name.clone();
    let is_partition = consumer.group().filter.partition.is_some();
    if way.state.is_none() && consumer.state().is_some() {
        return Err(Exit::Precondition.because(format!(
            "nothing was done: group {} keeps a state, and its command would not get it. Start it with --state, as before",
            visible(&group)
        )));
    }
    // A member can have several partitions.
    let tell = |what: String| match is_partition {
        true => say(&format!("{}: {what}", visible(&group))),
        false => say(&what),
    };
    // An earlier member may have left the record at fault.
    let mut most = if consumer.group().failures > 0 { 1 } else { usize::MAX };
    let mut pause = PAUSE_MIN;
    loop {
        let retried = consumer.next_retried().await?;
        let is_retried = retried.is_some();
        let portion = retried.map_or(Portion::Next(most), Portion::Retried);
        let ended = attempt(&mut consumer, (way, portion), (command, global), interruptions).await?;
        let blame = match ended {
            Ended::Left | Ended::AtEnd => {
                if let Some(end) = way.end {
                    pass(client, &mut consumer, end).await?;
                }
                return Ok(());
            }
            Ended::AfterPortion if consumer.is_revoked() => {
                // If the cluster does not hear it, the next member waits for the end of the lease.
                let _unheard = consumer.leave().await;
                return Ok(());
            }
            Ended::AfterPortion => {
                if !is_retried {
                    most = if most >= RECORDS_ENOUGH { usize::MAX } else { most * 2 };
                }
                pause = PAUSE_MIN;
                continue;
            }
            Ended::Wrongly(blame) => blame,
        };
        let (is_innocent, is_lasting) = (blame.fault.is_from_outside(), blame.fault.is_lasting());
        let suspect = blame.record.filter(|_| blame.is_alone && !is_innocent && !is_lasting);
        if let Some(record) = suspect.filter(|_| is_retried) {
            consumer.set_aside(record, blame.reason()).await?;
            tell(format!("{}: offset {record} is set aside again", blame.reason()));
            way.aside.fetch_add(1, Ordering::Relaxed);
            consumer.rewind().await?;
            continue;
        }
        // If the cluster does not hear it, `check` still finds records that wait.
        let _unheard = timeout(REPORTED_WITHIN, consumer.report(blame.fault.to_string())).await;
        let Some(limit) = way.set_aside_after.filter(|_| !is_lasting) else {
            return Err(blame.told(&group, consumer.group().position));
        };
        consumer.rewind().await?;
        if !is_innocent {
            most = 1;
        }
        if let Some(record) = suspect
            && consumer.fail().await? >= limit
        {
            // Without any record it has to end well. Else it would fail on all of them.
            let without = (way, Portion::Next(0));
            let ended = attempt(&mut consumer, without, (command, global), interruptions).await?;
            if let Ended::Wrongly(broken) = ended {
                say("the command fails also without a record, so none is set aside");
                return Err(broken.told(&group, consumer.group().position));
            }
            consumer.set_aside(record, blame.reason()).await?;
            consumer.rewind().await?;
            tell(format!(
                "{}: offset {record} is set aside after {}",
                blame.reason(),
                count(limit.into(), "attempt")
            ));
            way.aside.fetch_add(1, Ordering::Relaxed);
            pause = PAUSE_MIN;
            continue;
        }
        tell(format!("{}; again in {}", blame.reason(), time(pause)));
        let lost = consumer.lock().lost();
        tokio::select! {
            interruption = interruptions.next() => return Err(interruption.into()),
            () = lost => return Err(way.unheard()),
            () = sleep(pause) => {}
        }
        pause = (pause * 2).min(PAUSE_MAX);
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

    /// The error with which the member ends: its exit code is the one of the command.
    fn told(self, group: &str, position: Offset) -> Failure {
        let way_on = self.fault.way_on(group, position, self.record);
        let code = self.fault.code();
        let text = format!("{}. {way_on}", self.fault);
        let failure = Failure::Told { exit: Exit::Error, text, causes: causes(&self.fault) };
        match code {
            None => failure,
            Some(code) => {
                // What it means is in the code.
                let _told = failure.report("sequor");
                Failure::Code(code)
            }
        }
    }
}
