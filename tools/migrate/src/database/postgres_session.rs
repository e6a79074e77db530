//! Keeps the session state of a script apart from that of the runner, and from that of a pooler's other clients.
//!
//! On a direct connection, the session belongs to one script. Behind a pooler, the runner has a server connection only
//! for one transaction. It applies the URL's settings locally in each, and undoes the script's changes to the session
//! before the transaction ends. If the runner dies before that, the pooler closes the server connection.

use std::collections::BTreeSet;

use super::{DatabaseError, QueryResult, postgres::PostgresConnection};
use crate::sql_splitter::{Dialect, STATEMENT_SEPARATOR, postgres::reset_setting, split_statements};

/// The settings on which the runner's own statements depend. Setting the first one resets the second.
const RUNNER_SETTINGS: [&str; 4] =
    ["session_authorization", "role", "client_encoding", "standard_conforming_strings"];

/// The settings that were changed in the session. PostgreSQL lists neither the role nor custom settings.
const CHANGED_SETTINGS: &str =
    "pg_catalog.pg_settings WHERE source = 'session' AND name !~ '^transaction_(iso|read|def)'";

/// The routines of PostgreSQL itself have lower OIDs. A body in standard SQL is stored parsed, without its source.
pub(super) const USER_ROUTINES: &str = "\
    (SELECT oid, proname, COALESCE(NULLIF(prosrc, ''), pg_get_functiondef(oid)) AS prosrc FROM pg_proc) routines \
    WHERE oid >= 16384";

/// Matches an assignment to a custom setting, such as `app.tenant`, and captures its name.
const CUSTOM_SETTING_PATTERN: &str =
    r#"set(?:_config\s*\(|\s+session\s|\s+local\s|\s)[\s'"]*([a-z_][\w"]*(?:\."?[a-z_][\w"]*)+)"#;

/// Returns a statement for each object of the session that removes the object.
const CLEANUP_QUERY: &str = "\
    SELECT format('CLOSE %I', name) FROM pg_cursors WHERE name <> '' \
    UNION ALL SELECT format('DEALLOCATE %I', name) FROM pg_prepared_statements \
    UNION ALL SELECT format('DROP %s IF EXISTS %s CASCADE', o.type, o.identity) \
        FROM pg_depend, pg_identify_object(classid, objid, 0) o \
        WHERE refclassid = 'pg_namespace'::regclass AND refobjid = pg_my_temp_schema() \
    UNION ALL SELECT 'SELECT pg_advisory_unlock_all()' FROM pg_locks \
        WHERE locktype = 'advisory' AND pid = pg_backend_pid()";

/// What the runner knows about its session.
#[derive(Debug, Default)]
pub(crate) struct Session {
    /// Whether other clients may use the server connection between two transactions.
    pub(crate) is_pooled: bool,
    /// Whether a statement outside a transaction would run without a setting of the URL.
    pub(crate) lacks_url_settings: bool,
    /// The URL's settings, if a pooler does not pass them to the server.
    local_settings: Vec<(String, String)>,
    /// The initial values of [`RUNNER_SETTINGS`].
    runner_values: Vec<String>,
    initial_search_path: String,
    is_in_transaction: bool,
    /// The state of a pooled server connection, while a script uses it.
    saved: Option<SavedState>,
}

/// The state in which the runner found a pooled server connection.
#[derive(Debug)]
struct SavedState {
    /// The values of [`RUNNER_SETTINGS`].
    runner_values: Vec<String>,
    /// The names and values of the settings that the session has changed, and of the custom settings that the script
    /// or a routine may assign. A custom setting that does not exist has no value.
    settings: Vec<(String, Option<String>)>,
    /// The result of [`CLEANUP_QUERY`]. These objects belong to other clients.
    foreign_objects: BTreeSet<String>,
}

/// Quotes `text` independently of `standard_conforming_strings`.
fn quote(text: &str) -> String {
    format!("E'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
}

/// Returns a statement without a result that changes a setting until the end of the transaction.
fn set_local_sql(name: &str, value: &str) -> String {
    format!("SELECT WHERE pg_catalog.set_config({}, {}, true) IS NULL;\n", quote(name), quote(value))
}

fn set_session_sql(name: &str, value: &str) -> String {
    format!("SELECT pg_catalog.set_config({}, {}, false);\n", quote(name), quote(value))
}

impl SavedState {
    /// Returns the statements that restore the setting `wanted` after a reset. `all` stands for all except the role.
    fn restore_sql(&self, wanted: &str) -> String {
        let mut sql = String::new();
        if wanted == "all" {
            // RESET ALL would also clear the pooler's custom settings, which cannot be listed and restored.
            sql += &format!("SELECT pg_catalog.set_config(name, NULL, false) FROM {CHANGED_SETTINGS};\n");
        }
        for (name, value) in self.settings.iter().filter(|(name, _)| wanted == "all" || wanted == name) {
            sql += &match value {
                Some(value) => set_session_sql(name, value),
                None => format!(
                    "SELECT set_config({0}, NULL, false) WHERE current_setting({0}, true) <> '';\n",
                    quote(name)
                ),
            };
        }
        sql
    }
}

impl Session {
    fn url_settings_sql(&self) -> String {
        self.local_settings.iter().map(|(name, value)| set_local_sql(name, value)).collect()
    }
}

impl PostgresConnection {
    /// Records the initial state of a new session.
    pub(super) async fn init_session(
        &mut self,
        url_settings: Vec<(String, String)>,
    ) -> Result<(), DatabaseError> {
        // The splitter relies on this setting. A pooler tracks it for each client.
        if self.query_values("SHOW standard_conforming_strings").await? != ["on"] {
            self.run("SET standard_conforming_strings = on").await?;
        }

        // A proxy may forward the startup message without its options.
        if let Some((_, wanted)) = url_settings.iter().rfind(|(name, _)| name == "search_path") {
            self.session.is_pooled |= self.query_values("SHOW search_path").await?.concat() != *wanted;
        }

        if self.session.is_pooled && !url_settings.is_empty() {
            let effects = url_settings.iter().map(|(name, _)| match &**name {
                "search_path" => "SELECT current_schemas(false);".to_owned(),
                name => format!("SELECT current_setting({}, true);", quote(name)),
            });
            let effects: String = effects.collect();
            let without = self.run(&effects).await?;
            self.session.local_settings = url_settings;
            self.session.lacks_url_settings = self.run(&effects).await? != without;
        }

        self.session.runner_values = self.read_runner_settings().await?;
        self.session.initial_search_path = self.query_values("SHOW search_path").await?.concat();
        Ok(())
    }

    /// Executes SQL with the settings of the URL.
    pub(super) async fn run(&mut self, sql: &str) -> Result<QueryResult, DatabaseError> {
        // The statements of one message form an implicit transaction.
        let settings =
            if self.session.is_in_transaction { String::new() } else { self.session.url_settings_sql() };
        self.send(&(settings + sql), false).await
    }

    async fn query_values(&mut self, sql: &str) -> Result<Vec<String>, DatabaseError> {
        Ok(self.run(sql).await?.rows.into_iter().flatten().flatten().collect())
    }

    async fn read_runner_settings(&mut self) -> Result<Vec<String>, DatabaseError> {
        self.query_values(&RUNNER_SETTINGS.map(|name| format!("SHOW {name};")).concat()).await
    }

    /// Executes SQL in the open transaction with the runner's own role, and then returns to the script's.
    pub(super) async fn run_as_runner(&mut self, sql: &str) -> Result<QueryResult, DatabaseError> {
        let current = self.read_runner_settings().await?;
        let unchanged =
            current.iter().zip(&self.session.runner_values).take_while(|(now, own)| now == own).count();
        if unchanged == RUNNER_SETTINGS.len() {
            return self.run(sql).await;
        }

        let switch_to = |values: &[String]| -> String {
            RUNNER_SETTINGS
                .iter()
                .zip(values)
                .skip(unchanged)
                .map(|(name, value)| set_local_sql(name, value))
                .collect()
        };
        self.run(&switch_to(&self.session.runner_values)).await?;
        let result = self.run(sql).await?;
        self.run(&switch_to(&current)).await?;
        Ok(result)
    }

    /// Starts a transaction in which `script` will run. `preamble` precedes the first query.
    pub(super) async fn begin(&mut self, preamble: &str, script: &str) -> Result<(), DatabaseError> {
        self.session.is_in_transaction = true;
        self.run(&format!("BEGIN; {preamble}")).await?;
        if self.session.is_pooled && !script.is_empty() {
            self.session.saved = Some(self.save_state(script).await?);
        }
        if !self.session.local_settings.is_empty() {
            self.run(&self.session.url_settings_sql()).await?;
        }
        Ok(())
    }

    /// Checks that a pooler has assigned a server connection on which names resolve as they did before.
    ///
    /// # Errors
    /// Returns [`DatabaseError::Rejected`] if its search path differs, or does not lead to `history_table`.
    pub(crate) async fn verify_schema(&mut self, history_table: &str) -> Result<(), DatabaseError> {
        if !self.session.is_pooled {
            return Ok(());
        }

        let query =
            format!("SHOW search_path; SELECT pg_table_is_visible({}::regclass)", quote(history_table));
        match &self.query_values(&query).await?[..] {
            [path, is_visible] if *path == self.session.initial_search_path && is_visible == "t" => Ok(()),
            _ => Err(DatabaseError::Rejected(format!(
                "the search_path differs between the pooler's connections, so the script could change the wrong \
                 schema. Add `?schema=NAME` to the database URL, with the schema of {history_table}"
            ))),
        }
    }

    async fn save_state(&mut self, script: &str) -> Result<SavedState, DatabaseError> {
        let query = format!(
            "SELECT lower(name), current_setting(name, true) FROM (SELECT lower(replace(found[1], '\"', '')) AS name \
             FROM (SELECT prosrc FROM {USER_ROUTINES} UNION ALL SELECT {}) sources, \
             regexp_matches(prosrc, {}, 'gi') found EXCEPT SELECT lower(name) FROM pg_settings \
             UNION SELECT name FROM {CHANGED_SETTINGS}) names",
            quote(script),
            quote(CUSTOM_SETTING_PATTERN)
        );
        let rows = self.run(&query).await?.rows;
        Ok(SavedState {
            settings: rows
                .iter()
                .filter_map(|row| Some((row.first()?.clone()?, row.get(1)?.clone())))
                .collect(),
            runner_values: self.read_runner_settings().await?,
            foreign_objects: self.query_values(CLEANUP_QUERY).await?.into_iter().collect(),
        })
    }

    /// Executes statements of a script. Behind a pooler, a reset selects the value that the script started with.
    pub(super) async fn run_script(&mut self, sql: &str) -> Result<(), DatabaseError> {
        let Some(saved) = &self.session.saved else { return self.run(sql).await.map(drop) };
        let mut rewritten = String::new();
        for statement in split_statements(sql, Dialect::Postgres)? {
            let reset = reset_setting(&statement).unwrap_or_default();
            if reset != "all" {
                rewritten.extend([statement.text, STATEMENT_SEPARATOR]);
            }
            rewritten += &saved.restore_sql(&reset);
            if reset == "role" {
                rewritten += &set_session_sql("role", &saved.runner_values[1]);
            }
            let settings = self.session.local_settings.iter();
            let settings = settings.filter(|(name, _)| *name == reset || (reset == "all" && name != "role"));
            rewritten.extend(settings.map(|(name, value)| set_local_sql(name, value)));
        }
        self.run(&rewritten).await.map(drop)
    }

    pub(super) async fn commit(&mut self) -> Result<(), DatabaseError> {
        if self.session.saved.is_some() {
            // Deferred triggers must run while the script's settings and temporary tables exist.
            self.run("SET CONSTRAINTS ALL IMMEDIATE").await?;
            self.restore_state().await?;
            self.session.saved = None;
        }
        self.session.is_in_transaction = false;
        self.send("COMMIT", false).await.map(drop)
    }

    /// Rolls back, and removes the prepared statements of the transaction, which survive a rollback.
    pub(super) async fn rollback(&mut self) -> Result<(), DatabaseError> {
        let mut restored = Ok(());
        if self.session.saved.is_some() {
            // A pooler releases the server connection only if a message leaves no transaction open.
            self.run("ROLLBACK; BEGIN").await?;
            restored = self.restore_state().await;
            self.session.saved = None;
        }
        self.session.is_in_transaction = false;
        self.send(if self.session.is_pooled { "ROLLBACK" } else { "ROLLBACK; DEALLOCATE ALL" }, false)
            .await?;
        restored
    }

    async fn restore_state(&mut self) -> Result<(), DatabaseError> {
        let objects = self
            .query_values(&format!("RESET SESSION AUTHORIZATION; SET ROLE NONE; {CLEANUP_QUERY}"))
            .await?;
        let Some(saved) = &self.session.saved else { return Ok(()) };
        let mut own: Vec<_> =
            objects.into_iter().filter(|object| !saved.foreign_objects.contains(object)).collect();
        if !saved.foreign_objects.iter().any(|object| object.starts_with("DROP")) {
            // Unlike DROP, this works whichever role owns the objects.
            own.retain(|object| !object.starts_with("DROP"));
            own.push("DISCARD TEMP".to_owned());
        }

        // The role comes last, because it may lack the privilege to restore the rest.
        let mut sql = format!("{}; DISCARD SEQUENCES; {}", own.join("; "), saved.restore_sql("all"));
        sql.extend(
            RUNNER_SETTINGS
                .iter()
                .zip(&saved.runner_values)
                .take(2)
                .map(|(name, value)| set_session_sql(name, value)),
        );
        self.run(&sql).await.map(drop)
    }
}
