//! Duties: what has to be done once for a whole cluster. One gateway at a time has a duty: it holds a lock. If it dies,
//! the next one looks at everything anew, so nothing is missed, and something may be done twice.

use std::time::Duration;

use sequor_client::{Keys, Watch, Watched};
use tokio::time::sleep;

use crate::{server::refusal::causes, streams::Streams};

/// How long others wait when the gateway with the duty dies.
const TTL: Duration = Duration::from_secs(10);
/// Pause after the cluster has not answered.
const PAUSE: Duration = Duration::from_secs(1);

/// A duty.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Duty {
    /// The lock of who has it.
    pub(crate) lock: &'static str,
    /// There is nothing to do before there are keys that begin like this. Most clusters have none, and need no lock.
    pub(crate) keys: &'static str,
    /// What cannot be done if it fails.
    pub(crate) what: &'static str,
}

/// What has to be done. It ends only when it fails.
pub(crate) trait Work: Future<Output = Result<(), String>> + Send {}
impl<W: Future<Output = Result<(), String>> + Send> Work for W {}

impl Duty {
    /// Does the duty as long as this gateway runs.
    pub(crate) async fn attend<W: Work>(self, streams: Streams, work: impl Fn(Streams) -> W + Send + Sync) {
        let mut told = None;
        loop {
            let ended = self.attend_once(&streams, &work).await.err();
            if let Some(error) = ended.as_ref().filter(|_| ended != told) {
                tracing::warn!("this gateway cannot {}: {error}", self.what);
            }
            told = ended;
            sleep(PAUSE).await;
        }
    }

    async fn attend_once<W: Work>(
        self,
        streams: &Streams,
        work: impl Fn(Streams) -> W + Send + Sync,
    ) -> Result<(), String> {
        let watch = Watch::new(Keys::prefix(self.keys)).with_snapshot();
        let mut watcher = streams.kv().watch(watch).await.map_err(|error| causes(&error))?;
        while !matches!(watcher.next().await.map_err(|error| causes(&error))?, Watched::Changed(_)) {}
        drop(watcher);
        let locking = streams.shared.client.lock(self.lock).ttl(TTL);
        let lock = locking.acquire().await.map_err(|error| causes(&error))?;
        let ended = tokio::select! {
            () = lock.lost() => Err("another gateway does it".to_owned()),
            ended = work(streams.clone()) => ended,
        };
        // It ends by itself if this fails.
        let _later = lock.release().await;
        ended
    }
}
