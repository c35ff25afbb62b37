//! Lists the files that a backup must contain, according to the system catalogs.

use crate::{Backups, PgError, Session};
use agent_ports::RequiredFiles;
use pg_client::{Row, RowError, Rows};
use std::collections::BTreeMap;
use std::time::Duration;

const ACTION: &str = "list the files of a database";
const TIMEOUT: Duration = Duration::from_secs(60);
const FROM_VALID_DATABASES: &str = concat!("FROM pg_database WHERE ", pg_client::valid_database!());
/// An SQL expression for the directory of a database. The query must read `pg_database` and `pg_control_system()`.
/// Tablespace 1663 is `pg_default`.
const DATABASE_DIRECTORY: &str = "CASE dattablespace WHEN 1663 THEN 'base' ELSE format('pg_tblspc/%s/PG_%s_%s', dattablespace, \
    current_setting('server_version_num')::int / 10000, catalog_version_no) END || '/' || oid";
/// Selects the files of the permanent relations. A valid index of a built-in access method is never empty.
const RELATION_FILES_SQL: &str = "SELECT pg_relation_filepath(oid) AS path, \
    coalesce(indisvalid AND relam < 16384, false)::int AS min_bytes \
    FROM pg_class LEFT JOIN pg_index ON indexrelid = oid WHERE relpersistence = 'p' AND relkind IN ('r', 'i', 'S', 't', 'm')";

/// Selects the required files that do not belong to a relation.
fn non_relation_files_sql() -> String {
    format!("{} UNION ALL {}", database_files_sql(), slru_files_sql())
}

/// Selects the `PG_VERSION` and `pg_filenode.map` of each database.
fn database_files_sql() -> String {
    format!(
        "SELECT {DATABASE_DIRECTORY} || name AS path, 1 AS min_bytes \
         FROM (SELECT * {FROM_VALID_DATABASES}) d, pg_control_system(), unnest('{{/PG_VERSION,/pg_filenode.map}}'::text[]) name"
    )
}

/// Selects the files in `pg_xact` and `pg_multixact` that hold the status of the unfrozen transactions and multixacts,
/// up to the last checkpoint.
///
/// Each row of `slru` describes one directory: the `oldest` entry in use, the `next` one, the entries `per_file`, and the
/// `modulus` at which file numbers wrap around. Only the newest file of multixact members is known. The numbers assume
/// 8 kB pages, and PostgreSQL 19 has other sizes for multixacts.
fn slru_files_sql() -> String {
    format!(
        "SELECT directory || upper(lpad(to_hex(number % modulus), greatest(4, length(to_hex(number % modulus))), '0')), 1 \
         FROM pg_control_checkpoint(), \
           (SELECT datfrozenxid::text::bigint AS xid {FROM_VALID_DATABASES} ORDER BY age(datfrozenxid) DESC LIMIT 1) x, \
           (SELECT datminmxid::text::bigint AS mxid {FROM_VALID_DATABASES} ORDER BY mxid_age(datminmxid) DESC LIMIT 1) m, \
           LATERAL (SELECT next_multixact_id::text::bigint AS next_mxid, next_multi_offset::text::bigint AS next_member) n, \
           LATERAL (VALUES ('pg_xact/', xid, split_part(next_xid, ':', 2)::bigint, 1048576, 4096), \
             ('pg_multixact/offsets/', mxid, next_mxid, 65536, 65536), \
             ('pg_multixact/members/', next_member - (mxid < next_mxid AND next_member > 1)::int, next_member, 52352, 82041) \
           ) slru (directory, oldest, next, per_file, modulus), LATERAL (SELECT (next - 1 - oldest) & 4294967295 AS used) u, \
           generate_series(oldest / per_file, CASE WHEN used < 2147483648 THEN (oldest + used) / per_file END) number \
         WHERE current_setting('block_size') = '8192' AND (directory = 'pg_xact/' OR current_setting('server_version_num') < '19')"
    )
}

/// Selects the databases to check, and whether a connection to each would make the whole server panic.
///
/// That happens if `pg_class` lacks one of its first 8 pages on disk, and no earlier session has left the cache file
/// `pg_internal.init`. The query finds the file of `pg_class` in `pg_filenode.map`, where its file number follows its OID
/// (1259, or `eb040000` in little-endian bytes).
fn databases_sql() -> String {
    format!(
        "SELECT datname, ((pg_stat_file(directory || '/pg_internal.init', true)).size IS NULL \
           AND (length(pages) < 65536 OR position(decode(repeat('00', 8192), 'hex') IN pages) > 0)) \
           IS TRUE AS lacks_pages \
         FROM (SELECT * {FROM_VALID_DATABASES} AND datname <> 'template0') d, pg_control_system(), concat({DATABASE_DIRECTORY}) directory, \
           pg_read_binary_file(directory || '/pg_filenode.map', 0, 512, true) map, \
           LATERAL (SELECT sum(get_byte(map, at + 3 + n)::bigint << 8 * n) AS number FROM generate_series(0, 3) n, \
             position(decode('eb040000', 'hex') IN map) at WHERE at + 7 <= length(map)) m, \
           pg_read_binary_file(directory || '/' || number, 0, 65536, true) pages"
    )
}

/// A row of [`databases_sql`].
struct DatabaseToCheck {
    name: String,
    pg_class_lacks_pages: bool,
}

impl DatabaseToCheck {
    fn from_row(row: &Row) -> Result<DatabaseToCheck, RowError> {
        Ok(DatabaseToCheck {
            name: row.get("datname")?,
            pg_class_lacks_pages: row.get("lacks_pages")?,
        })
    }
}

/// The result of listing the relation files of one database.
enum Listing {
    /// The least size of each file, by its path.
    Files(BTreeMap<String, u64>),
    /// The database was dropped meanwhile.
    Dropped,
    /// The system catalogs are damaged, with this error message.
    Damaged(String),
    /// The system catalogs could not be read, with this error message.
    Unchecked(String),
}

/// Returns whether the SQLSTATE is `undefined_file`, `data_corrupted` or `index_corrupted`.
fn indicates_damage(error: &PgError) -> bool {
    matches!(error.sqlstate(), Some("58P01" | "XX001" | "XX002"))
}

async fn list_databases(session: &Session) -> Result<Vec<DatabaseToCheck>, PgError> {
    let rows = session.rows(ACTION, &databases_sql(), TIMEOUT).await?;
    Ok(rows.read(DatabaseToCheck::from_row)?)
}

/// Returns the least size of each file in `rows`, by its path.
fn min_sizes(rows: &Rows) -> Result<BTreeMap<String, u64>, RowError> {
    let mut sizes = BTreeMap::new();
    for row in rows {
        // The path is NULL for a relation that was dropped meanwhile.
        if let Some(path) = row.get::<Option<String>>("path")? {
            sizes.insert(path, row.get::<u64>("min_bytes")?);
        }
    }
    Ok(sizes)
}

impl Backups<'_> {
    /// Includes the invalid databases, whose directories would otherwise look as if they were being created.
    pub(super) async fn database_oids(self) -> Result<Vec<u32>, PgError> {
        let session = self.instance.sessions().session(&[], TIMEOUT).await?;
        let rows = session
            .rows("list the databases", "SELECT oid FROM pg_database", TIMEOUT)
            .await?;
        Ok(rows.values()?)
    }

    pub(super) async fn required_files(self) -> Result<RequiredFiles, PgError> {
        let session = self.instance.sessions().session(&[], TIMEOUT).await?;
        let rows = session.rows(ACTION, &non_relation_files_sql(), TIMEOUT).await?;
        let mut required = RequiredFiles {
            min_bytes: min_sizes(&rows)?,
            ..RequiredFiles::default()
        };
        for database in list_databases(&session).await? {
            match self.list_database_files(&session, &database).await? {
                Listing::Files(files) => required.min_bytes.extend(files),
                Listing::Dropped => {}
                Listing::Damaged(message) => required.damaged.push(message),
                Listing::Unchecked(message) => required.unchecked.push(message),
            }
        }
        Ok(required)
    }

    /// Lists the relation files of `database`. After a failure, checks in `session` whether the database still exists.
    async fn list_database_files(
        self,
        session: &Session,
        database: &DatabaseToCheck,
    ) -> Result<Listing, PgError> {
        let name = &database.name;
        let failed = format!("could not check the files of database \"{name}\"");
        if database.pg_class_lacks_pages {
            return Ok(Listing::Unchecked(format!(
                "{failed}: pg_class has empty pages on disk"
            )));
        }
        let error = match self.relation_files(name).await {
            Ok(files) => return Ok(Listing::Files(files)),
            Err(error) => error,
        };
        let current = list_databases(session).await?;
        if !current.iter().any(|other| other.name == *name) {
            return Ok(Listing::Dropped);
        }
        let message = format!("{failed}: {error}");
        Ok(match indicates_damage(&error) {
            true => Listing::Damaged(message),
            false => Listing::Unchecked(message),
        })
    }

    async fn relation_files(self, database: &str) -> Result<BTreeMap<String, u64>, PgError> {
        let session = self.instance.sessions().session_in(database, TIMEOUT).await?;
        let rows = session.rows(ACTION, RELATION_FILES_SQL, TIMEOUT).await?;
        Ok(min_sizes(&rows)?)
    }
}
