//! The methods that this crate adds to [`Client`].

use sequor_client::Client;

use crate::{RebootLock, RunOnceBuilder};

/// Adds tasks and reboot locks to [`Client`].
pub trait JobsExt {
    /// Returns a builder for a named task that runs only once, however many times and from however many processes it is
    /// called. The name has 1 to 249 bytes and no control characters.
    ///
    /// ```no_run
    /// use sequor_jobs::JobsExt;
    ///
    /// # async fn close_month() -> Result<String, std::io::Error> { Ok(String::new()) }
    /// # async fn example(client: sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let done = client.once("invoices/2026-12").run(|_token| close_month()).await?;
    /// println!("{:?}", done.result); // a later call gets the stored result
    /// # Ok(())
    /// # }
    /// ```
    fn once(&self, name: impl Into<String>) -> RunOnceBuilder;

    /// Returns the reboot lock of a fleet, which limits how many of its hosts may be down at once.
    #[must_use]
    fn reboot_lock(&self, fleet: impl Into<String>) -> RebootLock;
}

impl JobsExt for Client {
    fn once(&self, name: impl Into<String>) -> RunOnceBuilder {
        RunOnceBuilder::new(self, name.into())
    }

    fn reboot_lock(&self, fleet: impl Into<String>) -> RebootLock {
        RebootLock::new(self, fleet.into())
    }
}
