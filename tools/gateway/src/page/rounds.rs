//! The overview for pages: a line for each round, with the state of the buttons if there are any.

use std::{path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use sequor_cli_common::{dev_control::{self, Panel, Press}, overview::{Lookout, Overview}};
use sequor_client::Client;
use serde::Serialize;
use tokio::{
    sync::{Notify, watch},
    time::{sleep, timeout},
};

use super::audience::line;

/// Longest wait for `dev`.
const PATIENCE: Duration = Duration::from_secs(1);
/// From a press to the round that shows what has come of it.
const AFTER_A_PRESS: Duration = Duration::from_millis(50);

#[derive(Debug, Serialize)]
struct Round {
    overview: Overview,
    panel: Option<Panel>,
}

/// Makes rounds until the client is closed.
pub(super) async fn follow(
    client: Client,
    dev: Option<PathBuf>,
    pressed: Arc<Notify>,
    tell: watch::Sender<Bytes>,
) {
    let Ok(mut lookout) = Lookout::new(client).await else { return };
    let mut panel = None;
    loop {
        // First this: else the page would show more records as confirmed than its brokers have.
        if let Some(dir) = &dev
            && let Ok(Ok(looked)) = timeout(PATIENCE, dev_control::press(dir, &Press::Look)).await
        {
            panel = Some(looked.panel);
        }
        let overview = lookout.look().await;
        tell.send_replace(line(&Round { overview, panel: panel.clone() }));
        tokio::select! {
            () = lookout.rest() => {}
            () = pressed.notified() => sleep(AFTER_A_PRESS).await,
        }
    }
}
