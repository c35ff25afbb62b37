//! Lists the files that a backup must contain, according to the system catalogs.

use crate::{Backups, PgError, Session};
use agent_ports::RequiredFiles;
use pg_client::{Row, RowError, Rows};
use std::collections::BTreeMap;
use std::time::Duration;

const ACTION: &str = "list the files of a database";
const TIMEOUT: Duration = Duration::from_secs(60);
const DATABASES: &str = concat!("FROM pg_database WHERE ", pg_client::valid_database!());
/// The directory of a row of `pg_database`, with `pg_control_system()`.
const DIRECTORY: &str = "CASE dattablespace WHEN 1663 THEN 'base' ELSE format('pg_tblspc/%s/PG_%s_%s', dattablespace, \
    current_setting('server_version_num')::int / 10000, catalog_version_no) END || '/' || oid";
/// Every valid index has at least one page.
const RELATION_FILES: &str = "SELECT pg_relation_filepath(oid) AS path, \
    coalesce(indisvalid AND relam < 16384, false)::int AS min_bytes \
    FROM pg_class LEFT JOIN pg_index ON indexrelid = oid WHERE relpersistence = 'p' AND relkind IN ('r', 'i', 'S', 't', 'm')";

/// Selects the files of each database that are no relations, and those with the status of the unfrozen transactions and
/// multixacts up to the last checkpoint. Only the newest file of multixact members is known. PostgreSQL 19 has other sizes.
fn other_files() -> String {
    format!(
        "SELECT {DIRECTORY} || name AS path, 1 AS min_bytes \
         FROM (SELECT * {DATABASES}) d, pg_control_system(), unnest('{{/PG_VERSION,/pg_filenode.map}}'::text[]) name \
         UNION ALL SELECT directory || upper(lpad(to_hex(number % modulus), greatest(4, length(to_hex(number % modulus))), '0')), 1 \
         FROM pg_control_checkpoint(), \
           (SELECT datfrozenxid::text::bigint AS xid {DATABASES} ORDER BY age(datfrozenxid) DESC LIMIT 1) x, \
           (SELECT datminmxid::text::bigint AS mxid {DATABASES} ORDER BY mxid_age(datminmxid) DESC LIMIT 1) m, \
           LATERAL (SELECT next_multixact_id::text::bigint AS next_mxid, next_multi_offset::text::bigint AS next_member) n, \
           LATERAL (VALUES ('pg_xact/', xid, split_part(next_xid, ':', 2)::bigint, 1048576, 4096), \
             ('pg_multixact/offsets/', mxid, next_mxid, 65536, 65536), \
             ('pg_multixact/members/', next_member - (mxid < next_mxid AND next_member > 1)::int, next_member, 52352, 82041) \
           ) slru (directory, oldest, next, per_file, modulus), LATERAL (SELECT (next - 1 - oldest) & 4294967295 AS used) u, \
           generate_series(oldest / per_file, CASE WHEN used < 2147483648 THEN (oldest + used) / per_file END) number \
         WHERE current_setting('block_size') = '8192' AND (directory = 'pg_xact/' OR current_setting('server_version_num') < '19')"
    )
}

/// Selects the databases to check, and whether `pg_class` lacks one of its first pages on disk. Without the cache file
/// of an earlier session, a connection to such a database would make the whole server panic. The map file has the OID of
/// `pg_class`, and then its file number.
fn databases() -> String {
    format!(
        "SELECT datname, ((pg_stat_file(directory || '/pg_internal.init', true)).size IS NULL \
           AND (length(pages) < 65536 OR position(decode(repeat('00', 8192), 'hex') IN pages) > 0)) \
           IS TRUE AS lacks_pages \
         FROM (SELECT * {DATABASES} AND datname <> 'template0') d, pg_control_system(), concat({DIRECTORY}) directory, \
           pg_read_binary_file(directory || '/pg_filenode.map', 0, 512, true) map, \
           LATERAL (SELECT sum(get_byte(map, at + 3 + n)::bigint << 8 * n) AS number FROM generate_series(0, 3) n, \
             position(decode('eb040000', 'hex') IN map) at WHERE at + 7 <= length(map)) m, \
           pg_read_binary_file(directory || '/' || number, 0, 65536, true) pages"
    )
}

/// A row of [`databases`].
struct DatabaseToCheck {
    name: String,
    lacks_pages: bool,
}

impl DatabaseToCheck {
    fn from_row(row: &Row) -> Result<DatabaseToCheck, RowError> {
        Ok(DatabaseToCheck {
            name: row.get("datname")?,
            lacks_pages: row.get("lacks_pages")?,
        })
    }
}

async fn list_databases(session: &Session) -> Result<Vec<DatabaseToCheck>, PgError> {
    let rows = session.rows(ACTION, &databases(), TIMEOUT).await?;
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
        let rows = session.rows(ACTION, &other_files(), TIMEOUT).await?;
        let mut required = RequiredFiles {
            min_bytes: min_sizes(&rows)?,
            ..RequiredFiles::default()
        };
        for DatabaseToCheck { name, lacks_pages } in list_databases(&session).await? {
            let failed = format!("could not check the files of database \"{name}\"");
            if lacks_pages {
                required
                    .unchecked
                    .push(format!("{failed}: pg_class has empty pages on disk"));
                continue;
            }
            let error = match self.relation_files(&name).await {
                Ok(files) => {
                    required.min_bytes.extend(files);
                    continue;
                }
                Err(error) => error,
            };
            let current = list_databases(&session).await?;
            if !current.iter().any(|database| database.name == name) {
                // The database was dropped meanwhile.
                continue;
            }
            // A missing file, or one of the codes for corruption.
            let list = match error.sqlstate() {
                Some("58P01" | "XX001" | "XX002") => &mut required.damaged,
                _ => &mut required.unchecked,
            };
            list.push(format!("{failed}: {error}"));
        }
        Ok(required)
    }

    async fn relation_files(self, database: &str) -> Result<BTreeMap<String, u64>, PgError> {
        let session = self.instance.sessions().session_in(database, TIMEOUT).await?;
        let rows = session.rows(ACTION, RELATION_FILES, TIMEOUT).await?;
        Ok(min_sizes(&rows)?)
    }
}
