//! Gives each script a session of its own, and runs the script's transactions in it.
//!
//! A script starts on a new connection, so its result does not depend on the scripts that the same run applied before.

use tokio::time::{Instant, sleep};

use super::{
    ApplyScriptError, LOCK_RETRY_DELAY, LOCK_RETRY_TIMEOUT, LOCK_WAIT_SECONDS, TargetDatabase,
    lock_timeout_error,
};
use crate::{
    database::{DatabaseConnection, DatabaseError},
    sql_splitter::{
        Dialect, STATEMENT_SEPARATOR, ScriptPart, SqlError, changes_session, check_resumable, mariadb,
        postgres, session_setting_statements,
        stored_code::{StoredCode, reachable_code},
    },
};

impl TargetDatabase {
    /// Replaces the connection with a new one. The caller must do so between two scripts.
    ///
    /// # Errors
    /// Returns [`ApplyScriptError::Superseded`] if another runner has taken over, or a database error.
    pub(crate) async fn renew_session(&mut self) -> Result<(), ApplyScriptError> {
        self.connection.end_session().await;
        self.script_settings.clear();
        self.connection = Box::pin(self.address.connect(&self.tag)).await?;
        let holder = self.read_fence_row().await?.filter(|holder| self.owns_fence_row(holder));
        holder.map(drop).ok_or(ApplyScriptError::Superseded)
    }

    /// Checks that this connection can provide the session that the parts from `first` on expect.
    ///
    /// # Errors
    /// Fails if a part needs state that was lost in an interruption, or that a pooler does not keep.
    pub(crate) fn check_session(&self, parts: &[ScriptPart], first: usize) -> Result<(), SqlError> {
        if let DatabaseConnection::Postgres(connection) = &self.connection
            && connection.session.is_pooled
        {
            postgres::check_for_pooler(parts, first, connection.session.lacks_url_settings)?;
        }
        check_resumable(parts, first, self.dialect())
    }

    /// Returns a routine, a trigger or a block that `parts` may run, and that may change the session of `later`.
    async fn find_session_change(
        &mut self,
        parts: &[ScriptPart],
        later: &[ScriptPart],
    ) -> Result<Option<StoredCode>, DatabaseError> {
        let dialect = self.dialect();
        if parts.is_empty() || dialect == Dialect::Sqlite {
            return Ok(None);
        }
        let code = reachable_code(parts, self.connection.read_stored_code().await?, dialect);
        let reads_last_id =
            later.iter().any(|(ScriptPart::Transactional(sql) | ScriptPart::Standalone(sql, _))| {
                sql.to_uppercase().contains("LAST_INSERT_ID")
            });
        Ok(code.into_iter().find(|code| reads_last_id || code.may_change_session(dialect)))
    }

    /// Checks that no stored code may have changed the lost session that applied the parts before `first`.
    pub(super) async fn check_no_state_was_lost(
        &mut self,
        parts: &[ScriptPart],
        first: usize,
    ) -> Result<(), ApplyScriptError> {
        if let Some(ScriptPart::Transactional(next) | ScriptPart::Standalone(next, _)) = parts.get(first)
            && let Some(code) = self.find_session_change(&parts[..first], &parts[first..]).await?
        {
            let next = next.lines().next().unwrap_or_default().chars().take(100).collect();
            return Err(ApplyScriptError::SessionLost { code: code.description(), next });
        }
        Ok(())
    }

    /// Checks that `sql` runs no stored code whose changes to a pooled session would be lost or left behind. The runner
    /// can neither pass them to a later part, nor undo them after a standalone statement.
    pub(super) async fn check_stored_code_for_pooler(
        &mut self,
        sql: &str,
        is_last_transaction: bool,
    ) -> Result<(), DatabaseError> {
        if !self.connection.is_pooled() {
            return Ok(());
        }

        let catalog = self.connection.read_stored_code().await?;
        for code in reachable_code(&[ScriptPart::Transactional(sql.to_owned())], catalog, Dialect::Postgres) {
            // The catalog still has the source of what `sql` will drop.
            let Some(source) = &code.source else { continue };
            let obstacle = if postgres::computes_setting_name(source) {
                "computes the name of a setting, which behind a pooler would stay in the session of other clients"
            } else if !is_last_transaction && postgres::routine_leaves_session_state(source) {
                "changes the session, which behind a pooler does not last beyond a commit"
            } else {
                continue;
            };
            let subject = code.description();
            return Err(DatabaseError::Rejected(format!(
                "{subject} {obstacle}. Connect directly to the server"
            )));
        }
        Ok(())
    }

    /// Prepares a new session for the parts from `first` on, by replaying the settings of the earlier parts.
    pub(super) async fn prepare_session(
        &mut self,
        parts: &[ScriptPart],
        first: usize,
    ) -> Result<(), ApplyScriptError> {
        self.check_session(parts, first)?;
        self.acquire_advisory_lock().await?;
        self.script_settings =
            session_setting_statements(parts.get(..first).unwrap_or_default(), self.dialect());
        if !self.connection.is_pooled() {
            for setting in &self.script_settings {
                self.connection.run_script(setting).await?;
            }
        }
        Ok(())
    }

    /// Returns whether the script has chosen a lock timeout, which then replaces the runner's.
    pub(super) fn script_sets_lock_timeout(&self) -> bool {
        let words = self
            .script_settings
            .iter()
            .flat_map(|sql| sql.split(|ch: char| !ch.is_alphanumeric() && ch != '_'));
        words.map(str::to_lowercase).any(|word| word == "lock_timeout" || word == "lock_wait_timeout")
    }

    /// Updates the history table in one transaction that checks the fencing token.
    pub(super) async fn run_fenced(&mut self, history_sql: &str) -> Result<(), ApplyScriptError> {
        self.run_fenced_part(&[ScriptPart::Transactional(String::new())], 0, history_sql).await
    }

    /// Like [`Self::run_fenced`], but first executes the part `at` of a script. If a statement waits too long for a
    /// lock, rolls back and retries, because readers of the table would queue behind it.
    pub(super) async fn run_fenced_part(
        &mut self,
        parts: &[ScriptPart],
        at: usize,
        history_sql: &str,
    ) -> Result<(), ApplyScriptError> {
        let (ScriptPart::Transactional(sql) | ScriptPart::Standalone(sql, _)) = &parts[at];
        let started = Instant::now();
        let mut has_reported = false;
        loop {
            let ended = self.try_run_fenced(sql, history_sql, at + 1 == parts.len()).await;
            if ended.is_err() {
                self.rollback().await;
            }
            let Err(ApplyScriptError::Database(DatabaseError::Locked(text))) = ended else { return ended };
            if started.elapsed() > LOCK_RETRY_TIMEOUT {
                return Err(lock_timeout_error(&text, started).into());
            }
            self.report_lock_wait(&text, &mut has_reported);
            sleep(LOCK_RETRY_DELAY).await;

            // Only PostgreSQL rolls back the session state too.
            if self.dialect() != Dialect::Postgres
                && (changes_session(sql, self.dialect())
                    || self.find_session_change(&parts[at..=at], &[]).await?.is_some())
            {
                self.renew_session().await?;
                self.check_no_state_was_lost(parts, at).await?;
                Box::pin(self.prepare_session(parts, at)).await?;
            }
        }
    }

    async fn try_run_fenced(
        &mut self,
        sql: &str,
        history_sql: &str,
        is_last_part: bool,
    ) -> Result<(), ApplyScriptError> {
        let replayed =
            if self.connection.is_pooled() && !sql.is_empty() { &self.script_settings[..] } else { &[] };
        let sql =
            replayed.iter().map(String::as_str).chain([sql]).collect::<Vec<_>>().join(STATEMENT_SEPARATOR);
        let (preamble, sql) = match self.dialect() {
            Dialect::Postgres => postgres::split_preamble(&sql)?,
            Dialect::Mariadb => mariadb::split_preamble(&sql)?,
            Dialect::Sqlite => (String::new(), sql),
        };

        if self.dialect() == Dialect::Mariadb {
            // A serializable transaction would lock the row that it reads.
            self.check_fencing_token().await?;
            self.begin(&preamble, &sql).await?;
        } else {
            self.begin(&preamble, &sql).await?;
            self.check_fencing_token().await?;
        }
        if let DatabaseConnection::Postgres(postgres) = &mut self.connection {
            postgres.verify_schema(&self.quoted_history_table).await?;
        }

        if !sql.is_empty() {
            self.check_stored_code_for_pooler(&sql, is_last_part).await?;
            self.connection.run_script(&sql).await?;
        }
        if !history_sql.is_empty() {
            self.connection.run_as_runner(history_sql).await?;
        }
        Ok(self.connection.commit().await?)
    }

    async fn check_fencing_token(&mut self) -> Result<(), ApplyScriptError> {
        let table = &self.quoted_history_table;
        let own = self.own_fence_row_condition();
        let is_ours = if self.dialect() == Dialect::Mariadb {
            // Only read the fence row, without locking it. The next runner raises the token before it gets the advisory
            // lock, and must not block on this transaction.
            self.connection
                .query_value(&format!("SELECT token FROM {table} WHERE {own} LIMIT 1"))
                .await?
                .is_some()
        } else {
            let raised = format!("UPDATE {table} SET token = {} WHERE {own}", self.tag.fencing_token);
            self.connection.run_as_runner(&raised).await?.rows_affected == 1
        };
        if is_ours { Ok(()) } else { Err(ApplyScriptError::Superseded) }
    }

    /// Starts a transaction with a lock timeout. See [`DatabaseConnection::begin`] for the arguments.
    pub(super) async fn begin(&mut self, preamble: &str, script: &str) -> Result<(), DatabaseError> {
        let needs_timeout = self.connection.is_pooled() || !self.script_sets_lock_timeout();
        if needs_timeout && self.dialect() == Dialect::Mariadb {
            self.connection.set_lock_timeout(LOCK_WAIT_SECONDS).await?;
        }
        self.connection.begin(preamble, script).await?;
        if needs_timeout && self.dialect() == Dialect::Postgres {
            self.connection.run(&format!("SET LOCAL lock_timeout = '{LOCK_WAIT_SECONDS}s'")).await?;
        }
        Ok(())
    }

    pub(super) async fn rollback(&mut self) {
        // Ignore errors: no rollback is needed if no transaction is open, or if the connection is gone.
        let _ignored = self.connection.rollback().await;
    }
}
