//! Lists the files that a backup must contain, according to the system catalogs.

use crate::{Backups, PgError};
use agent_ports::RequiredFiles;
use std::time::Duration;

const ACTION: &str = "list the files of a database";
const TIMEOUT: Duration = Duration::from_secs(60);
/// An interrupted `DROP DATABASE` leaves a connection limit of -2.
const DATABASES: &str = "FROM pg_database WHERE datconnlimit <> -2";
/// The directory of a row of `pg_database`, with `pg_control_system()`.
const DIRECTORY: &str = "CASE dattablespace WHEN 1663 THEN 'base' ELSE format('pg_tblspc/%s/PG_%s_%s', dattablespace, \
    current_setting('server_version_num')::int / 10000, catalog_version_no) END || '/' || oid";
/// Every valid index has at least one page.
const RELATION_FILES: &str = "SELECT pg_relation_filepath(oid), coalesce(indisvalid AND relam < 16384, false)::int \
    FROM pg_class LEFT JOIN pg_index ON indexrelid = oid WHERE relpersistence = 'p' AND relkind IN ('r', 'i', 'S', 't', 'm')";

/// Selects the files of each database that are no relations, and those with the status of the unfrozen transactions and
/// multixacts up to the last checkpoint. Only the newest file of multixact members is known. PostgreSQL 19 has other sizes.
fn other_files() -> String {
    format!(
        "SELECT {DIRECTORY} || name, 1 \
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
        "SELECT datname, (pg_stat_file(directory || '/pg_internal.init', true)).size IS NULL \
           AND (length(pages) < 65536 OR position(decode(repeat('00', 8192), 'hex') IN pages) > 0) \
         FROM (SELECT * {DATABASES} AND datname <> 'template0') d, pg_control_system(), concat({DIRECTORY}) directory, \
           pg_read_binary_file(directory || '/pg_filenode.map', 0, 512, true) map, \
           LATERAL (SELECT sum(get_byte(map, at + 3 + n)::bigint << 8 * n) AS number FROM generate_series(0, 3) n, \
             position(decode('eb040000', 'hex') IN map) at WHERE at + 7 <= length(map)) m, \
           pg_read_binary_file(directory || '/' || number, 0, 65536, true) pages"
    )
}

impl Backups<'_> {
    pub(super) async fn database_oids(self) -> Result<Vec<u32>, PgError> {
        let session = self.instance.sessions().session(&[], TIMEOUT).await?;
        let rows = session
            .rows("list the databases", "SELECT oid FROM pg_database", TIMEOUT)
            .await?;
        let oids = rows.into_iter().flatten().flatten();
        Ok(oids.filter_map(|oid| oid.parse().ok()).collect())
    }

    pub(super) async fn required_files(self) -> Result<RequiredFiles, PgError> {
        let sessions = self.instance.sessions();
        let session = sessions.session(&[], TIMEOUT).await?;
        let databases = async || session.rows(ACTION, &databases(), TIMEOUT).await;
        let mut rows = session.rows(ACTION, &other_files(), TIMEOUT).await?;
        let mut required = RequiredFiles::default();
        for row in databases().await? {
            let [Some(name), lacks_pages] = &row[..] else {
                continue;
            };
            let failed = format!("could not check the files of database \"{name}\"");
            if lacks_pages.as_deref() == Some("t") {
                required
                    .unchecked
                    .push(format!("{failed}: pg_class has empty pages on disk"));
                continue;
            }
            let read = async {
                sessions
                    .session_in(name, TIMEOUT)
                    .await?
                    .rows(ACTION, RELATION_FILES, TIMEOUT)
                    .await
            };
            match read.await {
                Ok(files) => rows.extend(files),
                Err(_) if !databases().await?.iter().any(|it| it.first() == row.first()) => {}
                Err(error) => {
                    // A missing file, or one of the codes for corruption.
                    let is_damage = matches!(error.sqlstate(), Some("58P01" | "XX001" | "XX002"));
                    let list = if is_damage {
                        &mut required.damaged
                    } else {
                        &mut required.unchecked
                    };
                    list.push(format!("{failed}: {error}"));
                }
            }
        }
        // The path is NULL for a relation that was dropped meanwhile.
        let file =
            |row: Vec<Option<String>>| Some((row.first()?.clone()?, row.get(1)?.as_deref()?.parse().ok()?));
        required.min_bytes = rows.into_iter().filter_map(file).collect();
        Ok(required)
    }
}
