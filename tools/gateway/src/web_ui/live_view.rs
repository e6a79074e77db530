//! A view that the web UI has selected, such as a set of keys. It is refreshed when its data changes, but no faster
//! than a user can follow.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use sequor_cli_common::{
    cluster_monitor::printable_excerpt,
    exit_codes::{CliError, CliExitCode},
    terminal::humanize::format_count_with_noun,
};
use sequor_client::Client;
use serde::Serialize;
use serde_json::json;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::shared_feeds::json_line;

/// Delay between a change and the next refresh.
const REFRESH_DELAY: Duration = Duration::from_millis(400);
/// Backoff after a failed refresh.
const ERROR_BACKOFF: Duration = Duration::from_secs(2);
/// Timeout of a read, and maximum time to wait for a change before refreshing anyway.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The data of one view, as sent to the web UI. The default value is the empty view.
pub(super) trait WebUiView: Default + Serialize + Send {
    /// The JSON field that holds this view in a line of the feed.
    const NAME: &str;
    /// The selection that the user has made for this view.
    type Selection: Sync;

    /// Reads the current data. Returns a future that completes when the data changes.
    fn refresh(
        &mut self,
        client: &Client,
        selection: &Self::Selection,
    ) -> impl Future<Output = Result<BoxFuture<'static, ()>, CliError>> + Send;
}

/// Formats the value of a record or key for display.
pub(super) fn format_value(bytes: &[u8]) -> String {
    match str::from_utf8(bytes) {
        Ok(_) => printable_excerpt(bytes),
        Err(_) => format!("(binary: {})", format_count_with_noun(bytes.len() as u64, "byte")),
    }
}

/// Publishes a view whenever it changes. The last data stays visible during an outage, and is cleared if the user loses
/// permission.
pub(super) async fn publish_view<S: WebUiView>(
    client: Client,
    selection: S::Selection,
    sender: watch::Sender<Bytes>,
) {
    let mut view = S::default();
    loop {
        let timed_out = |_| Err(CliExitCode::Unreachable.with_message("no response from a leader"));
        let result = timeout(READ_TIMEOUT, view.refresh(&client, &selection)).await.unwrap_or_else(timed_out);
        if let Err(CliError::Message { exit: CliExitCode::NotAllowed, .. }) = result {
            view = S::default();
        }

        let mut view_json = json!(view);
        view_json["error"] =
            result.as_ref().err().map(|failure| printable_excerpt(failure.to_string().as_bytes())).into();
        let next = json_line(&json!({ S::NAME: view_json }));
        sender.send_if_modified(|last| std::mem::replace(last, next) != *last);

        let pause = match result {
            Ok(change) => {
                let _none = timeout(READ_TIMEOUT, change).await;
                REFRESH_DELAY
            }
            Err(_) => ERROR_BACKOFF,
        };
        sleep(pause).await;
    }
}
