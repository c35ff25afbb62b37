//! Fetches the files that make up a logical slot from the primary, and writes them to a standby's data directory.
//!
//! The state file is not enough. Decoding begins at the slot's `restart_lsn` with the catalog snapshot that the server
//! saved for that position in `pg_logical/snapshots`. Without that file, the server builds a new snapshot, and silently
//! skips every transaction that commits before the snapshot is consistent.

use super::super::{ACTION, SQL_TIMEOUT, state_file};
use crate::PgError;
use crate::configuration::conf_text::sql_literal;
use crate::data_directory::durable_file;
use crate::sql::session::Session;
use pg_formats::Lsn;
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

const SNAPSHOT_DIR: &str = "pg_logical/snapshots";
/// The time allowed for reading files from the primary.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// The contents of a slot's files.
#[derive(Clone)]
pub(super) struct SlotFiles {
    state: Vec<u8>,
    /// The position in `state`.
    pub restart_lsn: Lsn,
    /// The files suffice for a standby whose recovery starts no later than this.
    pub redo: Lsn,
    /// The snapshot, by its path in the data directory. A slot that has not advanced since its creation may have
    /// none, and then needs none: the server builds the same one from the same WAL again.
    others: Vec<(String, Vec<u8>)>,
}

impl SlotFiles {
    /// Reads the files of the slot `name`, whose consumer has confirmed at least `confirmed`, for a standby that will
    /// replay all WAL from `redo` on. Returns `None` if the slot moved on meanwhile, so that a checkpoint may have
    /// removed some of them.
    pub async fn fetch(
        primary: &Session,
        name: &str,
        confirmed: Lsn,
        redo: Lsn,
    ) -> Result<Option<SlotFiles>, PgError> {
        let state = read_files(primary, &[format!("pg_replslot/{name}/state")])
            .await?
            .concat();
        let restart_lsn = state_file::restart_lsn(&state)
            .filter(|lsn| *lsn != Lsn(0))
            .ok_or_else(|| {
                PgError::unexpected(ACTION, format!("the state file of slot \"{name}\" is invalid"))
            })?;
        let snapshots = list(primary, SNAPSHOT_DIR).await?;
        let snapshot = first_snapshot(snapshots, restart_lsn..=confirmed.max(restart_lsn));
        let paths: Vec<String> = snapshot
            .iter()
            .map(|(_, name)| format!("{SNAPSHOT_DIR}/{name}"))
            .collect();
        let unmoved = format!(
            "SELECT 1 FROM pg_replication_slots WHERE slot_name = {} AND restart_lsn = '{restart_lsn}'",
            sql_literal(name)
        );
        if primary.rows(ACTION, &unmoved, SQL_TIMEOUT).await?.is_empty() {
            return Ok(None);
        }
        let contents = read_files(primary, &paths).await?;
        Ok(Some(SlotFiles {
            state,
            restart_lsn,
            redo,
            others: paths.into_iter().zip(contents).collect(),
        }))
    }

    /// Writes the slot `name` to the data directory of a stopped server. The state file comes last, so that no crash
    /// leaves it without the others.
    pub fn install(self, data_dir: &Path, name: &str) -> Result<(), PgError> {
        for (path, contents) in self.others {
            durable_file::replace(&data_dir.join(path), contents, 0o600)?;
        }
        let slot = state_file::slots_dir(data_dir).join(name);
        if !slot.exists() {
            // Another server supplied the name, so root must not create the directory.
            os_account::scope(|| os_account::managed::create_dir(&slot, 0o700))
                .map_err(PgError::file("create", &slot))?;
            durable_file::sync_parent(&slot)?;
        }
        durable_file::replace(&slot.join("state"), self.state, 0o600).map(drop)
    }
}

/// Returns the position and file name of the oldest snapshot within `range`.
fn first_snapshot(names: impl Iterator<Item = String>, range: RangeInclusive<Lsn>) -> Option<(Lsn, String)> {
    let position = |name: &str| {
        let (high, low) = name.strip_suffix(".snap")?.split_once('-')?;
        format!("{high}/{low}").parse::<Lsn>().ok()
    };
    let snapshots = names.filter_map(|name| Some((position(&name)?, name)));
    snapshots.filter(|(lsn, _)| range.contains(lsn)).min()
}

/// Lists the files in `dir`. A name with a slash, which no file has, is omitted.
async fn list(server: &Session, dir: &str) -> Result<impl Iterator<Item = String>, PgError> {
    let sql = format!("SELECT pg_ls_dir('{dir}', false, false)");
    let names: Vec<String> = server.rows(ACTION, &sql, SQL_TIMEOUT).await?.values()?;
    Ok(names.into_iter().filter(|name| !name.contains('/')))
}

async fn read_files(server: &Session, paths: &[String]) -> Result<Vec<Vec<u8>>, PgError> {
    let sql = "SELECT ARRAY(SELECT pg_read_binary_file(path) FROM unnest($1::text[]) WITH ORDINALITY file (path, number) \
        ORDER BY number) AS contents";
    let read = server.prepare(ACTION, sql, SQL_TIMEOUT).await?;
    let row = server.query_one(ACTION, &read, &[&paths], READ_TIMEOUT).await?;
    let contents = row.try_get::<_, Vec<Vec<u8>>>("contents").ok();
    contents
        .filter(|contents| contents.len() == paths.len())
        .ok_or_else(|| PgError::unexpected(ACTION, "the primary did not return the files of a slot"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selects_the_oldest_snapshot_that_the_slot_can_use() {
        let names = [
            "0-100.snap",
            "0-F0.snap",
            "0-20.snap",
            "0-E0.snap.77.tmp",
            "1-0.snap",
        ];
        let first = |range| first_snapshot(names.into_iter().map(str::to_owned), range).map(|(_, name)| name);
        assert_eq!(first(Lsn(0x20)..=Lsn(0x200)).as_deref(), Some("0-20.snap"));
        assert_eq!(first(Lsn(0x21)..=Lsn(0x200)).as_deref(), Some("0-F0.snap"));
        assert_eq!(first(Lsn(0x101)..=Lsn(0x200)), None);
    }
}
