//! The way through a script, there or back, from where the last runner has stopped.

use sequor_jobs::Script;

use super::{BACK, State, Target, TargetError};
use crate::{
    database::Database,
    scripts::Wishes,
    sql::{Dialect, Part, SqlError, parts, settings},
};

/// A script that is done, or taken back.
#[derive(Debug)]
pub(super) struct Way<'a> {
    pub(super) script: &'a str,
    /// Of the script that is done; empty if it is taken back.
    digest: String,
    parts: Vec<Part>,
}

impl Way<'_> {
    fn is_back(&self) -> bool {
        self.digest.is_empty()
    }
}

/// A digest of what a runner has begun. The rest of a script may still change.
fn digest(parts: &[Part]) -> String {
    let text = |part: &Part| match part {
        Part::Together(sql) | Part::Alone(sql, _) => sql.clone(),
    };
    let up = parts.iter().map(text).collect::<Vec<_>>().join("\n;\n");
    Script { name: String::new(), up, down: None }.digest()
}

impl Target {
    fn dialect(&self) -> Dialect {
        match self.database {
            Database::Postgres(_) => Dialect::Postgres,
            Database::Sqlite(_) => Dialect::Sqlite,
            Database::Mariadb(_) => Dialect::Mariadb,
        }
    }

    /// The parts of a script.
    pub(super) fn parts(&self, script: &str) -> Result<Vec<Part>, SqlError> {
        parts(script, Wishes::of(script).apart, self.dialect())
    }

    /// Whether a database speaks of this form of a script. If it is not done there, what was not begun may be another
    /// one.
    pub(crate) fn knows(&self, script: &Script, state: &State) -> bool {
        let begun = state.parts + usize::from(state.is_open);
        state.digest == script.digest()
            || (!state.is_done
                && self.parts(&script.up).is_ok_and(|parts| {
                    begun == 0 || parts.get(..begun).is_some_and(|parts| state.digest == digest(parts))
                }))
    }

    /// How many steps a script has, if the database keeps what is done when a later one fails.
    pub(crate) fn steps(&self, script: &Script) -> Option<usize> {
        let is_mariadb = matches!(self.database, Database::Mariadb(_));
        let count = self.parts(&script.up).ok()?.len();
        (is_mariadb && count > 1).then_some(count)
    }

    /// Does what is missing of a script. Says so if the database had to be asked what became of a statement.
    ///
    /// # Errors
    /// [`TargetError`]. What can be undone of the script is undone then.
    pub(crate) async fn apply(
        &mut self,
        script: &Script,
        state: Option<&State>,
    ) -> Result<Option<String>, TargetError> {
        let parts = self.parts(&script.up)?;
        if state.is_some_and(|state| state.is_undoing) {
            return Err(TargetError::HalfUndone);
        }
        if state.is_some_and(|state| !self.knows(script, state)) {
            return Err(TargetError::ChangedHalfWay);
        }
        let way = Way { script: &script.name, digest: script.digest(), parts };
        let first = state.map_or(0, |state| state.parts);
        self.go(&way, first, state.filter(|state| state.is_open).map(|state| &*state.evidence)).await
    }

    /// Takes a script back, from where the runner before has stopped.
    ///
    /// # Errors
    /// [`TargetError`].
    pub(crate) async fn undo_script(
        &mut self,
        name: &str,
        down: &str,
        state: &State,
    ) -> Result<(), TargetError> {
        let way = Way { script: name, digest: String::new(), parts: self.parts(down)? };
        let open = (state.is_undoing && state.is_open).then_some(&*state.evidence);
        self.go(&way, state.undone, open).await.map(drop)
    }

    /// Goes on with a way behind its first parts. The next one may have been begun: then there is what was noted
    /// before.
    async fn go(
        &mut self,
        way: &Way<'_>,
        first: usize,
        mut open: Option<&str>,
    ) -> Result<Option<String>, TargetError> {
        self.renew().await?;
        if let Database::Mariadb(_) = self.database {
            for setting in settings(way.parts.get(..first).unwrap_or_default(), Dialect::Mariadb) {
                self.database.run(&setting).await?;
            }
        }
        // MariaDB keeps them in the connection.
        let dialect = self.dialect();
        let repeated =
            |parts| if dialect == Dialect::Postgres { settings(parts, dialect) } else { Vec::new() };
        let (mut set, mut settled) = (repeated(way.parts.get(..first).unwrap_or_default()), None);
        for (at, part) in way.parts.iter().enumerate().skip(first) {
            let done = self.note(way, at + 1, None);
            match self.lonely(part, open.is_some()).await? {
                Some(statement) => {
                    let found = self.by_itself(statement, (way, at), open.take()).await?;
                    settled = found.or(settled);
                    self.together("", &done).await?;
                }
                None => {
                    let (Part::Together(sql) | Part::Alone(sql, _)) = part;
                    let all: Vec<_> = set.iter().chain([sql]).map(String::as_str).collect();
                    self.together(&all.join("\n;\n"), &done).await?;
                }
            }
            set.extend(repeated(&way.parts[at..=at]));
        }
        if first >= way.parts.len() {
            self.together("", &self.note(way, way.parts.len(), None)).await?;
        }
        Ok(settled)
    }

    /// Notes that a script was done before, by somebody else.
    ///
    /// # Errors
    /// [`TargetError`].
    pub(crate) async fn adopt(&mut self, script: &Script) -> Result<(), TargetError> {
        // One that could not be run here may have been run by somebody else.
        let parts = self.parts(&script.up).unwrap_or_default();
        let way = Way { script: &script.name, digest: script.digest(), parts };
        self.together("", &self.note(&way, way.parts.len(), None)).await
    }

    /// Notes what somebody has found out about a statement that stands alone.
    ///
    /// # Errors
    /// [`TargetError`].
    pub(crate) async fn settled(
        &mut self,
        script: &Script,
        state: &State,
        is_done: bool,
    ) -> Result<(), TargetError> {
        let (text, digest, before) = match state.is_undoing {
            true => (script.down.as_deref().unwrap_or_default(), String::new(), state.undone),
            false => (&*script.up, script.digest(), state.parts),
        };
        let way = Way { script: &script.name, digest, parts: self.parts(text)? };
        self.together("", &self.note(&way, before + usize::from(is_done), None)).await
    }

    /// What the table will say when so many parts are done. The next one is open if it is begun: then this is what it
    /// is about to change.
    pub(super) fn note(&self, way: &Way<'_>, parts: usize, open: Option<&str>) -> String {
        let (table, token) = (&self.table, self.mark.token);
        let [name, script] = [&self.mark.name, way.script].map(|text| self.database.text(text));
        let own = format!("name = {name} AND script = {script}");
        let is_done = open.is_none() && parts >= way.parts.len();
        if way.is_back() {
            if is_done {
                return format!("DELETE FROM {table} WHERE {own}");
            }
            let evidence =
                open.map_or("NULL".to_owned(), |open| self.database.text(&format!("{BACK}{open}")));
            return format!(
                "UPDATE {table} SET alone = -{parts}, evidence = {evidence}, done_at = NULL WHERE {own}"
            );
        }
        let begun = way.parts.get(..parts + usize::from(open.is_some())).unwrap_or(&way.parts);
        let digest = self.database.text(&if is_done { way.digest.clone() } else { digest(begun) });
        let evidence = open.map_or("NULL".to_owned(), |open| self.database.text(open));
        let (alone, done_at) =
            (u8::from(open.is_some()), if is_done { "CONCAT(CURRENT_TIMESTAMP)" } else { "NULL" });
        format!(
            "DELETE FROM {table} WHERE {own}; \
             INSERT INTO {table} (name, script, digest, token, parts, alone, evidence, done_at) \
             VALUES ({name}, {script}, {digest}, {token}, {parts}, {alone}, {evidence}, {done_at})"
        )
    }
}
