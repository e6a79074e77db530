//! Watches a program's configuration: prints the values of all keys with a prefix, and then every change.
//!
//! ```text
//! cargo run --example configuration -- config/
//! sequor kv put config/mode fast    # in another terminal
//! ```

use std::{collections::BTreeMap, error::Error};

use sequor_client::{Client, Config, KeyRange, WatchEvent, WatchQuery};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let prefix = std::env::args().nth(1).ok_or("usage: configuration PREFIX")?;
    let client = Client::connect(&Config::find()?).await?;
    let mut watcher = client.kv().watch(WatchQuery::new(KeyRange::prefix(prefix)).with_snapshot()).await?;
    let mut settings = BTreeMap::new();
    loop {
        match watcher.recv().await? {
            WatchEvent::Reset => settings.clear(),
            WatchEvent::Changed(change) => match change.current.value {
                Some(value) => _ = settings.insert(change.current.key, value),
                None => _ = settings.remove(&change.current.key),
            },
            // The settings are now consistent as of one revision, and ready to use.
            WatchEvent::Progress(revision) => println!("revision {revision}: {settings:?}"),
        }
    }
}
