//! The lock of a server (MariaDB), where no transaction can keep a runner out that was replaced.
//!
//! ```text
//!   the next runner:   raise the token  ─►  get the lock, or end the session that has it  ─►  work
//!   each statement:    is the token still mine?  ─►  send it, in the session that has the lock
//! ```
//!
//! 1. The lock is free only when its session is gone and the last statement of it has ended.
//! 2. A runner raises the token before it gets the lock, and ends a session only if the token is still its own
//!    afterwards. So nobody ends the session of a newer one.
//! 3. A runner that wakes up after it was replaced has no connection any more. Whatever it sends is not heard.
//! 4. A user who cannot see what that session does asks the table whether a statement is open that stands alone.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{Target, TargetError};
use crate::database::{Database, DatabaseError, Doing};
use sequor_cli_common::program::print_progress;

/// Longest wait until a session that was ended is gone. What it has written has to be undone first.
const END_TIMEOUT: Duration = Duration::from_secs(600);
/// After so long, people hear which session is waited for.
const SILENCE: Duration = Duration::from_secs(2);
/// Pause between two looks at the lock.
const LOOK: Duration = Duration::from_millis(200);

impl Target {
    /// Waits until nobody before this runner still works here. A statement that stands alone may go on to its end.
    pub(super) async fn hold(&mut self) -> Result<(), TargetError> {
        let (mut begun, mut told) = (Instant::now(), String::new());
        loop {
            let Database::Mariadb(mariadb) = &mut self.database else { return Ok(()) };
            let Err(holder) = mariadb.lock().await? else { return Ok(()) };
            self.raise().await?;
            let is_hidden = holder.as_ref().is_some_and(|holder| holder.doing == Doing::Hidden);
            let may_be_alone = is_hidden && self.states().await?.values().any(|state| state.is_open);
            let Database::Mariadb(mariadb) = &mut self.database else { return Ok(()) };
            let id = holder.as_ref().map_or("", |holder| &holder.id);
            let (what, is_due) = match holder.as_ref().map(|holder| (holder, &holder.doing)) {
                Some((_, Doing::Alone(sql))) => {
                    // That may take hours.
                    begun = Instant::now();
                    (format!("what the runner before has begun: {sql}"), true)
                }
                Some(_) if may_be_alone => {
                    let what = format!(
                        "the connection {id} of the runner before: it has begun a statement, and this user needs the \
                         privilege PROCESS to see whether that still runs. If it does not, end the connection: `KILL \
                         CONNECTION {id}`"
                    );
                    (what, false)
                }
                Some((holder, _)) if !mariadb.end(holder).await? => {
                    let what = format!(
                        "the connection {id} of the runner before: this user needs the privilege CONNECTION ADMIN to \
                         end it. Have somebody end it: `KILL CONNECTION {id}`"
                    );
                    (what, false)
                }
                _ => (format!("the end of the connection {id} of the runner before"), false),
            };
            if begun.elapsed() > END_TIMEOUT {
                return Err(DatabaseError::Refused(format!("it has waited in vain for {what}")).into());
            }
            if (is_due || begun.elapsed() > SILENCE) && told != what {
                print_progress(&format!("waits for {what}"));
                told = what;
            }
            sleep(LOOK).await;
        }
    }

    /// Forgets what an earlier script has set in this connection.
    pub(super) async fn renew(&mut self) -> Result<(), TargetError> {
        let Database::Mariadb(mariadb) = &mut self.database else { return Ok(()) };
        mariadb.renew().await?;
        self.hold().await
    }
}
