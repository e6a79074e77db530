//! The web UI's overview feed: one line per poll, with the state of the `sequor dev` buttons if there are any.

use std::{path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use sequor_cli_common::{
    cluster_monitor::{ClusterOverview, OverviewPoller},
    web_ui_demo_actions::{self, DemoClusterState, DemoUiCommand},
};
use sequor_client::Client;
use serde::Serialize;
use tokio::{
    sync::{Notify, watch},
    time::{sleep, timeout},
};

use super::shared_feeds::json_line;

/// Timeout for a request to `sequor dev`.
const DEV_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay between a button press and the poll that shows its effect.
const POLL_DELAY_AFTER_PRESS: Duration = Duration::from_millis(50);

#[derive(Debug, Serialize)]
struct OverviewLine {
    overview: ClusterOverview,
    panel: Option<DemoClusterState>,
}

/// Polls the cluster and publishes an overview each time, until the client is closed.
pub(super) async fn publish_overviews(
    client: Client,
    dev: Option<PathBuf>,
    pressed: Arc<Notify>,
    sender: watch::Sender<Bytes>,
) {
    let Ok(mut poller) = OverviewPoller::new(client).await else { return };
    let mut panel = None;
    loop {
        // Query `sequor dev` first. Otherwise the UI could show more acknowledged records than the brokers have.
        if let Some(dir) = &dev
            && let Ok(Ok(response)) =
                timeout(DEV_TIMEOUT, web_ui_demo_actions::send_command(dir, &DemoUiCommand::Look)).await
        {
            panel = Some(response.panel);
        }

        let overview = poller.poll().await;
        sender.send_replace(json_line(&OverviewLine { overview, panel: panel.clone() }));
        tokio::select! {
            () = poller.wait_for_next_poll() => {}
            () = pressed.notified() => sleep(POLL_DELAY_AFTER_PRESS).await,
        }
    }
}
