//! Determines the identity of a database. Its address is not enough: a tunnel may lead to another database tomorrow.
//!
//! The first runner writes a random *seed* into the database. A copy of the database has the same seed, so the identity
//! is a hash of the seed and of the history table's *location*, which differs in a copy:
//!
//! | database | location |
//! |---|---|
//! | PostgreSQL | the server's system identifier, timeline and port; the OIDs of the database and the table |
//! | MariaDB | the database name, and the table's creation time |
//! | SQLite | the file's inode |
//!
//! A clone from a disk image has both the same seed and the same location. Such a clone is detected once a runner has
//! migrated the other copy: the clone's fencing token is then older than the one that the cluster recorded for this
//! identity. The clone then gets a new seed.
//!
//! If its identity is uncertain, a database counts as new. This is the safe choice, because the cluster keeps its
//! records of the old database.

use sequor_client::protocol::{ClusterId, Token};
use sequor_migrate_state::RegisteredDatabase;
use xxhash_rust::xxh3::xxh3_64;

use super::{FenceRow, TargetDatabase};
use crate::{
    database::{DatabaseConnection, DatabaseError, quote_literal},
    sql_splitter::HISTORY_TABLE,
};

impl TargetDatabase {
    /// Computes the identity of this database for the given seed.
    pub(super) async fn compute_identity(&mut self, seed: &str) -> Result<RegisteredDatabase, DatabaseError> {
        let id = xxh3_64(format!("{seed} {}", self.storage_fingerprint().await?).as_bytes());
        Ok(RegisteredDatabase { id, address: self.display_name.clone() })
    }

    /// Returns the seed to use from now on: the existing one, or a new one for a new or cloned database. `known` lists
    /// the registered databases.
    pub(super) async fn choose_identity_seed(
        &mut self,
        holder: Option<FenceRow>,
        known: &[(RegisteredDatabase, Token)],
    ) -> Result<String, DatabaseError> {
        if let Some(FenceRow { cluster_id, fencing_token, identity_seed }) = holder {
            let id = self.compute_identity(&identity_seed).await?.id;
            let is_newer =
                |(known, last): &(RegisteredDatabase, Token)| known.id == id && last.0 > fencing_token;
            let is_clone = cluster_id == self.tag.cluster_id && known.iter().any(is_newer);
            if !is_clone && !identity_seed.is_empty() {
                return Ok(identity_seed);
            }
        }
        Ok(format!("{:032x}", rand::random::<u128>()))
    }

    /// Returns this database's identity if the cluster `own` has registered it under this address, and it is not an
    /// outdated clone.
    ///
    /// # Errors
    /// Returns [`DatabaseError`] if a query fails.
    pub(crate) async fn registered_identity(
        &mut self,
        known: &[(RegisteredDatabase, Token)],
        own: ClusterId,
    ) -> Result<Option<RegisteredDatabase>, DatabaseError> {
        let Some(FenceRow { cluster_id, fencing_token, identity_seed }) = self.read_fence_row().await? else {
            return Ok(None);
        };
        let identity = self.compute_identity(&identity_seed).await?;
        let is_known = known.iter().any(|(known, last)| *known == identity && last.0 <= fencing_token);
        Ok((is_known && cluster_id == own.to_string()).then_some(identity))
    }

    async fn storage_fingerprint(&mut self) -> Result<String, DatabaseError> {
        let queries = match &self.connection {
            DatabaseConnection::Sqlite(sqlite) => return Ok(sqlite.inode.to_string()),
            DatabaseConnection::Mariadb(mariadb) => vec![format!(
                "SELECT CONCAT_WS(' ', table_schema, UNIX_TIMESTAMP(create_time)) FROM information_schema.tables \
                 WHERE table_schema = {} AND table_name = '{HISTORY_TABLE}'",
                self.connection.quote_literal(mariadb.database_name())
            )],
            DatabaseConnection::Postgres(_) => vec![
                format!(
                    "SELECT concat_ws(' ', current_setting('port'), oid, to_regclass({})::oid) FROM pg_database \
                     WHERE datname = current_database()",
                    quote_literal(&self.quoted_history_table)
                ),
                "SELECT system_identifier FROM pg_control_system()".to_owned(),
                "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)".to_owned(),
            ],
        };

        let mut values = Vec::new();
        for query in queries {
            values.push(match self.connection.query_value(&query).await {
                // Some hosting providers deny access to these functions.
                Err(DatabaseError::Rejected(_)) if !values.is_empty() => String::new(),
                result => result?.unwrap_or_default(),
            });
        }
        Ok(values.join(" "))
    }
}
