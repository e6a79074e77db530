//! Applies or reverts a script part by part, resuming where the previous runner stopped.

use sequor_migrate_state::MigrationScript;

use super::{ApplyScriptError, REVERT_PREFIX, ScriptState, TargetDatabase, foreign_history::Adoption};
use crate::{
    database::DatabaseConnection,
    options::ResumeArgs,
    placeholders::Placeholders,
    sql_splitter::{Dialect, ScriptPart, session_setting_statements},
};

/// The parts of an up script or a down script, ready to execute.
#[derive(Debug)]
pub(super) struct ScriptPlan<'a> {
    pub(super) script: &'a str,
    /// The digest of the up script, or an empty string for a down script.
    up_script_digest: String,
    parts: Vec<ScriptPart>,
}

impl ScriptPlan<'_> {
    fn is_revert(&self) -> bool {
        self.up_script_digest.is_empty()
    }
}

/// Returns the digest of the parts that a runner has started. The rest of the script may still change.
fn digest_of_parts(parts: &[ScriptPart]) -> String {
    let text = |part: &ScriptPart| match part {
        ScriptPart::Transactional(sql) | ScriptPart::Standalone(sql, _) => sql.clone(),
    };
    let up = parts.iter().map(text).collect::<Vec<_>>().join("\n;\n");
    MigrationScript { name: String::new(), up, down: None }.digest()
}

impl TargetDatabase {
    pub(crate) fn dialect(&self) -> Dialect {
        match self.connection {
            DatabaseConnection::Postgres(_) => Dialect::Postgres,
            DatabaseConnection::Sqlite(_) => Dialect::Sqlite,
            DatabaseConnection::Mariadb(_) => Dialect::Mariadb,
        }
    }

    /// Returns whether the recorded `state` matches this version of the script. If the script is not fully applied,
    /// only its started parts must match.
    pub(crate) fn script_matches_state(
        &self,
        script: &MigrationScript,
        state: &ScriptState,
        placeholders: &Placeholders,
    ) -> bool {
        let started = state.applied_part_count + usize::from(state.is_in_doubt);
        state.digest == placeholders.digest(script)
            || (!state.is_done
                && placeholders.substitute_and_split(&script.name, &script.up, self.dialect()).is_ok_and(
                    |parts| {
                        started == 0
                            || parts
                                .get(..started)
                                .is_some_and(|parts| state.digest == digest_of_parts(parts))
                    },
                ))
    }

    /// Returns the number of parts of a script, if it has several and the database commits each one implicitly
    /// (MariaDB).
    pub(crate) fn non_atomic_part_count(
        &self,
        script: &MigrationScript,
        placeholders: &Placeholders,
    ) -> Option<usize> {
        let is_mariadb = matches!(self.connection, DatabaseConnection::Mariadb(_));
        let count = placeholders.substitute_and_split(&script.name, &script.up, self.dialect()).ok()?.len();
        (is_mariadb && count > 1).then_some(count)
    }

    /// Applies the remaining parts of a script. Returns a description if the outcome of an in-doubt statement was
    /// resolved.
    ///
    /// # Errors
    /// Returns [`ApplyScriptError`] if the script is invalid or conflicts with its recorded state, if a statement
    /// fails, or if this runner was superseded. The open transaction is rolled back.
    pub(crate) async fn apply(
        &mut self,
        script: &MigrationScript,
        state: Option<&ScriptState>,
        placeholders: &Placeholders,
        resume: &ResumeArgs,
    ) -> Result<Option<String>, ApplyScriptError> {
        let parts = placeholders.substitute_and_split(&script.name, &script.up, self.dialect())?;
        // A repeatable script that was applied with another text starts from its beginning.
        let state = state.filter(|state| !(state.is_done && script.is_repeatable()));
        if state.is_some_and(|state| state.is_reverting) {
            return Err(ApplyScriptError::PartiallyReverted);
        }
        if state.is_some_and(|state| !self.script_matches_state(script, state, placeholders)) {
            return Err(ApplyScriptError::AppliedPartChanged);
        }

        let plan = ScriptPlan { script: &script.name, up_script_digest: placeholders.digest(script), parts };
        let first = state.map_or(0, |state| state.applied_part_count);
        self.execute_plan(
            &plan,
            first,
            state.filter(|state| state.is_in_doubt).map(|state| &*state.schema_hashes_before_ddl),
            resume,
        )
        .await
    }

    /// Reverts a script, resuming where the previous runner stopped.
    ///
    /// # Errors
    /// Returns [`ApplyScriptError`] if the down script is invalid, if a statement fails, or if this runner was
    /// superseded.
    pub(crate) async fn revert_script(
        &mut self,
        name: &str,
        down: &str,
        state: &ScriptState,
        placeholders: &Placeholders,
        resume: &ResumeArgs,
    ) -> Result<(), ApplyScriptError> {
        let plan = ScriptPlan {
            script: name,
            up_script_digest: String::new(),
            parts: placeholders.substitute_and_split(name, down, self.dialect())?,
        };
        let evidence_before =
            (state.is_reverting && state.is_in_doubt).then_some(&*state.schema_hashes_before_ddl);
        self.renew_session().await?;
        self.execute_plan(&plan, state.reverted_part_count, evidence_before, resume).await.map(drop)
    }

    /// Executes a script's parts, starting at part `first`. If that part is in doubt, `evidence_before` is the state
    /// that was recorded before it started.
    async fn execute_plan(
        &mut self,
        plan: &ScriptPlan<'_>,
        first: usize,
        mut evidence_before: Option<&str>,
        resume: &ResumeArgs,
    ) -> Result<Option<String>, ApplyScriptError> {
        let is_confirmed = resume.resume_in_new_session.as_deref() == Some(plan.script);
        if !is_confirmed {
            Box::pin(self.check_no_state_was_lost(&plan.parts, first)).await?;
        }
        self.prepare_session(&plan.parts, first).await?;
        let mut resolution = None;
        for (at, part) in plan.parts.iter().enumerate().skip(first) {
            let done = self.record_progress_sql(plan, at + 1, None);
            match self.as_standalone_statement(part, evidence_before.is_some()).await? {
                Some(statement) => {
                    let found = self.apply_standalone(statement, (plan, at), evidence_before.take()).await?;
                    self.run_fenced(&done).await?;
                    if found.is_some() && !is_confirmed {
                        Box::pin(self.check_no_state_was_lost(&plan.parts, at + 1)).await?;
                    }
                    resolution = found.or(resolution);
                }
                None => self.run_fenced_part(&plan.parts, at, &done).await?,
            }
            self.script_settings.extend(session_setting_statements(&plan.parts[at..=at], self.dialect()));
        }

        if first >= plan.parts.len() {
            self.run_fenced(&self.record_progress_sql(plan, plan.parts.len(), None)).await?;
        }
        Ok(resolution)
    }

    /// Records, in one transaction, that scripts were applied by other means, and which tables are accounted for.
    ///
    /// # Errors
    /// Returns [`ApplyScriptError`] if the write fails, or if this runner was superseded.
    pub(crate) async fn mark_applied(
        &mut self,
        scripts: &[&MigrationScript],
        adoptions: &[(String, Adoption)],
        placeholders: &Placeholders,
    ) -> Result<(), ApplyScriptError> {
        let mut statements: Vec<_> =
            adoptions.iter().map(|(table, adoption)| self.record_adoption_sql(table, adoption)).collect();
        for script in scripts {
            // Another tool may have applied a script that this runner would reject.
            let parts = placeholders
                .substitute_and_split(&script.name, &script.up, self.dialect())
                .unwrap_or_default();
            let plan =
                ScriptPlan { script: &script.name, up_script_digest: placeholders.digest(script), parts };
            statements.push(self.record_progress_sql(&plan, plan.parts.len(), None));
        }
        self.run_fenced(&statements.join("; ")).await
    }

    /// Records an operator's resolution of an in-doubt standalone statement.
    ///
    /// # Errors
    /// Returns [`ApplyScriptError`] if the script is invalid, if the write fails, or if this runner was superseded.
    pub(crate) async fn record_in_doubt_resolution(
        &mut self,
        script: &MigrationScript,
        state: &ScriptState,
        is_done: bool,
        placeholders: &Placeholders,
    ) -> Result<(), ApplyScriptError> {
        let (text, up_script_digest, before) = if state.is_reverting {
            (script.down.as_deref().unwrap_or_default(), String::new(), state.reverted_part_count)
        } else {
            (&*script.up, placeholders.digest(script), state.applied_part_count)
        };
        let plan = ScriptPlan {
            script: &script.name,
            up_script_digest,
            parts: placeholders.substitute_and_split(&script.name, text, self.dialect())?,
        };
        self.run_fenced(&self.record_progress_sql(&plan, before + usize::from(is_done), None)).await
    }

    /// Returns the SQL that records `parts` applied parts in the history table. If `evidence_before` is given, also
    /// marks the next part as in doubt, and stores that state for a later outcome check.
    pub(super) fn record_progress_sql(
        &self,
        plan: &ScriptPlan<'_>,
        parts: usize,
        evidence_before: Option<&str>,
    ) -> String {
        let table = &self.quoted_history_table;
        let token = self.tag.fencing_token;
        let [name, script] =
            [&self.tag.migration_set, plan.script].map(|text| self.connection.quote_literal(text));
        let own = format!("name = {name} AND script = {script}");
        let is_done = evidence_before.is_none() && parts >= plan.parts.len();
        if plan.is_revert() {
            if is_done {
                return format!("DELETE FROM {table} WHERE {own}");
            }
            let evidence = evidence_before.map_or("NULL".to_owned(), |evidence_before| {
                self.connection.quote_literal(&format!("{REVERT_PREFIX}{evidence_before}"))
            });
            return format!(
                "UPDATE {table} SET alone = -{parts}, evidence = {evidence}, done_at = NULL WHERE {own}"
            );
        }

        let started = plan.parts.get(..parts + usize::from(evidence_before.is_some())).unwrap_or(&plan.parts);
        let digest = self.connection.quote_literal(&if is_done {
            plan.up_script_digest.clone()
        } else {
            digest_of_parts(started)
        });
        let evidence = evidence_before
            .map_or("NULL".to_owned(), |evidence_before| self.connection.quote_literal(evidence_before));
        let alone = u8::from(evidence_before.is_some());
        let done_at = if is_done { "CONCAT(CURRENT_TIMESTAMP)" } else { "NULL" };
        format!(
            "DELETE FROM {table} WHERE {own}; \
             INSERT INTO {table} (name, script, digest, token, parts, alone, evidence, done_at) \
             VALUES ({name}, {script}, {digest}, {token}, {parts}, {alone}, {evidence}, {done_at})"
        )
    }
}
