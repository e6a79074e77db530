//! The advisory lock for MariaDB, where a transaction cannot fence a superseded runner.
//!
//! ```text
//!   a new runner:     raise the fencing token  ─►  acquire the lock, or kill the session that holds it  ─►  work
//!   each statement:   check that its token is still current  ─►  send it in the session that holds the lock
//! ```
//!
//! 1. The lock is released only when its session is gone and that session's last statement has finished.
//! 2. A runner raises the fencing token before it takes the lock, and kills a session only if the token is then still
//!    its own. So a newer runner's session is never killed.
//! 3. A superseded runner that wakes up has lost its connection, so nothing that it sends is executed.
//! 4. If the user cannot see what the holding session executes, the runner checks the history table for an in-doubt
//!    standalone statement.

use std::time::Duration;

use sequor_cli_common::process_lifecycle::print_progress;
use tokio::time::{Instant, sleep};

use super::{ApplyScriptError, TargetDatabase};
use crate::database::{DatabaseConnection, DatabaseError, SessionActivity};

/// How long to wait for a killed session to end. Its writes must be rolled back first.
const KILL_TIMEOUT: Duration = Duration::from_secs(600);
/// The delay before reporting which session the runner is waiting for.
const REPORT_DELAY: Duration = Duration::from_secs(2);
/// The interval for polling the lock.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

impl TargetDatabase {
    /// Takes the advisory lock, waiting until no previous runner is still executing. A standalone statement is allowed
    /// to finish.
    pub(super) async fn acquire_advisory_lock(&mut self) -> Result<(), ApplyScriptError> {
        let mut started = Instant::now();
        let mut last_reported = String::new();
        loop {
            let DatabaseConnection::Mariadb(mariadb) = &mut self.connection else { return Ok(()) };
            let Err(holder) = mariadb.try_advisory_lock().await? else { return Ok(()) };

            self.raise_fencing_token().await?;
            let is_hidden = holder.as_ref().is_some_and(|holder| holder.activity == SessionActivity::Hidden);
            let may_be_standalone =
                is_hidden && self.read_script_states().await?.values().any(|state| state.is_in_doubt);
            let DatabaseConnection::Mariadb(mariadb) = &mut self.connection else { return Ok(()) };

            let id = holder.as_ref().map_or("", |holder| &holder.session_id);
            let (what, report_now) = match holder.as_ref().map(|holder| (holder, &holder.activity)) {
                Some((_, SessionActivity::Standalone(sql))) => {
                    // A standalone statement may take hours, so restart the timeout while it runs.
                    started = Instant::now();
                    (format!("a statement that the previous runner started: {sql}"), true)
                }
                Some(_) if may_be_standalone => {
                    let what = format!(
                        "connection {id} of the previous runner: it started a statement, and this user needs the \
                         PROCESS privilege to see whether that is still running. If it is not, run `KILL \
                         CONNECTION {id}`"
                    );
                    (what, false)
                }
                Some((holder, _)) if !mariadb.kill_session(holder).await? => {
                    let what = format!(
                        "connection {id} of the previous runner: this user needs the CONNECTION ADMIN privilege \
                         to kill it. An administrator can run `KILL CONNECTION {id}`"
                    );
                    (what, false)
                }
                _ => (format!("connection {id} of the previous runner to close"), false),
            };
            if started.elapsed() > KILL_TIMEOUT {
                return Err(DatabaseError::Rejected(format!("timed out waiting for {what}")).into());
            }

            if (report_now || started.elapsed() > REPORT_DELAY) && last_reported != what {
                print_progress(&format!("waiting for {what}"));
                last_reported = what;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
