//! Which database this is. Its address does not say that: a tunnel leads elsewhere tomorrow.
//!
//! The first runner writes a random *seed* into the database. A copy has the same seed. So the identity is a digest of
//! the seed and of the *home* of the table, which a copy does not share:
//!
//! | database | home |
//! |---|---|
//! | PostgreSQL | the identifier, timeline and port of the server; the numbers of the database and of the table |
//! | MariaDB | the name of the database, and when the table was made |
//! | SQLite | the inode of the file |
//!
//! The image of a disk has even the same home. Such a twin shows itself when a runner has worked in the other one: its
//! token is older than the one that the log has for this identity. Then it gets a new seed.
//!
//! In doubt a database is a new one. The log then keeps what the old one had, and that only forbids too much.

use sequor_client::protocol::{ClusterId, Token};
use sequor_jobs::Identity;
use xxhash_rust::xxh3::xxh3_64;

use super::{Holder, Target};
use crate::{database::{Database, DatabaseError}, sql::TABLE};
use sequor_postgres::quoted;

impl Target {
    /// The identity that this database has with a seed.
    pub(super) async fn identity(&mut self, seed: &str) -> Result<Identity, DatabaseError> {
        let id = xxh3_64(format!("{seed} {}", self.home().await?).as_bytes());
        Ok(Identity { id, address: self.shown.clone() })
    }

    /// The seed that this database has from now on. The log knows these databases.
    pub(super) async fn seed(
        &mut self,
        holder: Option<Holder>,
        known: &[(Identity, Token)],
    ) -> Result<String, DatabaseError> {
        if let Some(Holder { cluster, token, seed }) = holder {
            let id = self.identity(&seed).await?.id;
            let is_newer = |(known, last): &(Identity, Token)| known.id == id && last.0 > token;
            let is_twin = cluster == self.mark.cluster && known.iter().any(is_newer);
            if !is_twin && !seed.is_empty() {
                return Ok(seed);
            }
        }
        Ok(format!("{:032x}", rand::random::<u128>()))
    }

    /// Which of the databases of a cluster this is; none unless a runner has left it so, by this address.
    ///
    /// # Errors
    /// [`DatabaseError`].
    pub(crate) async fn among(
        &mut self,
        known: &[(Identity, Token)],
        own: ClusterId,
    ) -> Result<Option<Identity>, DatabaseError> {
        let Some(Holder { cluster, token, seed }) = self.holder().await? else { return Ok(None) };
        let identity = self.identity(&seed).await?;
        let is_known = known.iter().any(|(known, last)| *known == identity && last.0 <= token);
        Ok((is_known && cluster == own.to_string()).then_some(identity))
    }

    async fn home(&mut self) -> Result<String, DatabaseError> {
        let questions = match &self.database {
            Database::Sqlite(sqlite) => return Ok(sqlite.inode.to_string()),
            Database::Mariadb(mariadb) => vec![format!(
                "SELECT CONCAT_WS(' ', table_schema, UNIX_TIMESTAMP(create_time)) FROM information_schema.tables \
                 WHERE table_schema = {} AND table_name = '{TABLE}'",
                self.database.text(mariadb.database())
            )],
            Database::Postgres(_) => vec![
                format!(
                    "SELECT concat_ws(' ', current_setting('port'), oid, to_regclass({})::oid) FROM pg_database \
                     WHERE datname = current_database()",
                    quoted(&self.table)
                ),
                "SELECT system_identifier FROM pg_control_system()".to_owned(),
                "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)".to_owned(),
            ],
        };
        let mut answers = Vec::new();
        for question in questions {
            answers.push(match self.database.value(&question).await {
                // Some providers keep their servers to themselves.
                Err(DatabaseError::Refused(_)) if !answers.is_empty() => String::new(),
                answer => answer?.unwrap_or_default(),
            });
        }
        Ok(answers.join(" "))
    }
}
