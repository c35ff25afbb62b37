//! Reads the files of a running server through SQL, for a copy that transfers only the chunks that differ locally.

use super::CHUNK;
use crate::data_directory::control_file;
use crate::replication::source::SourceTablespace;
use crate::sql::session::Session;
use crate::sql::status_query::timeline_of_walfile;
use crate::{PgError, sql_literal};
use pg_client::Row;
use pg_formats::{Lsn, Position, TimelineId};
use std::time::Duration;
use tokio_postgres::Statement;

const ACTION: &str = "read the files of the source server";
const SQL_TIMEOUT: Duration = Duration::from_secs(120);
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(3_600);
/// How often to try reading the control file, because a read that overlaps a write returns a torn file.
const CONTROL_FILE_TRIES: usize = 5;

/// A file or a directory. Symbolic links are followed.
#[derive(Debug, Clone)]
pub(super) struct Entry {
    /// Relative to the data directory.
    pub path: String,
    pub size: u64,
    pub is_directory: bool,
}

impl Entry {
    /// Returns the entry of a file that is known to fit into one chunk, so that its size is not needed.
    pub fn file(path: String) -> Entry {
        Entry {
            path,
            size: 0,
            is_directory: false,
        }
    }

    pub fn name(&self) -> &str {
        self.path.rsplit('/').next().unwrap_or_default()
    }
}

/// A part of a file on the source server.
pub(super) struct Chunk {
    pub length: u64,
    /// `None` if the local file has the same bytes.
    pub content: Option<Vec<u8>>,
}

/// The checkpoint from which the copy's recovery starts, with the server properties that the copy needs.
pub(super) struct Checkpoint {
    /// The position of the checkpoint record.
    pub location: Lsn,
    /// The position at which replay starts.
    pub redo: Lsn,
    pub timeline: TimelineId,
    pub segment_size: u64,
    /// Whether data pages have checksums and the default block size.
    pub has_checksums: bool,
}

/// A session on the server that is being copied.
pub(super) struct Source {
    session: Session,
    /// The prepared query that reads one chunk of a file.
    read: Statement,
}

fn failure(why: impl ToString) -> PgError {
    PgError::unexpected(ACTION, why)
}

impl Source {
    pub async fn open(session: Session) -> Result<Source, PgError> {
        // The parameters are the path, offset, length and local digest. The query returns the chunk's length, and its
        // content unless that matches the digest. `OFFSET 0` keeps the subquery from being inlined, so that the chunk
        // is read only once. The argument `true` makes a missing file yield NULL instead of an error.
        let sql = "SELECT length(chunk) AS length, \
                   CASE WHEN $4::bytea IS NULL THEN chunk WHEN sha256(chunk) <> $4::bytea THEN chunk END AS content \
                   FROM (SELECT pg_read_binary_file($1::text, $2::int8, $3::int8, true) AS chunk OFFSET 0) AS file";
        let read = session.prepare(ACTION, sql, SQL_TIMEOUT).await?;
        Ok(Source { session, read })
    }

    /// Runs a query whose result has one row.
    async fn row(&self, sql: &str) -> Result<Row, PgError> {
        let rows = self.session.rows(ACTION, sql, SQL_TIMEOUT).await?;
        Ok(rows.one()?)
    }

    /// Requests a checkpoint, which reduces the WAL that the copy needs. A permission error is ignored, because not
    /// every source allows this role to request one.
    pub async fn request_checkpoint(&self) -> Result<(), PgError> {
        match self
            .session
            .execute(ACTION, "CHECKPOINT", CHECKPOINT_TIMEOUT)
            .await
        {
            Err(error) if error.is_denied() => Ok(()),
            result => result,
        }
    }

    /// Returns the latest checkpoint or restartpoint. Fails if `full_page_writes` is off, because the copy relies on
    /// full-page writes to repair pages that change while they are read.
    pub async fn checkpoint(&self) -> Result<Checkpoint, PgError> {
        let sql = "SELECT checkpoint_lsn, redo_lsn, timeline_id, bytes_per_wal_segment, \
                   (full_page_writes AND current_setting('full_page_writes')::bool) AS has_full_pages, \
                   (current_setting('data_checksums') = 'on' AND database_block_size = 8192) AS has_checksums \
                   FROM pg_control_checkpoint(), pg_control_init()";
        let row = self.row(sql).await?;
        if !row.get::<bool>("has_full_pages")? {
            return Err(failure("\"full_page_writes\" is off"));
        }
        let segment_size: u64 = row.get("bytes_per_wal_segment")?;
        if segment_size == 0 {
            return Err(failure("invalid WAL segment size"));
        }
        Ok(Checkpoint {
            location: row.get("checkpoint_lsn")?,
            redo: row.get("redo_lsn")?,
            timeline: row.get("timeline_id")?,
            segment_size,
            has_checksums: row.get("has_checksums")?,
        })
    }

    /// Returns a WAL position that covers every change in the source's data files, and up to which its `pg_wal` has the
    /// WAL.
    pub async fn position(&self) -> Result<Position, PgError> {
        // A primary reports its flush position, with the timeline in that WAL file's name. On a standby `flushed` is
        // NULL, so its minimum recovery point and that point's timeline are used.
        let sql = "SELECT coalesce(flushed, min_recovery_end_lsn) AS lsn, pg_walfile_name(flushed) AS segment, \
                   min_recovery_end_timeline \
                   FROM (SELECT CASE WHEN NOT pg_is_in_recovery() THEN pg_current_wal_flush_lsn() END AS flushed \
                   OFFSET 0) AS own, pg_control_recovery()";
        let row = self.row(sql).await?;
        let segment: Option<String> = row.get("segment")?;
        let timeline = match segment.as_deref().and_then(timeline_of_walfile) {
            Some(timeline) => timeline,
            None => row.get("min_recovery_end_timeline")?,
        };
        let lsn = row.get("lsn")?;
        Ok(Position { timeline, lsn })
    }

    /// The control file for a copy whose last file has been read, and the position at which that copy is consistent.
    pub async fn control_file(&self) -> Result<(Vec<u8>, Position), PgError> {
        for _ in 0..CONTROL_FILE_TRIES {
            let chunk = self.read("global/pg_control", 0, None).await?;
            let end = self.position().await?;
            // `consistent_at` sets the file's minimum recovery point to `end`. It returns `None` for an invalid file.
            let patched = chunk.and_then(|chunk| control_file::consistent_at(chunk.content?, end));
            if let Some(patched) = patched {
                return Ok((patched, end));
            }
        }
        Err(failure("the control file is invalid"))
    }

    /// The tablespaces that `pg_tblspc` links to outside the data directory.
    pub async fn tablespaces(&self) -> Result<Vec<SourceTablespace>, PgError> {
        // The two flags of `pg_ls_dir` are `missing_ok` and `include_dot_dirs`. `OFFSET 0` makes the server filter the
        // names before it casts them to OIDs.
        let sql = "SELECT name AS oid, location \
                   FROM (SELECT name FROM pg_ls_dir('pg_tblspc', false, false) AS name \
                   WHERE name ~ '^[0-9]+$' OFFSET 0) AS links, pg_tablespace_location(name::oid) AS location \
                   WHERE location LIKE '/%' ORDER BY 1";
        let rows = self.session.rows(ACTION, sql, SQL_TIMEOUT).await?;
        Ok(rows.read(SourceTablespace::from_row)?)
    }

    /// Lists a directory. An empty `directory` means the data directory.
    pub async fn list(&self, directory: &str) -> Result<Vec<Entry>, PgError> {
        // The SQL condition `true` matches every entry.
        self.list_where(directory, "true").await
    }

    /// The WAL segments that differ from `name` only in their timeline.
    pub async fn segments_like(&self, name: &str) -> Result<Vec<Entry>, PgError> {
        // The first 8 characters of a segment's name are its timeline.
        let condition = format!("substr(name, 9) = substr({}, 9)", sql_literal(name));
        self.list_where("pg_wal", &condition).await
    }

    /// Lists the entries of `directory` that meet the SQL `condition`. Skips files that vanish meanwhile.
    async fn list_where(&self, directory: &str, condition: &str) -> Result<Vec<Entry>, PgError> {
        let prefix = match directory {
            "" => String::new(),
            directory => format!("{directory}/"),
        };
        // Each `true` is `missing_ok`, so a vanished file has a NULL size. `false` omits `.` and `..`.
        let sql = format!(
            "SELECT name, size, isdir FROM pg_ls_dir({}, true, false) AS name, pg_stat_file({} || name, true) \
             WHERE {condition} AND size IS NOT NULL",
            sql_literal(if directory.is_empty() { "." } else { directory }),
            sql_literal(&prefix)
        );
        let entry = |row: &Row| -> Result<Entry, PgError> {
            let name: String = row.get("name")?;
            if name.contains('/') || matches!(name.as_str(), "" | "." | "..") {
                return Err(failure(format!("invalid file name {name:?}")));
            }
            Ok(Entry {
                path: format!("{prefix}{name}"),
                size: row.get("size")?,
                is_directory: row.get("isdir")?,
            })
        };
        self.session
            .rows(ACTION, &sql, SQL_TIMEOUT)
            .await?
            .iter()
            .map(entry)
            .collect()
    }

    /// Reads the chunk at `offset`. Its content is transferred only if it does not match `digest`, the SHA-256 of the
    /// local chunk. Returns `None` if the file no longer exists.
    pub async fn read(
        &self,
        path: &str,
        offset: u64,
        digest: Option<Vec<u8>>,
    ) -> Result<Option<Chunk>, PgError> {
        let (offset, length) = (offset.cast_signed(), CHUNK.cast_signed());
        let row = self
            .session
            .query_one(
                ACTION,
                &self.read,
                &[&path, &offset, &length, &digest],
                SQL_TIMEOUT,
            )
            .await?;
        let length: Option<i32> = row.try_get("length").map_err(failure)?;
        let content = row.try_get("content").map_err(failure)?;
        Ok(length.map(|length| Chunk {
            length: length.unsigned_abs().into(),
            content,
        }))
    }
}
