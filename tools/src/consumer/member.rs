//! A member of a group, from its start to its end. It joins its group again if others may have taken its place.

use std::{
    ffi::OsString,
    num::NonZeroU32,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tokio::time::sleep;

use sequor_client::{Client, ConsumerError, Joining, LockError, protocol::Filter};

use super::{
    processing::process,
    sharing::share,
    way::{Way, stopped},
};
use sequor_cli_common::{global::Global, exit::{Exit, Failure}, interruption::Interruptions, terminal::{shell, visible::visible, waiting::say, words::{count, plain_count}}};

/// Pause before a member joins its group again.
const PAUSE: Duration = Duration::from_secs(1);

/// Who processes records, and which.
#[derive(Debug)]
pub(super) struct Member<'a> {
    pub(super) client: &'a Client,
    pub(super) group: &'a str,
    pub(super) joining: Joining,
    /// Into how many the work is divided, if members share it.
    pub(super) partitions: Option<NonZeroU32>,
}

impl Member<'_> {
    /// Processes records until the group is through, the command fails, or somebody stops it.
    pub(super) async fn run(
        &self,
        way: Way,
        command: (&[OsString], &Global),
        interruptions: &mut Interruptions,
    ) -> Result<(), Failure> {
        if way.until_end {
            // To join would be to wait through any outage. Who waits for an end has to hear that there is no cluster.
            interruptions.during(async { Ok(self.client.end().await?) }).await?;
        }
        let mut way = Arc::new(way);
        while let Err(failure) = self.take_part(&mut way, command, interruptions).await {
            if !way.is_over(&failure) {
                return Err(failure);
            }
            let group = visible(self.group);
            if !interruptions.during(self.is_there(&way)).await? {
                // To join it would be to begin it anew.
                return Err(failure.context(format!("somebody has deleted group {group}")));
            }
            say(&format!("joining group {group} again: {failure}"));
        }
        match way.aside.load(Ordering::Relaxed) {
            0 => Ok(()),
            aside => Err(Exit::Error.because(format!(
                "not all is processed: this run has set aside {}. See `sequor consumer set-aside {}`",
                count(aside, "record"),
                shell::word(self.group.as_ref())
            ))),
        }
    }

    /// Joins the group, and processes records as long as this member may.
    async fn take_part(
        &self,
        way: &mut Arc<Way>,
        command: (&[OsString], &Global),
        interruptions: &mut Interruptions,
    ) -> Result<(), Failure> {
        let (joining, told) = (self.joining.clone(), |error| refused(self.group, error));
        match self.partitions {
            Some(partitions) => {
                let shared = async { joining.share(partitions).await.map_err(told) };
                let partitions = interruptions.during(shared).await?;
                self.find_end(way).await?;
                share(self.client, partitions, way, command, interruptions).await
            }
            None => {
                let consumer = interruptions.during(async { joining.join().await.map_err(told) }).await?;
                self.find_end(way).await?;
                process(self.client, consumer, way, command, interruptions).await
            }
        }
    }

    /// Whether somebody has deleted the group, once the cluster can tell.
    async fn is_there(&self, way: &Way) -> Result<bool, Failure> {
        loop {
            sleep(PAUSE).await;
            match self.client.partitions(self.group).await.map_err(Failure::from) {
                Err(failure) if way.is_over(&failure) => {}
                partitions => return Ok(!partitions?.is_empty()),
            }
        }
    }

    /// Notes where the log ends, the first time that this member has joined.
    async fn find_end(&self, way: &mut Arc<Way>) -> Result<(), Failure> {
        if let Some(way) = Arc::get_mut(way).filter(|way| way.until_end && way.end.is_none()) {
            way.end = Some(self.client.end().await?.end);
        }
        Ok(())
    }
}

/// How a group with this filter is begun.
fn flags(filter: &Filter) -> String {
    let producer = filter.producer.as_ref().map(|name| format!("--producer {}", visible(name)));
    let keys = filter.keys.as_ref().map(|keys| format!("--key {}", visible(&String::from_utf8_lossy(keys))));
    let flags: Vec<_> = producer.into_iter().chain(keys).collect();
    if flags.is_empty() {
        "without --producer and --key".to_owned()
    } else {
        format!("with {}", flags.join(" "))
    }
}

/// Why this member cannot join its group.
fn refused(group: &str, error: ConsumerError) -> Failure {
    let shown = visible(group);
    let why = match error {
        ConsumerError::OtherFilter(filter) => format!(
            "group {shown} was begun {}, and has passed all other records. Take another name for another group. Or add \
             --change-filter: then this one goes on at its position, and `sequor consumer seek` takes it back to earlier \
             records",
            flags(&filter)
        ),
        ConsumerError::Divided(partitions) => {
            let has = partitions.map_or("no partitions".to_owned(), |partitions| {
                let count = plain_count(partitions.get().into(), "partition");
                format!("{count}, so start it with --partitions {partitions}")
            });
            format!(
                "group {shown} has {has}. It can get another number when all of them have processed the same records: stop \
                 its members, and run it once as before with --until-end. A group with a state, or with records that are \
                 set aside, keeps its number"
            )
        }
        ConsumerError::Changed => {
            return Exit::Precondition.because(format!(
                "somebody has given group {shown} another filter or another number of partitions while this member \
                 waited or was away. It ends, and leaves the group so. `sequor consumer list` shows how"
            ));
        }
        ConsumerError::Taken(name) if name == group => {
            format!("{shown} is a partition of another group, which processes it")
        }
        ConsumerError::Taken(name) => {
            let name = visible(&name);
            format!(
                "there is a group {name}, and a partition of {shown} would have the same name. Take another name"
            )
        }
        ConsumerError::Lock(LockError::Slots { slots }) => {
            let has = if slots == 1 {
                "without --partitions".to_owned()
            } else {
                format!("with --partitions {slots}")
            };
            format!(
                "other members of group {shown} were started {has}, so start this one like them, or stop them first"
            )
        }
        error => return stopped(error),
    };
    Exit::Precondition.because(format!("nothing was done: {why}"))
}
