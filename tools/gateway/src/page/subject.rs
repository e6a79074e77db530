//! Something that pages have chosen to see, such as some keys. It is looked at again when it has changed, but never
//! more often than people can follow.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use sequor_cli_common::{exit::{Exit, Failure}, overview::excerpt, terminal::words::count};
use sequor_client::Client;
use serde::Serialize;
use serde_json::json;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::audience::line;

/// Pause between a change and the next look.
const PAUSE: Duration = Duration::from_millis(400);
/// Pause after a look that has failed.
const PAUSE_AFTER_TROUBLE: Duration = Duration::from_secs(2);
/// Longest time of a look, and longest wait for a change before the next one.
const PATIENCE: Duration = Duration::from_secs(10);

/// What a page is told of it. The default has nothing.
pub(super) trait Subject: Default + Serialize + Send {
    /// The field of a line in which it stands.
    const NAME: &str;
    /// What a page has chosen.
    type Choice: Sync;

    /// Reads how it is now. The future that it returns waits for a change.
    fn look(
        &mut self,
        client: &Client,
        choice: &Self::Choice,
    ) -> impl Future<Output = Result<BoxFuture<'static, ()>, Failure>> + Send;
}

/// The value of a record or a key, for people.
pub(super) fn value(bytes: &[u8]) -> String {
    match str::from_utf8(bytes) {
        Ok(_) => excerpt(bytes),
        Err(_) => format!("(no text: {})", count(bytes.len() as u64, "byte")),
    }
}

/// Tells of a subject whenever it has changed. It stays through an outage, and goes when the rule for it does.
pub(super) async fn follow<S: Subject>(client: Client, choice: S::Choice, tell: watch::Sender<Bytes>) {
    let mut subject = S::default();
    loop {
        let late = |_| Err(Exit::Unreachable.because("no leader answers"));
        let looked = timeout(PATIENCE, subject.look(&client, &choice)).await.unwrap_or_else(late);
        if let Err(Failure::Told { exit: Exit::NotAllowed, .. }) = looked {
            subject = S::default();
        }
        let mut told = json!(subject);
        told["trouble"] = looked.as_ref().err().map(|failure| excerpt(failure.to_string().as_bytes())).into();
        let next = line(&json!({ S::NAME: told }));
        tell.send_if_modified(|last| std::mem::replace(last, next) != *last);
        let pause = match looked {
            Ok(change) => {
                let _none = timeout(PATIENCE, change).await;
                PAUSE
            }
            Err(_) => PAUSE_AFTER_TROUBLE,
        };
        sleep(pause).await;
    }
}
